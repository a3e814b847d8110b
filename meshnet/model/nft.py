"""An nftables table, either planned or read from the kernel.

Rules are stored as text, in the syntax that the renderer produces. The output of ``nft`` differs from its input and
varies between versions, so rules read from the kernel are parsed and rendered again.
"""

from __future__ import annotations

from meshnet.model.text import UNRECOGNISED_MARKER as UNRECOGNISED_MARKER
from meshnet.model.value import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Literal

    SetType = Literal["ipv4_addr", "ipv6_addr", "inet_service", "uid", "gid", "ifname"]

ADOPTED_MARKER = "no meshnet comment"
"""Entry in ``NftTable.extras`` for a table created by istio-iptables. meshnet may delete it, but never writes it."""

MAX_NAME_LENGTH = 100


def is_safe_name(name: str) -> bool:
    """Return whether ``name`` has the format of a meshnet chain or set name, which never matches an nft keyword."""
    return "_" in name and name.isascii() and name.isidentifier() and len(name) <= MAX_NAME_LENGTH


def is_quotable(text: str) -> bool:
    """Return whether ``text`` is safe to put in double quotes in an nft script without escaping."""
    return text.isascii() and text.isprintable() and '"' not in text and "\\" not in text


@value
class NftSet:
    """A named interval set. ``ranges`` are sorted, inclusive, and neither overlapping nor adjacent.

    An ``ifname`` set contains individual interface names, encoded with ``ranges.ifname_to_int``.
    """

    name: str
    type: SetType
    ranges: tuple[tuple[int, int], ...]


@value
class NftChain:
    """A chain. ``head`` is the base chain declaration (``type filter hook …``), or "" for a regular chain."""

    name: str
    base_declaration: str
    rules: tuple[str, ...]


@value
class NftTable:
    """An ``inet`` table. ``extras`` describes anything besides sets and chains, such as flags or other objects."""

    name: str
    sets: tuple[NftSet, ...]
    chains: tuple[NftChain, ...]
    extras: tuple[str, ...] = ()

    @property
    def has_foreign_content(self) -> bool:
        """Whether the table contains objects, rules or names that meshnet never writes.

        Such a table cannot be rendered again, so it is replaced or deleted as a whole.
        """
        return (
            bool(self.extras)
            or any(UNRECOGNISED_MARKER in rule for chain in self.chains for rule in chain.rules)
            or not all(map(is_safe_name, (*(chain.name for chain in self.chains), *(item.name for item in self.sets))))
        )
