"""The program while it is being written: passes append, in the order of the pipeline, and never look back."""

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

PRE, OUT = "MESHNET_PRE", "MESHNET_OUT"
INBOUND, DIVERT, SELF, GUEST = "MESHNET_INBOUND", "MESHNET_DIVERT", "MESHNET_SELF", "MESHNET_GUEST"
REFUSED = "MESHNET_REFUSED"


class Draft:
    """Chains by table and name, filled by the passes; ``finish`` drops what stayed empty."""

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
        """Append a rule; its id is ``table.rule_id``."""
        table, _ = chain
        rule = SpecRule(f"{table}.{rule_id}", tuple(matches), target, origin, family)
        self._chains.setdefault(chain, []).append(rule)

    def enter(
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
        """A rule in a built-in chain, for a profile that writes there itself."""
        rule = SpecRule(f"{table}.{rule_id}", tuple(matches), target, origin, family)
        self._entries.append(Entry(table, hook, rule, first))

    def blocks(self, cidrs: Iterable[Cidr]) -> list[tuple[Family, tuple[Cidr, ...]]]:
        """The blocks by family, for the families of this program that have any."""
        found: dict[Family, list[Cidr]] = {family: [] for family in self.families}
        for cidr in cidrs:
            if cidr.family in found:
                found[cidr.family].append(cidr)
        return [(family, tuple(blocks)) for family, blocks in found.items() if blocks]

    def finish(self) -> Program:
        """The program of profile meshnet: what does nothing is left out, and an entry leads to each first chain."""
        kept = _in_order(self._translating(self._reachable()))
        hooks: tuple[tuple[Hook, str, str], ...] = (("PREROUTING", PRE, "in"), ("OUTPUT", OUT, "out"))
        entries = tuple(
            Entry(table, hook, SpecRule(f"{table}.{way}.entry", (), Jump(chain), ""))
            for table in TABLES
            for hook, chain, way in hooks
            if (table, chain) in kept
        )
        return self._program(kept, entries)

    def finish_as_written(self) -> Program:
        """The program of a profile that is another project's: every chain and rule, reachable or not."""
        return self._program(_in_order(self._chains), tuple(self._entries))

    def _program(self, chains: Chains, entries: tuple[Entry, ...]) -> Program:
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

    def _translating(self, chains: Chains) -> Chains:
        """With a rule in nat that asks conntrack, in each family that has no redirection.

        Where this replaces a spec that redirected, the last chain of nat would take the kernel's translating along, and
        the last rule that needs conntrack its tracking: the next segment of an open connection then met a reset.
        """
        redirecting = [
            rule
            for (table, _), rules in chains.items()
            for rule in rules
            if table == "nat" and isinstance(rule.target, Translate)
        ]
        lacking = [family for family in self.families if not any(rule.applies_to(family) for rule in redirecting)]
        if not lacking:
            return chains
        from meshnet.rules.extensions.conntrack import in_state

        family = None if len(lacking) == len(self.families) else lacking[0]
        rule = SpecRule("nat.out.translation.keep", (in_state("NEW"),), Return(), "families", family)
        return {**chains, ("nat", OUT): [*chains.get(("nat", OUT), ()), rule]}

    def _reachable(self) -> Chains:
        """The chains that a packet can come to and that do something: more than returns, and jumps to nowhere.

        A pass writes its jump before it is known whether a later pass has anything for the chain behind it.
        """
        kept = dict(self._chains)
        while True:
            trimmed = {
                (table, name): [
                    rule for rule in rules if not isinstance(rule.target, Jump) or (table, rule.target.chain) in kept
                ]
                for (table, name), rules in kept.items()
            }
            called = {
                (table, rule.target.chain)
                for (table, _), rules in trimmed.items()
                for rule in rules
                if isinstance(rule.target, Jump)
            }
            trimmed = {
                key: rules
                for key, rules in trimmed.items()
                if (key[1] in (PRE, OUT) or key in called) and _does_something(rules)
            }
            if trimmed == kept:
                return _in_order(kept)
            kept = trimmed


def _does_something(rules: list[SpecRule]) -> bool:
    return any(not isinstance(rule.target, Return) for rule in rules)


def _in_order(chains: Chains) -> Chains:
    """By table in the packet's order, then by chain name: the text of a program doesn't depend on who jumped first."""
    return dict(sorted(chains.items(), key=lambda item: (TABLES.index(item[0][0]), item[0][1])))
