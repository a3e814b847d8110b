"""Build a Program, the backend-neutral rules and routes for a spec. Each compiler pass appends its rules to a Draft."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from meshnet.core.model.cidr import Cidr, Family
from meshnet.core.model.facts import Facts
from meshnet.core.model.hooks import TABLES, Hook, TableName
from meshnet.core.model.intent import Intent
from meshnet.core.model.names import LAST_NAT_CHAIN, PROXY_ZONE_CHAIN
from meshnet.core.model.routing import PolicyRule, Route
from meshnet.core.model.rule_id import RuleId
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.extensions.verdicts import Jump, Return
from meshnet.core.rules.match import Match, Target
from meshnet.core.rules.program import Entry, LoopbackAddress, Program, SpecChain, SpecRule

Chains = dict[tuple[TableName, str], list[SpecRule]]

PREROUTING_CHAIN = "MESHNET_PRE"
OUTPUT_CHAIN = "MESHNET_OUT"
INBOUND_CHAIN = "MESHNET_INBOUND"
DIVERT_CHAIN = "MESHNET_DIVERT"
OWN_POD_CHAIN = "MESHNET_SELF"
GUEST_CHAIN = "MESHNET_GUEST"
REJECT_CHAIN = "MESHNET_REFUSED"
POSTROUTING_CHAIN = "MESHNET_POST"
DELIVER_CHAIN = "MESHNET_DELIVER"
INPUT_CHAIN = "MESHNET_IN"
FORWARD_CHAIN = "MESHNET_FWD"
UPSTREAM_CHAIN = "MESHNET_UPSTREAM"
REPLY_CHAIN = "MESHNET_REPLY"
UDP_CHAIN = "MESHNET_UDP"
CLASH_CHAIN = "MESHNET_CLASH"
RESET_CHAIN = "MESHNET_RESET"

ENTRY_CHAINS: tuple[tuple[Hook, str, str], ...] = (
    ("PREROUTING", PREROUTING_CHAIN, "in"),
    ("INPUT", INPUT_CHAIN, "input"),
    ("FORWARD", FORWARD_CHAIN, "forward"),
    ("OUTPUT", OUTPUT_CHAIN, "out"),
    ("POSTROUTING", POSTROUTING_CHAIN, "post"),
)

LATE_CHAINS = {"in": "MESHNET_LATE_IN", "out": "MESHNET_LATE_OUT", "input": "MESHNET_LATE_INPUT"}
LATE_HOOKS: dict[str, Hook] = {"in": "PREROUTING", "out": "OUTPUT", "input": "INPUT"}

HOOKED_CHAINS = {*(chain for _, chain, _ in ENTRY_CHAINS), *LATE_CHAINS.values(), PROXY_ZONE_CHAIN, LAST_NAT_CHAIN}
"""The chains that a built-in chain jumps to."""

MATCH_ALL: tuple[Match, ...] = ()
KEEP_NAT_RULE = RuleId("nat.out.translation.keep")


class Draft:
    """Collects the rules and routes that the compiler passes generate. Chains are keyed by (table, name).

    ``spec`` is the intent's sidecar, and new rules are limited to ``families``, which are the sidecar's at first.
    """

    def __init__(self, intent: Intent, facts: Facts | None = None) -> None:
        self.intent = intent
        self.spec = intent.sidecar
        self.facts = facts or Facts()
        self.families = intent.sidecar_families
        self._chains: Chains = {}
        self._builtin_chain_rules: list[Entry] = []
        self.policy_rules: list[PolicyRule] = []
        self.local_routes: list[Route] = []
        self.loopback_addresses: list[LoopbackAddress] = []

    def limited_to(self, families: tuple[Family, ...]) -> Draft:
        """Return a view of the same rules and routes that adds rules for other families."""
        view = Draft(self.intent)
        vars(view).update(vars(self), families=families)
        return view

    def add(
        self,
        chain: tuple[TableName, str],
        rule_id: str,
        matches: Iterable[Match],
        target: Target,
        spec_field: str,
        family: Family | None = None,
        spec: str = "",
    ) -> None:
        """Append a rule to a chain. The table name is prepended to ``rule_id``.

        ``spec_field`` is the setting that the rule implements. If ``family`` is None, the rule applies to all families.
        """
        table, _ = chain
        if family is None and len(self.families) < len(self.intent.families):
            (family,) = self.families
        if family is None or family in self.families:
            rule = SpecRule(RuleId.in_table(table, rule_id), tuple(matches), target, spec_field, family, spec)
            self._chains.setdefault(chain, []).append(rule)

    def limit_last_to_iptables(self, chain: tuple[TableName, str]) -> None:
        """Leave the rule that was added to a chain last out of the nftables backend."""
        rules = self._chains[chain]
        rules[-1] = replace(rules[-1], iptables_only=True)

    def prefer_sets(self, chain: tuple[TableName, str], start: int) -> None:
        """Let the rules of a chain from the index ``start`` on use ipsets for short lists too."""
        rules = self.rules(chain)
        rules[start:] = [replace(rule, prefers_sets=True) for rule in rules[start:]]

    def trim(self, chain: tuple[TableName, str]) -> bool:
        """Delete the RETURN rules at the end of a chain, and return whether any rule is left."""
        rules = self.rules(chain)
        while rules and isinstance(rules[-1].target, Return):
            rules.pop()
        return bool(rules)

    def rules(self, chain: tuple[TableName, str]) -> list[SpecRule]:
        """Return a chain's rules so far, for a pass that edits them."""
        return self._chains.setdefault(chain, [])

    def chains(self) -> list[list[SpecRule]]:
        """Return the rules so far of every chain, for editing."""
        return list(self._chains.values())

    def add_to_hook(
        self,
        table: TableName,
        hook: Hook,
        rule_id: str,
        matches: Iterable[Match],
        target: Target,
        spec_field: str,
        family: Family | None = None,
        *,
        first: bool = False,
    ) -> None:
        """Append a rule to a built-in chain, such as OUTPUT. If ``first`` is true, insert it at the top instead."""
        rule = SpecRule(RuleId.in_table(table, rule_id), tuple(matches), target, spec_field, family)
        self._builtin_chain_rules.append(Entry(table, hook, rule, first))

    def group_by_family(self, cidrs: Iterable[Cidr]) -> list[tuple[Family, tuple[Cidr, ...]]]:
        """Group CIDRs by address family, omitting empty groups and families that the program doesn't cover."""
        by_family: dict[Family, list[Cidr]] = {family: [] for family in self.families}
        for cidr in cidrs:
            if cidr.family in by_family:
                by_family[cidr.family].append(cidr)
        return [(family, tuple(group)) for family, group in by_family.items() if group]

    def finish(self) -> Program:
        """Return the finished Program for a spec with ``profile: meshnet``.

        Unused chains are removed, and jumps from the built-in chains to meshnet's chains are added.
        """
        chains = _prune_chains(self._chains)
        chains = self._keep_nat_enabled(chains)
        chains = _sort_chains(chains)
        program = self._build_program(chains, tuple(_entries(chains)))
        if not self.intent.has_interception:
            return program
        return replace(program, keeps_older=self.spec.enrol == "new-connections", keeps_half_closed=True)

    def finish_without_pruning(self) -> Program:
        """Return the finished Program for the istio profile. Like istio-iptables, it keeps unused chains and rules."""
        return self._build_program(_sort_chains(self._chains), tuple(self._builtin_chain_rules))

    def _build_program(self, chains: Chains, hook_rules: tuple[Entry, ...]) -> Program:
        return Program(
            self.intent.name,
            self.intent.families,
            tuple(SpecChain(table, name, tuple(rules)) for (table, name), rules in chains.items()),
            hook_rules,
            tuple(self.policy_rules),
            tuple(self.local_routes),
            tuple(self.loopback_addresses),
            self.spec.nftables.table,
            has_hosts=any(spec.is_host for spec in self.intent.captures),
        )

    def _keep_nat_enabled(self, chains: Chains) -> Chains:
        """Return the chains, adding a no-op rule to keep NAT enabled for any family that has no REDIRECT rule.

        The kernel turns off NAT and conntrack when the last rule that needs them is removed. That would reset open
        connections that the previous spec redirected.
        """
        redirects = [
            rule
            for (table, _), rules in chains.items()
            for rule in rules
            if table == "nat" and isinstance(rule.target, Translate)
        ]
        families = self.intent.families
        without_redirect = [family for family in families if not any(rule.applies_to(family) for rule in redirects)]
        if not without_redirect:
            return chains
        family = None if len(without_redirect) == len(families) else without_redirect[0]  # None means all
        output_rules = chains.get(("nat", OUTPUT_CHAIN), [])
        return {**chains, ("nat", OUTPUT_CHAIN): [*output_rules, _keep_nat_rule(family)]}


