"""Whether a socket for a packet exists here: iptables `-m socket`, nft `socket transparent`."""

from __future__ import annotations

from meshnet.model.errors import UnsupportedError
from meshnet.model.value import value
from meshnet.rules.match import Match
from meshnet.rules.reading import UnknownSyntax, reads_match, reads_phrase

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.model.cidr import Family
    from meshnet.rules.match import IptablesRule, NftRule, Test, World
    from meshnet.rules.nft_words import NftWords
    from meshnet.rules.packet import Packet
    from meshnet.rules.reading import Option


@value
class HasSocket(Match):
    """Packets that a socket of this namespace waits for.

    ``transparent``: only sockets that may use foreign addresses. ``wildcard``: a listener on all addresses counts
    too, as it does in nft. ``restore_mark``: the packet gets the socket's mark.
    """

    transparent: bool = False
    wildcard: bool = False
    restore_mark: bool = False

    def iptables(self, rule: IptablesRule) -> list[str]:
        del rule
        options = {"transparent": self.transparent, "nowildcard": self.wildcard, "restore-skmark": self.restore_mark}
        return [" ".join(["-m socket", *(f"--{name}" for name, is_set in options.items() if is_set)])]

    def nft(self, rule: NftRule) -> str:
        if self.restore_mark:
            raise UnsupportedError(["nft restores a socket's mark by another rule"])
        del rule
        return "socket transparent 1" if self.transparent else "socket transparent <= 1"

    def test(self, world: World) -> Test:
        def test(p: Packet) -> bool:
            sock = world.socket_of(p)
            if sock is None or (sock.address is None and not self.wildcard):
                return False
            if self.transparent and not sock.transparent:
                return False
            if self.restore_mark:
                p.mark = sock.mark
            return True

        return test


@reads_match("socket")
def from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    del family
    names = {option.name for option in options}
    if not names <= {"--transparent", "--nowildcard", "--restore-skmark"}:
        raise UnknownSyntax
    return [HasSocket("--transparent" in names, "--nowildcard" in names, "--restore-skmark" in names)]


@reads_phrase("socket transparent")
def from_nft(words: NftWords) -> Iterable[Match]:
    any_socket = words.takes("<=")
    if not any_socket:
        words.takes("==")
    words.wants("1")
    return [HasSocket(transparent=not any_socket, wildcard=True)]
