"""Packets handed to a transparent socket, whatever their destination: iptables `-j TPROXY`, nft `tproxy to`."""

from __future__ import annotations

from meshnet.model.cidr import format_address
from meshnet.model.value import value
from meshnet.rules.extensions.mark import new_mark
from meshnet.rules.fields import Bits, Spans
from meshnet.rules.match import ACCEPTED, DROPPED, Target
from meshnet.rules.reading import UnknownSyntax, address, known, masked, number, reads_statement, reads_target

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.model.cidr import Family
    from meshnet.model.marks import Mark
    from meshnet.rules.fields import Field, Values
    from meshnet.rules.match import Act, NftRule, World
    from meshnet.rules.nft_words import NftWords
    from meshnet.rules.packet import Packet


@value
class Tproxy(Target):
    """Hand the packet to the socket on ``port`` (0: the packet's own) of ``address`` (0: the interface's), and mark it.

    What finds no transparent socket is dropped by iptables, and meets the next rule in nft (``or_continue``).
    """

    port: int
    address: int = 0
    mark: int = 0
    mask: int = 0
    or_continue: bool = False

    ends = True
    stops = True
    differs_by_family = True

    def values(self) -> Iterable[tuple[Field, Values]]:
        yield "port", Spans(((self.port, self.port),))
        yield "mark", Bits((self.mark,), self.mask)
        if self.address:
            yield "destination", Spans(((self.address, self.address),))

    def iptables(self, family: Family) -> str:
        to = format_address(family, self.address)
        return f"TPROXY --on-port {self.port} --on-ip {to} --tproxy-mark {self.mark:#x}/{self.mask:#x}"

    def nft(self, rule: NftRule) -> str:
        """Where an address has said the family, nft wants to hear it again."""
        family = {4: " ip", 6: " ip6", None: ""}[rule.family]
        return f"tproxy{family} to :{self.port} meta mark set {new_mark('meta mark', self.mark, self.mask)} accept"

    def act(self, world: World) -> Act:
        """xt_TPROXY.c and nft_tproxy.c: a connection between the packet's own ends is found before a listener;
        neither may be an ordinary socket."""

        def act(p: Packet) -> tuple[str | None, str] | None:
            port = self.port or p.port
            sock = world.socket_for_tproxy(p, self.address, port)
            if sock is None or not sock.transparent:
                why = "nobody listens there" if sock is None else "the socket there is not transparent"
                if self.or_continue:  # to the kernel the rule doesn't fit
                    p.note(f"no TPROXY to port {port}: {why}")
                    return None
                return DROPPED, f"DROP: TPROXY to port {port}, and {why}"
            p.mark = p.mark & ~self.mask ^ self.mark
            p.assigned = sock
            p.captured = True
            return ACCEPTED, f"TPROXY to port {port}"

        return act


def tproxy_to(port: int, mark: Mark) -> Tproxy:
    return Tproxy(port, 0, mark.number, mark.mask)


@reads_target("TPROXY")
def from_iptables(options: dict[str, str], family: Family) -> Target:
    known(options, "--on-port", "--on-ip", "--tproxy-mark")
    mark, mask = masked(options["--tproxy-mark"]) if "--tproxy-mark" in options else (0, 0)
    to = address(options["--on-ip"], family) if "--on-ip" in options else 0
    return Tproxy(number(options.get("--on-port", "0"), 65535), to, mark, mask)


@reads_statement("tproxy")
def from_nft(words: NftWords) -> Target:
    from meshnet.rules.extensions.nat import read_ends

    to, ports = read_ends(words)
    if (ports is None and to is None) or (ports is not None and ports[0] != ports[1]):
        raise UnknownSyntax
    return Tproxy(ports[0] if ports is not None else 0, to or 0, or_continue=True)
