"""The flags of a TCP segment: iptables `-m tcp --tcp-flags` and `--syn`, nft `tcp flags`."""

from __future__ import annotations

from meshnet.model.value import value
from meshnet.rules.extensions.protocol import TCP
from meshnet.rules.fields import Bits
from meshnet.rules.match import Match, iptables_negation
from meshnet.rules.parsing import UnknownSyntax, parses_nft_match

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.rules.match import IptablesContext, NftContext, PacketTest, Simulator
    from meshnet.rules.nft_tokens import NftTokens
    from meshnet.rules.parsing import Option

TCP_FLAGS = {"FIN": 1, "SYN": 2, "RST": 4, "PSH": 8, "ACK": 16, "URG": 32}
"""linux/tcp.h; ``ALL`` is every one of them and ``NONE`` none."""


@value
class TcpFlags(Match):
    """Segments of which exactly the flags ``set`` are set, of those under ``mask``."""

    mask: int
    set: int
    negated: bool = False

    def to_iptables(self, rule: IptablesContext) -> list[str]:
        del rule
        mask, flags = (",".join(_names(bits)) or "NONE" for bits in (self.mask, self.set))
        return [f"-m tcp {iptables_negation(self.negated)}--tcp-flags {mask} {flags}"]

    def to_nft(self, rule: NftContext) -> str:
        del rule
        mask, flags = (" | ".join(_names(bits)).lower() for bits in (self.mask, self.set))
        mask = f"({mask})" if "|" in mask else mask
        return f"tcp flags & {mask or '0x0'} {'!=' if self.negated else '=='} {flags or '0x0'}"

    def build_test(self, world: Simulator) -> PacketTest:
        return world.field_test("flags", Bits((self.set,), self.mask), self.negated)


INITIAL_SYN = TcpFlags(23, 2)
"""The first segment of a connection: SYN without ACK, RST and FIN."""

NOT_INITIAL_SYN = TcpFlags(23, 2, negated=True)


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


@parses_nft_match("tcp flags")
def from_nft(words: NftTokens) -> Iterable[Match]:
    """``& MASK == FLAGS``, or ``FLAGS / MASK`` as nft 1.0 prints it."""
    names = {name.lower(): bit for name, bit in TCP_FLAGS.items()} | {"0x0": 0}
    if words.consume("&"):
        mask = words.bits(names)
        negated = words.consume("!=")
        if not negated:
            words.expect("==")
        return [TCP, TcpFlags(mask, words.bits(names), negated)]
    negated = words.negated()
    flags = words.bits(names)
    words.expect("/")
    return [TCP, TcpFlags(words.bits(names), flags, negated)]
