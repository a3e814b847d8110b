"""The flags of a TCP segment: iptables `-m tcp --tcp-flags` and `--syn`, nft `tcp flags`."""

from __future__ import annotations

from meshnet.model.value import value
from meshnet.rules.extensions.protocol import TCP
from meshnet.rules.fields import Bits
from meshnet.rules.match import Match, negation
from meshnet.rules.reading import UnknownSyntax, reads_phrase

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.rules.match import IptablesRule, NftRule, Test, World
    from meshnet.rules.nft_words import NftWords
    from meshnet.rules.reading import Option

TCP_FLAGS = {"FIN": 1, "SYN": 2, "RST": 4, "PSH": 8, "ACK": 16, "URG": 32}
"""linux/tcp.h; ``ALL`` is every one of them and ``NONE`` none."""


@value
class TcpFlags(Match):
    """Segments of which exactly the flags ``set`` are set, of those under ``mask``."""

    mask: int
    set: int
    negated: bool = False

    def iptables(self, rule: IptablesRule) -> list[str]:
        del rule
        mask, flags = (",".join(_names(bits)) or "NONE" for bits in (self.mask, self.set))
        return [f"-m tcp {negation(self.negated)}--tcp-flags {mask} {flags}"]

    def nft(self, rule: NftRule) -> str:
        del rule
        mask, flags = (" | ".join(_names(bits)).lower() for bits in (self.mask, self.set))
        mask = f"({mask})" if "|" in mask else mask
        return f"tcp flags & {mask or '0x0'} {'!=' if self.negated else '=='} {flags or '0x0'}"

    def test(self, world: World) -> Test:
        return world.asks("flags", Bits((self.set,), self.mask), self.negated)


FIRST = TcpFlags(23, 2)
"""The first segment of a connection: SYN without ACK, RST and FIN."""

NOT_FIRST = TcpFlags(23, 2, negated=True)


def _names(bits: int) -> list[str]:
    return [name for name, bit in TCP_FLAGS.items() if bits & bit]


def _bits(text: str) -> int:
    bits = 0
    for name in text.split(","):
        if name == "ALL":
            bits |= 63
        elif name in TCP_FLAGS:
            bits |= TCP_FLAGS[name]
        elif name != "NONE":
            raise UnknownSyntax
    return bits


def flags_from_option(option: Option) -> TcpFlags:
    """An option of ``-m tcp``, which is about ports as well."""
    if option.name == "--syn":
        return TcpFlags(23, 2, option.negated)
    if option.name != "--tcp-flags" or len(option.values) != 2:
        raise UnknownSyntax
    mask, flags = option.values
    return TcpFlags(_bits(mask), _bits(flags), option.negated)


@reads_phrase("tcp flags")
def from_nft(words: NftWords) -> Iterable[Match]:
    """``& MASK == FLAGS``, or ``FLAGS / MASK`` as nft 1.0 prints it."""
    names = {name.lower(): bit for name, bit in TCP_FLAGS.items()} | {"0x0": 0}
    if words.takes("&"):
        mask = words.bits(names)
        negated = words.takes("!=")
        if not negated:
            words.wants("==")
        return [TCP, TcpFlags(mask, words.bits(names), negated)]
    negated = words.negated()
    flags = words.bits(names)
    words.wants("/")
    return [TCP, TcpFlags(words.bits(names), flags, negated)]