def conntrack_only(families: tuple[Family, ...], nft_table: str) -> Program:
    """Return a program that turns conntrack and NAT on, and does nothing else."""
    chain = SpecChain("nat", OUTPUT_CHAIN, (_keep_nat_rule(None),))
    entry = Entry("nat", "OUTPUT", _entry_rule("nat", "out", OUTPUT_CHAIN))
    return Program("conntrack", families, (chain,), (entry,), nft_table=nft_table)


def _keep_nat_rule(family: Family | None) -> SpecRule:
    from meshnet.core.rules.extensions.conntrack import in_state

    # The state match exists only to make the kernel keep conntrack on.
    return SpecRule(KEEP_NAT_RULE, (in_state("NEW"),), Return(), origin="families", family=family)


def _prune_chains(chains: Chains) -> Chains:
    """Return only the chains that are in use and have an effect. Jumps to the other chains are removed too.

    A chain may become useless once a jump is removed from it, so pruning repeats until nothing changes.
    """
    while True:
        pruned = _without_useless_chains(_without_dead_jumps(chains))
        if pruned == chains:
            return pruned
        chains = pruned


def _without_dead_jumps(chains: Chains) -> Chains:
    def is_dead_jump(table: TableName, rule: SpecRule) -> bool:
        return isinstance(rule.target, Jump) and (table, rule.target.chain) not in chains

    pruned: Chains = {}
    for (table, name), rules in chains.items():
        pruned[table, name] = [rule for rule in rules if not is_dead_jump(table, rule)]
    return pruned


