"""Parsed tables, chains and rules, whether written by meshnet or by another tool."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from meshnet.model.cidr import Family
from meshnet.model.hooks import BaseChain, built_in_chain
from meshnet.model.value import value
from meshnet.rules.match import Match, Target


@value
class Rule:
    """A parsed rule. ``text`` and ``line`` are its source text and line number, and are ignored in comparisons."""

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
        """The rule text without its comment and counters."""
        from meshnet.rules.iptables import iptables_rule
        from meshnet.rules.nftables import nft_rule

        if not self.text or self.text[0] in "-!":  # iptables syntax
            return iptables_rule.without_comment(self.text)
        return nft_rule.without_comment_and_counter(self.text)


@value
class Chain:
    """A parsed chain.

    ``policy`` is empty unless the chain is attached to a hook. ``base`` is set only for nftables base chains.
    """

    name: str
    policy: str
    rules: tuple[Rule, ...]
    base: BaseChain | None = None


@value
class Table:
    """A parsed table. The name of an nftables table includes its family, as in ``inet meshnet``."""

    name: str
    chains: tuple[Chain, ...]

    def chain(self, name: str) -> Chain | None:
        return next((chain for chain in self.chains if chain.name == name), None)

    def base_chain_info(self, chain: Chain) -> BaseChain | None:
        """Return a base chain's type, hook and priority, or None if the chain is not attached to a hook."""
        return chain.base or built_in_chain(self.name, chain.name)


@value
class RuleSet:
    """All tables of one IP family, in input order."""

    family: Family
    tables: tuple[Table, ...] = ()

    def table(self, name: str) -> Table | None:
        return next((table for table in self.tables if table.name == name), None)

    def rules(self) -> Iterator[Rule]:
        return (rule for table in self.tables for chain in table.chains for rule in chain.rules)


def merge_by_family(rule_sets: Iterable[RuleSet]) -> tuple[RuleSet, ...]:
    """Merge rule sets into one per IP family by concatenating their tables."""
    by_family: dict[Family, tuple[Table, ...]] = {}
    for rule_set in rule_sets:
        by_family[rule_set.family] = (*by_family.get(rule_set.family, ()), *rule_set.tables)
    return tuple(RuleSet(family, tables) for family, tables in sorted(by_family.items()))
