"""Whether a socket for a packet exists here: iptables `-m socket`, nft `socket transparent`."""

from __future__ import annotations

from meshnet.model.errors import UnsupportedError
from meshnet.model.value import value
from meshnet.rules.match import Match
from meshnet.rules.parsing import UnknownSyntax, parses_iptables_match, parses_nft_match

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.model.cidr import Family
    from meshnet.rules.match import IptablesContext, NftContext, PacketTest, Simulator
    from meshnet.rules.nft_tokens import NftTokens
    from meshnet.rules.packet import Packet
    from meshnet.rules.parsing import Option


@value
class HasSocket(Match):
    """Packets that a socket of this namespace waits for.

    ``transparent``: only sockets that may use foreign addresses. ``wildcard``: a listener on all addresses counts
    too, as it does in nft. ``restore_mark``: the packet gets the socket's mark.
    """

    transparent: bool = False
    wildcard: bool = False
    restore_mark: bool = False

    def to_iptables(self, rule: IptablesContext) -> list[str]:
        del rule
        options = {"transparent": self.transparent, "nowildcard": self.wildcard, "restore-skmark": self.restore_mark}
        return [" ".join(["-m socket", *(f"--{name}" for name, is_set in options.items() if is_set)])]

    def to_nft(self, rule: NftContext) -> str:
        if self.restore_mark:
            raise UnsupportedError(["nft restores a socket's mark by another rule"])
        del rule
        return "socket transparent 1" if self.transparent else "socket transparent <= 1"

    def build_test(self, world: Simulator) -> PacketTest:
        def test(p: Packet) -> bool:
            sock = world.find_socket(p)
            if sock is None or (sock.address is None and not self.wildcard):
                return False
            if self.transparent and not sock.transparent:
                return False
            if self.restore_mark:
                p.mark = sock.mark
            return True

        return test


@parses_iptables_match("socket")
def from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    del family
    names = {option.name for option in options}
    if not names <= {"--transparent", "--nowildcard", "--restore-skmark"}:
        raise UnknownSyntax
    return [HasSocket("--transparent" in names, "--nowildcard" in names, "--restore-skmark" in names)]


@parses_nft_match("socket transparent")
def from_nft(words: NftTokens) -> Iterable[Match]:
    any_socket = words.consume("<=")
    if not any_socket:
        words.consume("==")
    words.expect("1")
    return [HasSocket(transparent=not any_socket, wildcard=True)]
