"""The input of ``explain``, ``compare`` and ``doctor``: rules from a spec, a saved file or a live namespace."""

from __future__ import annotations

import gc
from collections.abc import Callable, Sequence

from meshnet.core.compiler.intent.roles import StatedProxy, acting_captures, client_interfaces, stated_proxy
from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import RulesError
from meshnet.core.model.facts import Facts
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.model.intent import Intent
from meshnet.core.model.observed.network import IpSet, NetworkConfig, to_simulated_ipset
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace, value
from meshnet.core.rules.fields import InterfaceNames
from meshnet.core.rules.iptables.parse import parse_iptables
from meshnet.core.rules.program import Program
from meshnet.core.rules.ruleset import Rule, RuleSet, Table, merge_by_family
from meshnet.core.rules.trace import ProxyPorts
from meshnet.core.rules.unread import Unread
from meshnet.simulate.chains import validate_rules
from meshnet.simulate.readers import IpCall

NO_FACTS = Facts()
MAX_LINES = 500_000
MAX_WORDS = 5_000_000
MAX_LINE_LENGTH = 1 << 20


@value
class LoadedRules:
    """The rules to analyse, with one rule set for each address family.

    ``spec``, ``intent`` and ``program`` are set if the rules were compiled from a spec, and ``network`` if they were
    read from a live namespace. ``sets`` are the rules' ipsets. ``unread`` lists what the rules are known to lack.
    """

    name: str
    rules: tuple[RuleSet, ...]
    spec: AnySpec | None = None
    program: Program | None = None
    notes: tuple[str, ...] = ()
    network: NetworkConfig | None = None
    sets: tuple[IpSet, ...] = ()
    unread: tuple[Unread, ...] = ()
    intent: Intent | None = None
    ip_calls: tuple[IpCall, ...] = ()  # of a script

    def ruleset(self, family: Family) -> RuleSet:
        """Return the rules of one address family, or an empty rule set if there are none."""
        return next((ruleset for ruleset in self.rules if ruleset.family == family), RuleSet(family))

    def origin(self, rule: Rule) -> tuple[str, str]:
        """Return the spec field that produced a rule, and that field's location as file:line.

        Both strings are empty if the rule doesn't come from the spec.
        """
        rule_id = rule.id
        if not rule_id or self.program is None or self.spec is None:
            return "", ""
        if rule.text:  # a rule parsed from nft text may have a suffix on its id, such as ".no-owner"
            rule_id = rule_id.base
        compiled_rules = (*self.program.rules(), *(entry.rule for entry in self.program.entries))
        origin = next((compiled.origin for compiled in compiled_rules if compiled.id == rule_id), "")
        return (origin, self.spec.source.location(origin)) if origin else ("", "")

    @property
    def proxies(self) -> ProxyPorts:
        """The sidecar's listening ports according to the spec, or the defaults if there is no spec."""
        if not isinstance(self.spec, Spec):
            captures = acting_captures(self.intent) if self.intent else ()
            ports = (port for capture in captures if capture.is_proxied for port in sorted(capture.ports))
            return ProxyPorts(stated=tuple(dict.fromkeys(ports)))
        inbound, outbound = self.spec.inbound, self.spec.outbound
        return ProxyPorts(inbound.port, outbound.port, self.spec.dns.port, outbound.udp_port, inbound.udp_port)

    @property
    def stated_proxy(self) -> StatedProxy | None:
        return stated_proxy(self.spec, self.intent) if self.spec and self.intent else None

    @property
    def clients(self) -> InterfaceNames:
        """The interfaces behind which the spec expects a gateway's clients."""
        return InterfaceNames(client_interfaces(self.intent) if self.intent else ())


