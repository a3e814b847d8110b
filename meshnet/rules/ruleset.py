"""A rule set as a namespace holds it: anybody's tables, chains and rules."""

from __future__ import annotations

from meshnet.model.hooks import built_in_chain
from meshnet.model.value import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from meshnet.model.cidr import Family
    from meshnet.model.hooks import BaseChain
    from meshnet.rules.match import Match, Target


@value
class Rule:
    """One rule. ``words`` is its text and ``line`` where it stands; neither is part of what makes two rules the
    same."""

    matches: tuple[Match, ...]
    target: Target
    comment: str = ""
    line: int = 0
    text: str = ""

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Rule):
            return NotImplemented
        return (self.matches, self.target, self.comment) == (other.matches, other.target, other.comment)

    def __hash__(self) -> int:
        return hash((self.matches, self.target, self.comment))

    @property
    def display_text(self) -> str:
        """The text without the comment, which is often long and tells who wrote the rule, and without counters."""
        from meshnet.rules import iptables_rule, nft_rule

        if not self.text or self.text[0] in "-!":
            return iptables_rule.without_comment(self.text)
        return nft_rule.without_comment(self.text)


@value
class Chain:
    """``policy`` of a chain that the kernel enters, empty for any other; ``base`` is where, for one of nftables."""

    name: str
    policy: str
    rules: tuple[Rule, ...]
    base: BaseChain | None = None


@value
class Table:
    """One of iptables' tables, or one of nftables under its family and name (``inet meshnet``)."""

    name: str
    chains: tuple[Chain, ...]

    def chain(self, name: str) -> Chain | None:
        return next((chain for chain in self.chains if chain.name == name), None)

    def base(self, chain: Chain) -> BaseChain | None:
        """Where the kernel enters a chain of this table; None for one that is only called."""
        return chain.base or built_in_chain(self.name, chain.name)


@value
class RuleSet:
    """Every table of one family, in the order in which they were printed."""

    family: Family
    tables: tuple[Table, ...] = ()

    def table(self, name: str) -> Table | None:
        return next((table for table in self.tables if table.name == name), None)

    def rules(self) -> Iterator[Rule]:
        return (rule for table in self.tables for chain in table.chains for rule in chain.rules)


def merge_by_family(parts: Iterable[RuleSet]) -> tuple[RuleSet, ...]:
    """One rule set for each family, with the tables of all: what is in force side by side."""
    found: dict[Family, tuple[Table, ...]] = {}
    for held in parts:
        found[held.family] = (*found.get(held.family, ()), *held.tables)
    return tuple(RuleSet(family, tables) for family, tables in sorted(found.items()))
