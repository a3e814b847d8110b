"""One family's rules with their origin, for pointing the user at a rule."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from meshnet.diagnosis.explanation import PacketPath, describe_trace
from meshnet.diagnosis.finding import RuleLocation
from meshnet.diagnosis.subject import LoadedRules
from meshnet.model.host import NetworkConfig
from meshnet.rules.conversation import Step
from meshnet.rules.ruleset import RuleSet


@dataclass(frozen=True, slots=True)
class CheckContext:
    """``has_made_up_addresses`` is true for rules from a file, where the pod's real addresses are unknown."""

    rules: RuleSet
    network: NetworkConfig
    has_made_up_addresses: bool = False
    loaded_rules: LoadedRules = LoadedRules(name="", rules=())

    def locate_rule(self, table_name: str, chain_name: str, number: int) -> RuleLocation:
        """Return the text and location of rule ``number`` (starting at 1) in a chain."""
        table = self.rules.table(table_name)
        chain = table.chain(chain_name) if table is not None else None
        assert chain is not None
        rule = chain.rules[number - 1]
        family = self.rules.family
        spec_field, spec_location = self.loaded_rules.origin(rule)
        return RuleLocation(
            family,
            table_name,
            chain_name,
            number,
            rule.display_text,
            rule.comment,
            rule.line,
            spec_field,
            spec_location,
        )

    def describe_steps(self, steps: Iterable[Step]) -> tuple[PacketPath, ...]:
        """Convert the steps of a simulated connection to packet paths for display."""
        return tuple(describe_trace(step.trace, self.loaded_rules, step.title) for step in steps)

    def choose_syntax(self, iptables: str, nft: str) -> str:
        """Choose between the iptables and nft versions of a suggested fix, to match the syntax of the rules."""
        uses_nftables = any(" " in table.name for table in self.rules.tables)  # named like "inet meshnet"
        return nft if uses_nftables else iptables
