"""Decide whether rules that meshnet would write differently still intercept a pod's traffic as its spec says."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import filterfalse

from meshnet.cni.plugin.pod_rules import read_rules, require_no_other_interception, with_pod_routing
from meshnet.core.compiler.common import has_own_pod_only_traffic
from meshnet.core.kernel import localnet
from meshnet.core.kernel.netlink.rtnetlink import RoutingState, read_routing
from meshnet.core.model.cidr import LOOPBACK, Family
from meshnet.core.model.errors import RulesError
from meshnet.core.model.facts import Facts
from meshnet.core.model.marks import FULL_MASK
from meshnet.core.model.names import CHAIN_PREFIX, CLASH_RULE, COMMENT_PREFIX, MARK_MASK, ROUTE_PROTOCOL
from meshnet.core.model.routing import PolicyRule
from meshnet.core.model.rule_id import find_rule_ids
from meshnet.core.model.spec import Spec
from meshnet.core.model.text import MAX_DISPLAY_LENGTH, printable
from meshnet.core.model.value import replace
from meshnet.core.reconciler.requirements import with_written_marks
from meshnet.core.reconciler.session import Session
from meshnet.core.reconciler.unreadable import UnknownStateError
from meshnet.core.rules.ruleset import Chain, RuleSet, Table
from meshnet.core.spec.check import find_conflicts
from meshnet.core.spec.dialects.istio import with_meshnet_profile
from meshnet.diagnosis.packet import Packet
from meshnet.diagnosis.pod import PodSettings, simulated_network
from meshnet.diagnosis.subject import LoadedRules, rules_from_spec
from meshnet.simulate.search.same_interception import InterceptionComparison, compare_interception
from meshnet.simulate.search.same_packets import Side

VALIDATION_RULE = "nat.out.validation"
LOCALHOST_GUARD = "mangle.in.guard.to-localhost"
PASSTHROUGH_GUARDS = tuple(f"mangle.{name}-passthrough" for name in ("in.guard.from", "in.guard.to", "out.guard.from"))
"""0.2.0 allowed any IPv6 passthrough address, and had none of these rules."""

CAPTURE_ZONES = ("raw.out.capture.zone",)
"""0.2.0 kept the proxy's queries apart with other zones."""

SEAL_ENTRIES = ("mangle.out.seal.enter", "mangle.out.seal.closed", "mangle.post.seal")
"""0.3.0 rejected without a seal."""


def treats_traffic_differently(session: Session, spec: Spec, is_starting: bool = False) -> bool:
    """Return whether the session's namespace certainly treats some packet unlike the spec, in either profile.

    Older versions wrote no rule for Istio's validation container. Only a pod that ``is_starting`` still needs it.
    Raises UnknownStateError if that can't be decided. The caller must limit time and memory.
    """
    facts = session.facts
    try:
        session.facts = with_written_marks(facts, find_rule_ids("\n".join(session.installed_plan().rules())))
        return _differs_from_every_release(session, spec, is_starting)
    finally:
        session.facts = facts


def _differs_from_every_release(session: Session, spec: Spec, is_starting: bool) -> bool:
    lacks_localhost_routing = _lacks_localhost_routing(spec)
    if lacks_localhost_routing:  # 0.6.0 wrote neither those policy rules nor the rules that guard localhost
        session.facts = replace(session.facts, serves_localhost_endpoints=False)
    difference_counts = {}
    for is_before_0_8 in (False, True):
        session.facts = replace(session.facts, is_before_0_8=is_before_0_8)
        difference_counts[is_before_0_8] = len(session.changes(spec).differences)
    if 0 in difference_counts.values():
        return False  # true of most pods after an upgrade, so it must not take a simulation
    session.facts = replace(session.facts, is_before_0_8=difference_counts[True] < difference_counts[False])
    if lacks_localhost_routing and _has_localhost_guard(_read_pod_rules()) and not localnet.is_enabled():
        return True  # a newer pod has lost its policy rules
    return _differs(session, spec, is_starting)


def _has_localhost_guard(rules: dict[Family, RuleSet]) -> bool:
    return any(rule.id.is_within(LOCALHOST_GUARD) for rule_set in rules.values() for rule in rule_set.rules())


def _lacks_localhost_routing(spec: Spec) -> bool:
    """Return whether the pod lacks the policy rules that the meshnet profile writes for Istio's localhost endpoints."""
    if spec.profile == "istio":
        spec = with_meshnet_profile(spec)  # the pod may have the rules of either profile
    if not spec.inbound.may_have_localhost_endpoints:
        return False
    return not any(_is_for_localhost_replies(rule) for rule in read_routing(4).rules)