def _without_useless_chains(chains: Chains) -> Chains:
    jump_targets: set[tuple[TableName, str]] = set()
    for (table, _), rules in chains.items():
        jump_targets.update((table, rule.target.chain) for rule in rules if isinstance(rule.target, Jump))
    useful: Chains = {}
    for (table, name), rules in chains.items():
        is_reached = name in HOOKED_CHAINS or (table, name) in jump_targets
        if is_reached and _has_effect(rules):
            useful[table, name] = rules
    return useful


def _entries(chains: Chains) -> Iterator[Entry]:
    """Yield the jumps from the built-in chains to meshnet's."""
    for table in TABLES:
        for hook, chain, direction in ENTRY_CHAINS:
            if (table, chain) in chains:
                yield Entry(table, hook, _entry_rule(table, direction, chain))
    for direction, chain in LATE_CHAINS.items():
        if ("mangle", chain) in chains:
            yield Entry("mangle", LATE_HOOKS[direction], _entry_rule("mangle", f"{direction}.late", chain), late=True)
    # These two are appended, so that other programs' NOTRACK and DNAT rules decide first.
    if ("raw", PROXY_ZONE_CHAIN) in chains:
        yield Entry("raw", "OUTPUT", _entry_rule("raw", "out.late", PROXY_ZONE_CHAIN), first=False)
    if ("nat", LAST_NAT_CHAIN) in chains:
        yield Entry("nat", "PREROUTING", _entry_rule("nat", "in.last", LAST_NAT_CHAIN), first=False, late=True)


def _entry_rule(table: TableName, name: str, chain: str) -> SpecRule:
    return SpecRule(RuleId.in_table(table, f"{name}.entry"), MATCH_ALL, Jump(chain), origin="")


def _has_effect(rules: list[SpecRule]) -> bool:
    return any(not isinstance(rule.target, Return) for rule in rules)


def _sort_chains(chains: Chains) -> Chains:
    """Sort chains by table (raw, mangle, nat, filter) and then by name, so that the output is stable."""
    keys = sorted((TABLES.index(table), table, name) for table, name in chains)
    return {(table, name): chains[table, name] for _, table, name in keys}
