"""The input to doctor's rule checks: one family's rules, the network configuration and the sidecar's identity."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from meshnet.diagnosis.explanation import PacketPath, describe_trace
from meshnet.diagnosis.finding import RuleLocation
from meshnet.diagnosis.subject import LoadedRules
from meshnet.model.host import NetworkConfig
from meshnet.rules.conversation import SidecarBehaviour, Step
from meshnet.rules.ruleset import RuleSet
from meshnet.rules.trace import ProxyPorts


@dataclass(frozen=True, slots=True)
class CheckContext:
    """Everything a check needs to simulate traffic through one family's rules.

    ``networks``: the network configurations to simulate, as (label, configuration) pairs. A running pod has one, with
    an empty label. Rules from a file usually have two, labelled "route_localnet=0" and "route_localnet=1".
    ``sidecars``: one entry for each uid and gid that the sidecar may run as.
    ``has_made_up_addresses``: true for rules from a file, where the pod's real addresses are unknown.
    ``loaded_rules``: the spec, file or namespace that the rules came from.
    """

    rules: RuleSet
    networks: tuple[tuple[str, NetworkConfig], ...]
    sidecars: tuple[SidecarBehaviour, ...]
    proxies: ProxyPorts = ProxyPorts()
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