def _differs(session: Session, spec: Spec, is_starting: bool) -> bool:
    """Return whether the namespace differs from every rule set that is accepted for the spec."""
    if session.lacks_only_clash_rules(spec):
        return False  # true of every pod from 0.2.0, so it must not take a simulation
    rules = _read_pod_rules()
    routing = {family: read_routing(family) for family in rules}
    families = _families_to_compare(session, spec, rules, routing)

    # 0.2.0 wrote no rules against the port clash, and some kernels can't load them.
    has_clash_rules = any(rule.id.is_clash for rule_set in rules.values() for rule in rule_set.rules())
    facts = replace(session.facts, has_clash_modules=has_clash_rules)
    # They double the time of a comparison, so they are left out of it if they are as meshnet wrote them.
    # The raw text is searched, so that no comment, however it is quoted, hides a changed rule.
    skips_clash_rules = has_clash_rules and not any(CLASH_RULE in line for line in session.preview(spec).differences)
    if skips_clash_rules:
        rules = {family: _without_clash_rules(rule_set, spec) for family, rule_set in rules.items()}

    unknown_reason = ""
    for reference, compares_validation in _accepted_rules(spec, facts, rules, is_starting):
        if skips_clash_rules:
            compared_rules = tuple(_without_clash_rules(rule_set, spec) for rule_set in reference.rules)
            reference = replace(reference, rules=compared_rules)
        verdict = _worst_verdict(
            _compare_family(reference, rules[family], routing[family], compares_validation) for family in families
        )
        if verdict.result == "same":
            return False
        if verdict.result == "unknown":
            unknown_reason = verdict.reason
    if unknown_reason:
        raise UnknownStateError(printable(unknown_reason, MAX_DISPLAY_LENGTH))
    require_no_other_interception()
    return True


def _read_pod_rules() -> dict[Family, RuleSet]:
    try:
        return read_rules()
    except RulesError as error:
        unparsable = UnknownStateError("the rules cannot be parsed, or the order of their chains is ambiguous")
        unparsable.detail = error.message  # may quote a tool's output, which is only for the log
        raise unparsable from error


def _families_to_compare(
    session: Session, spec: Spec, rules: dict[Family, RuleSet], routing: dict[Family, RoutingState]
) -> tuple[Family, ...]:
    _, spec_families = session.resolve(spec)
    families = tuple(family for family in spec_families if _is_in_use(family, session.facts, routing[family]))
    if spec.families == "auto" and 4 in families and not _was_set_up_for_ipv6(rules, routing):
        return (4,)  # without ISTIO_DUAL_STACK, istio-cni leaves a dual-stack pod's IPv6 alone
    return families or spec_families


def _accepted_rules(
    spec: Spec, facts: Facts, rules: dict[Family, RuleSet], is_starting: bool
) -> Iterator[tuple[LoadedRules, bool]]:
    """Yield each rule set that the pod may have, and whether its rule for the validation container must match too."""
    for reference in _references(spec, facts):
        yield reference, is_starting
    rule_ids = (rule.id for rule_set in rules.values() for rule in rule_set.rules())
    if is_starting and not any(rule_id.is_within(VALIDATION_RULE) for rule_id in rule_ids):
        return
    for reference in _references_of_0_5_0(spec, facts):
        yield reference, False


def _worst_verdict(verdicts: Iterable[InterceptionComparison]) -> InterceptionComparison:
    """Return the first verdict that is "different", or else the first that is "unknown"."""
    worst = InterceptionComparison("same")
    for verdict in verdicts:
        if verdict.result == "different":
            return verdict
        if worst.result == "same":
            worst = verdict
    return worst


def _is_in_use(family: Family, facts: Facts, routing: RoutingState) -> bool:
    """Return whether a family needs rules. istio-cni writes none for ::1 and link-local addresses alone."""
    if family == 4:
        return facts.global_ipv4 or not facts.global_ipv6
    return facts.global_ipv6 or any(route.protocol == ROUTE_PROTOCOL for route in routing.routes)


def _was_set_up_for_ipv6(rules: dict[Family, RuleSet], routing: dict[Family, RoutingState]) -> bool:
    """Return whether lo has ::6, which Istio adds for IPv6, or the rules are meshnet's, which cover both families."""
    if 6 in routing and "::6/128" in routing[6].loopback:
        return True
    chains = (chain for rule_set in rules.values() for table in rule_set.tables for chain in table.chains)
    return any(rule.comment.startswith(COMMENT_PREFIX) for chain in chains for rule in chain.rules)


