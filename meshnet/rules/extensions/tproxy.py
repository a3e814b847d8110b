"""Packets handed to a transparent socket, whatever their destination: iptables `-j TPROXY`, nft `tproxy to`."""

from __future__ import annotations

from meshnet.model.cidr import format_address
from meshnet.model.value import value
from meshnet.rules.extensions.mark import format_nft_mark_update
from meshnet.rules.fields import Bits, Spans
from meshnet.rules.match import ACCEPTED, DROPPED, Target
from meshnet.rules.parsing import (
    UnknownSyntax,
    check_options,
    parse_ip,
    parse_masked,
    parse_number,
    parses_iptables_target,
    parses_nft_statement,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.model.cidr import Family
    from meshnet.model.marks import Mark
    from meshnet.rules.fields import Field, Values
    from meshnet.rules.match import Action, NftContext, Simulator
    from meshnet.rules.nft_tokens import NftTokens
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

    ends_chain = True
    affects_later_tables = True
    differs_by_family = True

    def relevant_values(self) -> Iterable[tuple[Field, Values]]:
        yield "port", Spans(((self.port, self.port),))
        yield "mark", Bits((self.mark,), self.mask)
        if self.address:
            yield "destination", Spans(((self.address, self.address),))

    def to_iptables(self, family: Family) -> str:
        to = format_address(family, self.address)
        return f"TPROXY --on-port {self.port} --on-ip {to} --tproxy-mark {self.mark:#x}/{self.mask:#x}"

    def to_nft(self, rule: NftContext) -> str:
        """Where an address has said the family, nft wants to hear it again."""
        family = {4: " ip", 6: " ip6", None: ""}[rule.family]
        mark = format_nft_mark_update("meta mark", self.mark, self.mask)
        return f"tproxy{family} to :{self.port} meta mark set {mark} accept"

    def build_action(self, world: Simulator) -> Action:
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
            p.tproxy_socket = sock
            p.captured = True
            return ACCEPTED, f"TPROXY to port {port}"

        return act


def tproxy_to(port: int, mark: Mark) -> Tproxy:
    return Tproxy(port, 0, mark.number, mark.mask)


@parses_iptables_target("TPROXY")
def from_iptables(options: dict[str, str], family: Family) -> Target:
    check_options(options, "--on-port", "--on-ip", "--tproxy-mark")
    mark, mask = parse_masked(options["--tproxy-mark"]) if "--tproxy-mark" in options else (0, 0)
    to = parse_ip(options["--on-ip"], family) if "--on-ip" in options else 0
    return Tproxy(parse_number(options.get("--on-port", "0"), 65535), to, mark, mask)


@parses_nft_statement("tproxy")
def from_nft(words: NftTokens) -> Target:
    from meshnet.rules.extensions.nat import parse_nft_endpoint

    to, ports = parse_nft_endpoint(words)
    if (ports is None and to is None) or (ports is not None and ports[0] != ports[1]):
        raise UnknownSyntax
    return Tproxy(ports[0] if ports is not None else 0, to or 0, or_continue=True)
