"""A Program under construction. The compiler passes append rules to it in order and never modify earlier rules."""

from __future__ import annotations

from meshnet.model.cidr import Cidr
from meshnet.model.hooks import TABLES
from meshnet.rules.extensions.nat import Translate
from meshnet.rules.extensions.verdicts import Jump, Return
from meshnet.rules.program import Entry, Program, SpecChain, SpecRule

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.model.cidr import Family
    from meshnet.model.hooks import Hook, TableName
    from meshnet.model.routing import PolicyRule, Route
    from meshnet.model.spec import Spec
    from meshnet.rules.match import Match, Target
    from meshnet.rules.program import LoopbackAddress

    Chains = dict[tuple[TableName, str], list[SpecRule]]

PREROUTING_CHAIN, OUTPUT_CHAIN = "MESHNET_PRE", "MESHNET_OUT"
INBOUND_CHAIN, DIVERT_CHAIN, OWN_POD_CHAIN, GUEST_CHAIN = (
    "MESHNET_INBOUND",
    "MESHNET_DIVERT",
    "MESHNET_SELF",
    "MESHNET_GUEST",
)
REJECT_CHAIN = "MESHNET_REFUSED"


class Draft:
    """Collects the rules and routes that the compiler passes generate. Chains are keyed by (table, name)."""

    def __init__(self, spec: Spec, families: tuple[Family, ...]) -> None:
        self.spec = spec
        self.families = families
        self._chains: Chains = {}
        self._entries: list[Entry] = []
        self.policy_rules: list[PolicyRule] = []
        self.local_routes: list[Route] = []
        self.loopback_addresses: list[LoopbackAddress] = []
        self.route_localnet = False

    def add(
        self,
        chain: tuple[TableName, str],
        rule_id: str,
        matches: Iterable[Match],
        target: Target,
        origin: str,
        family: Family | None = None,
    ) -> None:
        """Append a rule to a chain, with the id ``table.rule_id``.

        ``origin`` is the spec field that the rule implements. If ``family`` is None, the rule applies to all families.
        """
        table, _ = chain
        rule = SpecRule(f"{table}.{rule_id}", tuple(matches), target, origin, family)
        self._chains.setdefault(chain, []).append(rule)

    def add_to_hook(
        self,
        table: TableName,
        hook: Hook,
        rule_id: str,
        matches: Iterable[Match],
        target: Target,
        origin: str,
        family: Family | None = None,
        *,
        first: bool = False,
    ) -> None:
        """Add a rule directly to the built-in chain of a hook. With ``first``, it goes before any existing rules."""
        rule = SpecRule(f"{table}.{rule_id}", tuple(matches), target, origin, family)
        self._entries.append(Entry(table, hook, rule, first))

    def group_by_family(self, cidrs: Iterable[Cidr]) -> list[tuple[Family, tuple[Cidr, ...]]]:
        """Group CIDRs by address family, omitting empty groups and families that the program doesn't cover."""
        by_family: dict[Family, list[Cidr]] = {family: [] for family in self.families}
        for cidr in cidrs:
            if cidr.family in by_family:
                by_family[cidr.family].append(cidr)
        return [(family, tuple(group)) for family, group in by_family.items() if group]

    def finish(self) -> Program:
        """Return the meshnet profile's Program, without unused chains and with jumps from the built-in chains."""
        chains = _sort_chains(self._keep_nat_enabled(self._prune_chains()))
        hooks: tuple[tuple[Hook, str, str], ...] = (
            ("PREROUTING", PREROUTING_CHAIN, "in"),
            ("OUTPUT", OUTPUT_CHAIN, "out"),
        )
        entries = tuple(
            Entry(table, hook, SpecRule(f"{table}.{direction}.entry", (), Jump(chain), ""))
            for table in TABLES
            for hook, chain, direction in hooks
            if (table, chain) in chains
        )
        return self._build_program(chains, entries)

    def finish_as_written(self) -> Program:
        """Return the Program with every chain and rule, even unreachable ones, as the istio profile requires."""
        return self._build_program(_sort_chains(self._chains), tuple(self._entries))

    def _build_program(self, chains: Chains, entries: tuple[Entry, ...]) -> Program:
        return Program(
            self.spec.name,
            self.families,
            tuple(SpecChain(table, name, tuple(rules)) for (table, name), rules in chains.items()),
            entries,
            tuple(self.policy_rules),
            tuple(self.local_routes),
            tuple(self.loopback_addresses),
            self.spec.nftables.table,
            self.route_localnet,
        )

    def _keep_nat_enabled(self, chains: Chains) -> Chains:
        """Return the chains with a no-op conntrack rule in the nat table for each family that has no redirect.

        The kernel turns off NAT and conntrack when the last rule that needs them is removed. That would reset
        connections that an earlier spec redirected and that are still open.
        """
        redirects = [
            rule
            for (table, _), rules in chains.items()
            for rule in rules
            if table == "nat" and isinstance(rule.target, Translate)
        ]
        without_redirect = [
            family for family in self.families if not any(rule.applies_to(family) for rule in redirects)
        ]
        if not without_redirect:
            return chains
        from meshnet.rules.extensions.conntrack import in_state

        family = None if len(without_redirect) == len(self.families) else without_redirect[0]
        rule = SpecRule("nat.out.translation.keep", (in_state("NEW"),), Return(), "families", family)
        return {**chains, ("nat", OUTPUT_CHAIN): [*chains.get(("nat", OUTPUT_CHAIN), ()), rule]}

    def _prune_chains(self) -> Chains:
        """Return the chains, leaving out any that are unreachable or contain only RETURN rules, and the jumps to them.

        Such chains arise because a pass adds its jump before later passes decide whether to fill the target chain.
        """
        chains = dict(self._chains)
        while True:
            trimmed = {
                (table, name): [
                    rule for rule in rules if not isinstance(rule.target, Jump) or (table, rule.target.chain) in chains
                ]
                for (table, name), rules in chains.items()
            }
            jump_targets = {
                (table, rule.target.chain)
                for (table, _), rules in trimmed.items()
                for rule in rules
                if isinstance(rule.target, Jump)
            }
            trimmed = {
                (table, name): rules
                for (table, name), rules in trimmed.items()
                if (name in (PREROUTING_CHAIN, OUTPUT_CHAIN) or (table, name) in jump_targets) and _has_effect(rules)
            }
            if trimmed == chains:
                return _sort_chains(chains)
            chains = trimmed


def _has_effect(rules: list[SpecRule]) -> bool:
    return any(not isinstance(rule.target, Return) for rule in rules)


def _sort_chains(chains: Chains) -> Chains:
    """Sort chains by table, in packet traversal order, and then by name, so that the output is stable."""
    keys = sorted((TABLES.index(table), table, name) for table, name in chains)
    return {(table, name): chains[table, name] for _, table, name in keys}