def _references(spec: Spec, facts: Facts) -> Iterator[LoadedRules]:
    """Yield the spec's rules, and then those of the other profile if it supports the same settings."""
    yield rules_from_spec(spec, facts=facts)
    if spec.profile == "istio":
        other = with_meshnet_profile(replace(spec, marks=replace(spec.marks, mask=MARK_MASK)))
    else:
        other = replace(spec, profile="istio", marks=replace(spec.marks, mask=FULL_MASK))
    if not _lacks_resolvers(spec, facts) and not any(find_conflicts(other)):
        yield rules_from_spec(other, facts=facts)


def _references_of_0_5_0(spec: Spec, facts: Facts) -> Iterator[LoadedRules]:
    """Yield the rules without the exceptions for Istio's proxy, which 0.5.0 didn't make, if they differ."""
    if spec.profile == "istio" or not spec.inbound.has_istio_proxy or _lacks_resolvers(spec, facts):
        return
    exceptions = (
        spec.outbound.exclude_cidrs,
        spec.outbound.exclude_ports and spec.inbound.mode == "tproxy",
        spec.interfaces.all_guests,
        spec.dns.capture != "off",
        has_own_pod_only_traffic(spec),
    )
    if any(exceptions):
        yield rules_from_spec(replace(spec, inbound=replace(spec.inbound, validation_port=None)), facts=facts)


def _lacks_resolvers(spec: Spec, facts: Facts) -> bool:
    """Return whether DNS capture has no name servers, which only the istio profile accepts."""
    return spec.dns.capture == "resolvers" and not (spec.dns.resolvers or facts.resolvers)


def _compare_family(
    reference: LoadedRules, rules: RuleSet, routing: RoutingState, is_starting: bool
) -> InterceptionComparison:
    """Compare what the pod's rules and the reference do with the first packet of each connection."""
    if problem := _find_missing_routing(reference, rules.family, routing):
        return InterceptionComparison("different", problem)
    # The policy rules for localhost have just been checked, and can't be simulated.
    routing = replace(routing, rules=tuple(filterfalse(_is_for_localhost_replies, routing.rules)))
    network = simulated_network(reference, Packet(), PodSettings())
    network = replace(network, policy_rules=tuple(filterfalse(_is_for_localhost_replies, network.policy_rules)))
    expected = reference.ruleset(rules.family)
    if not is_starting:
        expected = _without(expected, VALIDATION_RULE)
        rules = _without(rules, VALIDATION_RULE)
    later_additions: list[tuple[str, ...]] = [CAPTURE_ZONES, SEAL_ENTRIES]
    if rules.family == 6:
        later_additions.append(PASSTHROUGH_GUARDS)
    for added in later_additions:
        if not any(rule.id.is_within(*added) for rule in rules.rules()):
            expected = _without(expected, *added)
    return compare_interception(Side(expected, network), Side(rules, with_pod_routing(network, routing)))


def _find_missing_routing(reference: LoadedRules, family: Family, routing: RoutingState) -> str | None:
    """Describe a missing address or policy rule that the proxy's connections need.

    The comparison would miss both, because it lets a socket use any address, and sees no replies.
    """
    assert reference.program is not None
    for entry in reference.program.loopback_addresses:
        if entry.address.family == family and str(entry.address) not in routing.loopback:
            return f"{entry.address} is not on lo"
    localhost_tables = {rule.table for rule in routing.rules if _is_for_localhost_replies(rule)}
    for rule in filter(_is_for_localhost_replies, reference.program.policy_rules):
        # Older versions set route_localnet instead of adding the rule.
        if rule.family == family and rule.table not in localhost_tables and not localnet.is_enabled():
            return "replies from 127.0.0.1 have no route"
    return None


def _is_for_localhost_replies(rule: PolicyRule) -> bool:
    expected = PolicyRule(4, None, rule.table, rule.priority, rule.protocol, source=LOOPBACK[4], incoming="lo")
    return replace(rule, message=b"", source_ports=None, ports=None) == expected


def _without(rule_set: RuleSet, *groups: str) -> RuleSet:
    def strip(chain: Chain) -> Chain:
        return replace(chain, rules=tuple(rule for rule in chain.rules if not rule.id.is_within(*groups)))

    tables = (replace(table, chains=tuple(map(strip, table.chains))) for table in rule_set.tables)
    return replace(rule_set, tables=tuple(tables))


def _without_clash_rules(rule_set: RuleSet, spec: Spec) -> RuleSet:
    """Remove the rules against the port clash from meshnet's own chains. A diff doesn't check the other chains."""

    def strip(table: Table, chain: Chain) -> Chain:
        is_own = chain.name.startswith(CHAIN_PREFIX) or table.name == f"inet {spec.nftables.table}"
        return replace(chain, rules=tuple(rule for rule in chain.rules if not (is_own and rule.id.is_clash)))

    tables = (replace(table, chains=tuple(strip(table, chain) for chain in table.chains)) for table in rule_set.tables)
    return replace(rule_set, tables=tuple(tables))
