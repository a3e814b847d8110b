"""One table of nftables, as it is planned or was read.

A rule is text in the words that ``render/nftables`` writes. What ``nft`` prints differs from version to version, and
isn't what it was given even in one, so ``render/rewrite`` writes it again from values.
"""

from __future__ import annotations

from meshnet.model.text import UNKNOWN as UNKNOWN
from meshnet.model.value import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Literal

    SetType = Literal["ipv4_addr", "ipv6_addr", "inet_service", "uid", "gid", "ifname"]

ADOPTED = "without a comment of meshnet's"
"""Said of a table that istio-iptables left. It can be deleted, and is never written."""

MAX_NAME_LENGTH = 100


def is_own_name(name: str) -> bool:
    """Whether meshnet could have given a chain or set this name. No word of nft's own language has this form."""
    return "_" in name and name.isascii() and name.isidentifier() and len(name) <= MAX_NAME_LENGTH


def is_quotable(text: str) -> bool:
    """Whether a text can stand in quotes in the language of nft, and says nothing but itself there."""
    return text.isascii() and text.isprintable() and '"' not in text and "\\" not in text


@value
class NftSet:
    """A named set of intervals; ``ranges`` are sorted, both ends included, and never touch one another.

    Of type ``ifname`` it holds single names, as the numbers that ``ranges.name_number`` makes of them.
    """

    name: str
    type: SetType
    ranges: tuple[tuple[int, int], ...]


@value
class NftChain:
    """``head`` is what makes it a base chain (``type filter hook … priority …; policy accept;``); empty for others."""

    name: str
    head: str
    rules: tuple[str, ...]


@value
class NftTable:
    """A table of family ``inet``. ``more`` says what is in it besides sets and chains, or about the table itself."""

    name: str
    sets: tuple[NftSet, ...]
    chains: tuple[NftChain, ...]
    extras: tuple[str, ...] = ()

    @property
    def has_foreign_content(self) -> bool:
        """Whether it holds anything that can't be written again from these values: rules or names that meshnet
        doesn't write. Such a table is replaced or deleted as a whole."""
        return (
            bool(self.extras)
            or any(UNKNOWN in rule for chain in self.chains for rule in chain.rules)
            or not all(map(is_own_name, (*(chain.name for chain in self.chains), *(item.name for item in self.sets))))
        )
