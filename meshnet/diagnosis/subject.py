"""Rules to examine: those of a spec, anybody's saved ones, or the ones in force in a namespace."""

from __future__ import annotations

from meshnet.model.facts import Facts
from meshnet.model.value import value
from meshnet.rules.trace import ProxyPorts

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence

    from meshnet.model.cidr import Family
    from meshnet.model.host import AddressSet, Host
    from meshnet.model.spec import Spec
    from meshnet.rules.program import Program
    from meshnet.rules.ruleset import Rule, RuleSet

UNKNOWN = Facts()


@value
class Subject:
    """Rules of one or both families, with what they were compiled from, if that is known.

    ``host`` is the namespace that they are in force in, if it was looked at. ``sets`` are those of ipset that the rules
    look into.
    """

    name: str
    rules: tuple[RuleSet, ...]
    spec: Spec | None = None
    program: Program | None = None
    notes: tuple[str, ...] = ()
    host: Host | None = None
    sets: tuple[AddressSet, ...] = ()

    def of(self, family: Family) -> RuleSet:
        from meshnet.rules.ruleset import RuleSet

        return next((held for held in self.rules if held.family == family), RuleSet(family))

    def origin(self, rule: Rule) -> tuple[str, str]:
        """Return the path in the spec that a rule comes from, and its place as file:line; nothing for other rules."""
        from meshnet.model.names import parse_rule_id

        rule_id = parse_rule_id(rule.comment)
        if not rule_id or self.program is None or self.spec is None:
            return "", ""
        if rule.text:
            from meshnet.render.nftables import base_rule_id

            rule_id = base_rule_id(rule_id)
        entries = (entry.rule for entry in self.program.entries)
        origin = next((known.origin for known in (*self.program.rules(), *entries) if known.id == rule_id), "")
        return (origin, self.spec.source.location(origin)) if origin else ("", "")

    @property
    def route_localnet(self) -> bool:
        """Whether the spec has route_localnet turned on."""
        return self.program is not None and self.program.route_localnet

    @property
    def proxies(self) -> ProxyPorts:
        """The sidecar's ports: the spec's, or the usual ones."""
        if self.spec is None:
            return ProxyPorts()
        outbound = self.spec.outbound
        return ProxyPorts(self.spec.inbound.port, outbound.port, self.spec.dns.port, outbound.udp_port)


def of_spec(
    spec: Spec, families: tuple[Family, ...] = (4, 6), backend: str = "auto", facts: Facts = UNKNOWN
) -> Subject:
    """Return a spec's rules as they are once they are loaded: read back from the text that the tools are given.

    Only the rules of ``families`` are read; a packet has one, and reading both costs a tenth of a short process. All
    backends but ``nftables`` are given the same text.
    """
    from meshnet.compiler.pipeline import compile_spec
    from meshnet.model.host import to_address_set
    from meshnet.reconciler.reconcile import fresh_steps
    from meshnet.render.plan import render
    from meshnet.rules.iptables import parse_iptables

    program = compile_spec(spec, facts)
    name = spec.source.file or spec.name
    notes = (facts.node_notice,) if spec.inbound.excludes_node else ()
    if backend == "nftables":
        from meshnet.rules.nft_ruleset import parse_nftables as read_nft

        (text,) = (step.text for step in fresh_steps(render(program, backend)) if step.tool == "nft")
        held = tuple(rules for rules in read_nft(text) if rules.family in program.families)
        return Subject(name, held, spec, program, notes)
    plan = render(program)
    steps = fresh_steps(plan)
    rules = tuple(
        parse_iptables("".join(step.text for step in steps if (step.tool, step.family) == ("restore", family)), family)
        for family in program.families
        if family in families
    )
    return Subject(name, rules, spec, program, notes, sets=tuple(to_address_set(made) for made in plan.sets))


def of_text(text: str, name: str, family: Family | None = None) -> Subject:
    """Return saved rules as ``iptables-save`` or ``nft list`` prints them. RulesError.

    Rules of iptables are of one ``family``: by default IPv6 if ``ip6tables-save`` has printed them.
    """
    from meshnet.rules.iptables import hidden_tables, parse_iptables
    from meshnet.rules.listing import is_listing
    from meshnet.rules.nft_ruleset import parse_nftables as read_nft
    from meshnet.rules.nftables import is_nft
    from meshnet.simulate.chains import validate_rules

    if is_nft(text):
        found: tuple[RuleSet, ...] = read_nft(text, name)
        notes: tuple[str, ...] = ()
    else:
        found = (parse_iptables(text, family or (6 if "ip6tables-save" in text.partition("*")[0] else 4), name),)
        missing = is_listing(text) and not any(table.name == "nat" for rules in found for table in rules.tables)
        notes = (
            (f"{name} has no table nat, where traffic is redirected: iptables -t nat -S prints it",) if missing else ()
        )
        notes += tuple(
            f"{name}: table {table} could not be printed by the tool that saved the rules; what is in it is unknown"
            for table in hidden_tables(text)
        )
    for held in found:
        validate_rules(held, name)
    return Subject(name, found, notes=notes)


def is_rules(text: str) -> bool:
    """Whether a text is of rules, and not a spec."""
    from meshnet.rules.listing import is_listing
    from meshnet.rules.nftables import is_nft

    first = next((line for line in text.splitlines() if line.strip() and not line.startswith("#")), "")
    return first.startswith(("*", "-", ":")) or is_listing(text) or is_nft(text)


def joined(subjects: Sequence[Subject]) -> Subject:
    """Return saved rules of several files as one subject."""
    from meshnet.rules.ruleset import merge_by_family

    names = " and ".join(item.name for item in subjects)
    held = merge_by_family(held for item in subjects for held in item.rules)
    notes = [note for item in subjects for note in item.notes]
    rules = [rule for item in held for table in item.tables for chain in table.chains for rule in chain.rules]
    if not rules:
        notes.append(
            f"no rule is in {names}: iptables-legacy-save and iptables-nft-save print those of one variant each"
        )
    return Subject(names, held, notes=tuple(notes))