def rules_from_spec(
    spec: AnySpec,
    families: tuple[Family, ...] = (4, 6),
    backend: str = "auto",
    facts: Facts = NO_FACTS,
    program: Program | None = None,
) -> LoadedRules:
    """Compile a spec, unless the caller has its ``program``, and return its rules for analysis.

    The rules are rendered and then parsed again, so the simulator sees exactly the text that iptables or nft would
    load. To save time, iptables rules are parsed only for ``families``.
    """
    from meshnet.core.compiler.pipeline import compile_spec, translate
    from meshnet.core.compiler.summary import container_notes
    from meshnet.core.reconciler.reconcile import steps_for_empty_namespace
    from meshnet.core.render.plan import render
    from meshnet.core.rules.nftables.nft_ruleset import parse_nftables

    program = program or compile_spec(spec, facts)
    intent = translate((spec,), facts)
    name = spec.source.file or spec.name
    notes: tuple[str, ...] = (
        (facts.node_addresses_notice,) if isinstance(spec, Spec) and spec.inbound.excludes_node else ()
    )
    notes += container_notes(spec, facts)
    if backend == "nftables":
        (text,) = (step.text for step in steps_for_empty_namespace(render(program, backend)) if step.tool == "nft")
        rulesets = tuple(rules for rules in parse_nftables(text) if rules.family in program.families)
        return LoadedRules(name, rulesets, spec, program, notes, intent=intent)
    plan = render(program)
    steps = steps_for_empty_namespace(plan)
    rulesets = ()
    for family in program.families:
        if family in families:
            restore_input = "".join(step.text for step in steps if step.tool == "restore" and step.family == family)
            rulesets += (parse_iptables(restore_input, family),)
    sets = tuple(map(to_simulated_ipset, plan.sets))
    return LoadedRules(name, rulesets, spec, program, notes, sets=sets, intent=intent)


def revise_rules(rules: RuleSet, revise: Callable[[Rule], Rule]) -> RuleSet:
    def revise_table(table: Table) -> Table:
        chains = tuple(replace(chain, rules=tuple(map(revise, chain.rules))) for chain in table.chains)
        return replace(table, chains=chains)

    return replace(rules, tables=tuple(map(revise_table, rules.tables)))


def check_size(text: str, name: str) -> None:
    """Raise RulesError if a file is too large to parse as rules."""
    hint = "save only the tables that you need, for example with iptables-save -t nat"
    if max(text.count("\n"), text.count("\r")) > MAX_LINES:
        raise RulesError(f"{name} has more than {MAX_LINES} lines", hint)
    word_count = sum(map(text.count, (",", ";", "{", "}", "\\n")))
    lines = text.split("\n")
    has_few_words = word_count + len(text) // 2 < MAX_WORDS  # without splitting each line
    if has_few_words and max(map(len, lines)) <= MAX_LINE_LENGTH:
        return
    for number, line in enumerate(lines, 1):
        if len(line) > MAX_LINE_LENGTH and '{"nftables"' not in line[:100]:  # nft -j prints a single line
            raise RulesError(f"{name}:{number}: the line is longer than {MAX_LINE_LENGTH >> 20} MiB", hint)
        word_count += len(line.split()) if len(line) <= MAX_LINE_LENGTH else 0
        if word_count > MAX_WORDS:
            raise RulesError(f"{name} has more than {MAX_WORDS} words", hint)


def rules_from_text(text: str, name: str, family: Family | None = None) -> LoadedRules:
    """Parse saved or pasted rules. Raises RulesError if they are invalid.

    ``family`` applies to iptables rules that don't show their own family.
    """
    from meshnet.simulate.readers.paste import read_pasted

    check_size(text, name)
    was_collecting = gc.isenabled()
    gc.disable()  # a large node's rules are a million live objects, which the collector would scan again and again
    try:
        pasted = read_pasted(text, name, family)
        for ruleset in pasted.rules:
            validate_rules(ruleset, name)
    finally:
        if was_collecting:
            gc.enable()
    notes = (*dict.fromkeys(pasted.notes), *(f"{name}: {unread}" for unread in pasted.unread))
    return LoadedRules(
        name, pasted.rules, notes=notes, sets=pasted.sets, unread=pasted.unread, ip_calls=pasted.ip_calls
    )


def merge_loaded_rules(rule_sources: Sequence[LoadedRules]) -> LoadedRules:
    """Merge the saved rules from several files."""
    names = " and ".join(loaded_rules.name for loaded_rules in rule_sources)
    rulesets = merge_by_family(ruleset for loaded_rules in rule_sources for ruleset in loaded_rules.rules)
    notes = [note for loaded_rules in rule_sources for note in loaded_rules.notes]
    if not any(any(ruleset.rules()) for ruleset in rulesets):
        notes.append(f"no rules found in {names}; try both iptables-legacy-save and iptables-nft-save")
    sets = tuple(ipset for loaded_rules in rule_sources for ipset in loaded_rules.sets)
    unread = tuple(entry for loaded_rules in rule_sources for entry in loaded_rules.unread)
    return LoadedRules(names, rulesets, notes=tuple(notes), sets=sets, unread=unread)
