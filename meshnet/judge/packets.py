"""Step 3: search for a packet that a pod treats differently from its spec.

Each function returns empty text if there is none, and raises UnknownStateError if that can't be decided.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Sequence
from itertools import filterfalse

from meshnet.core.compiler.earlier import PASSTHROUGH_GUARDS
from meshnet.core.compiler.pipeline import resolve_families
from meshnet.core.kernel import localnet
from meshnet.core.kernel.netlink.rtnetlink import RoutingState
from meshnet.core.model.cidr import LOOPBACK, Family
from meshnet.core.model.facts import Facts
from meshnet.core.model.names import CHAIN_PREFIX, CLASH_RULE, ROUTE_PROTOCOL
from meshnet.core.model.observed.network import NetworkConfig
from meshnet.core.model.plan import RoutingEntry
from meshnet.core.model.routing import PolicyRule, Route
from meshnet.core.model.spec import Spec
from meshnet.core.model.text import MAX_DISPLAY_LENGTH, printable
from meshnet.core.model.value import replace
from meshnet.core.reconciler.unreadable import UnknownStateError
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.ruleset import Rule, RuleSet
from meshnet.diagnosis.packet import Packet
from meshnet.diagnosis.pod import PodSettings, simulated_network
from meshnet.diagnosis.subject import LoadedRules, rules_from_spec
from meshnet.judge.connections import Mismatch, compare_connections
from meshnet.judge.pod_rules import Pod, keep_rules
from meshnet.judge.references import (
    VALIDATION_RULE,
    Reference,
    in_both_profiles,
    recorded_references,
    unrecorded_references,
)
from meshnet.simulate.search.same_interception import InterceptionComparison, compare_interception
from meshnet.simulate.search.same_packets import Side


def find_diversion(pod: Pod, spec: Spec) -> Mismatch:
    """Describe a connection that other programs' rules take to the proxy, or away from it, and name the rule."""
    for family in _families_with_traffic(pod):
        own = pod.own_rules[family]
        has_other_routing = any(entry.family == family for entry in pod.other_routing)
        if pod.all_rules[family] == own and not has_other_routing:
            continue
        mismatch = compare_connections(pod, spec, own, pod.own_routing, is_own_part=True)
        if mismatch.packet:
            return mismatch
    return Mismatch()


def find_misdirected_connection(pod: Pod, spec: Spec, facts: Facts) -> str:
    """Describe a connection that meshnet's own rules don't intercept as the spec says. Other details may differ."""
    own_part = dataclasses.replace(pod, all_rules=pod.own_rules, other_routing=())
    return _compare_with_spec(own_part, spec, facts, tries_own_pod=True).packet


def compare_other_mesh(pod: Pod, spec: Spec, facts: Facts, is_starting: bool) -> Mismatch:
    """Compare rules without ids, such as Istio's own, with those of the spec in either profile.

    Each version of Istio treats a pod's calls to itself in its own way. Only a validation container depends on them.
    """
    mismatches = []
    for variant in in_both_profiles(spec, facts):
        mismatch = _compare_with_spec(pod, variant, facts, tries_own_pod=is_starting)
        if not mismatch.packet:
            return mismatch
        mismatches.append(mismatch)
    return mismatches[0]


def _compare_with_spec(pod: Pod, spec: Spec, facts: Facts, *, tries_own_pod: bool) -> Mismatch:
    reference = rules_from_spec(spec, facts=facts)
    assert reference.program is not None
    routing: list[RoutingEntry] = [*reference.program.policy_rules, *reference.program.local_routes]
    pod = dataclasses.replace(pod, sets=tuple(dict.fromkeys((*pod.sets, *reference.sets))))
    for family in _families_to_compare(spec, facts, pod):
        if problem := _find_missing_routing(reference, family, pod.routing[family]):
            return Mismatch(problem)
        mismatch = compare_connections(pod, spec, reference.ruleset(family), routing, tries_own_pod=tries_own_pod)
        if mismatch.packet:
            return mismatch
    return Mismatch()


def find_mismatch(
    pod: Pod, spec: Spec, facts: Facts, differences: Sequence[str], *, has_record: bool, is_starting: bool
) -> str:
    """Describe any packet that meshnet's own rules treat unlike the spec's, in both profiles and in every release.

    ``differences`` is the diff from the spec's rules.
    """
    rules = pod.own_rules
    if has_record:
        references = recorded_references(spec, facts, is_starting)
    else:
        rule_ids = {rule.id for rule_set in rules.values() for rule in rule_set.rules()}
        references = unrecorded_references(spec, facts, is_starting, rule_ids)
    families = _families_to_compare(spec, facts, pod)
    # The rules against the port clash double the time of a comparison, so they are left out if they are unchanged.
    # The raw text is searched, so that no comment, however it is quoted, hides a changed rule.
    has_clash_rules = any(rule.id.is_clash for rule_set in rules.values() for rule in rule_set.rules())
    skips_clash_rules = has_clash_rules and not any(CLASH_RULE in line for line in differences)
    if skips_clash_rules:
        rules = {family: _without_clash_rules(rule_set) for family, rule_set in rules.items()}

    verdicts = []
    for reference in references:
        expected = {family: reference.loaded.ruleset(family) for family in families}
        if skips_clash_rules:
            expected = {family: _without_clash_rules(rule_set) for family, rule_set in expected.items()}
        verdict = _worst_verdict(
            _compare_family(reference, expected[family], rules[family], pod) for family in families
        )
        if verdict.result == "same":
            return ""
        verdicts.append(verdict)
    for verdict in verdicts:
        if verdict.result == "unknown":
            raise UnknownStateError(printable(verdict.reason, MAX_DISPLAY_LENGTH))
    return printable(verdicts[0].reason, MAX_DISPLAY_LENGTH)


def _families_with_traffic(pod: Pod) -> list[Family]:
    """Return the families in which the pod has an address. One that has none yet may get either."""
    families = {address.family for address in pod.addresses if address.is_reachable}
    return sorted(families or pod.own_rules)


def _families_of(rules: dict[Family, RuleSet]) -> list[Family]:
    return [family for family, rule_set in rules.items() if rule_set.tables]


def _families_to_compare(spec: Spec, facts: Facts, pod: Pod) -> tuple[Family, ...]:
    """Return the families that the pod uses, and that either the spec or meshnet's rules intercept."""
    spec_families = resolve_families(spec, facts)
    families = tuple(family for family in spec_families if _is_in_use(family, facts, pod.routing[family]))
    if spec.families == "auto" and 4 in families and not _was_set_up_for_ipv6(pod):
        return (4,)  # without ISTIO_DUAL_STACK, istio-cni leaves a dual-stack pod's IPv6 alone
    intercepted = set(_families_of(pod.own_rules)).intersection(_families_with_traffic(pod))
    return tuple(sorted({*(families or spec_families), *intercepted}))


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


def _was_set_up_for_ipv6(pod: Pod) -> bool:
    """Return whether lo has ::6, which Istio adds for IPv6, or the rules are meshnet's, which cover both families."""
    return "::6/128" in pod.routing[6].loopback or bool(_families_of(pod.own_rules))


def _compare_family(reference: Reference, expected: RuleSet, rules: RuleSet, pod: Pod) -> InterceptionComparison:
    """Compare what the pod's rules and the ``expected`` rules of the reference do with each kind of packet."""
    if problem := _find_missing_routing(reference.loaded, rules.family, pod.routing[rules.family]):
        return InterceptionComparison("different", problem)
    # The policy rules for localhost have just been checked, and can't be simulated.
    network = simulated_network(reference.loaded, Packet(), PodSettings())
    network = replace(network, policy_rules=tuple(filterfalse(_is_for_localhost_replies, network.policy_rules)))
    if not reference.compares_validation:
        expected = _without(expected, _is_for_validation)
        rules = _without(rules, _is_for_validation)
    optional_groups = reference.optional_groups
    if optional_groups and rules.family == 6:
        optional_groups += (PASSTHROUGH_GUARDS,)
    absent: list[str] = []
    for group in optional_groups:
        if not any(rule.id.is_within(*group) for rule in rules.rules()):
            absent += group
    expected = _without(expected, lambda rule: rule.id.is_within(*absent))
    verdict = compare_interception(Side(expected, network), Side(rules, _with_own_routing(network, pod)))
    if verdict.result != "different":
        return verdict
    return verdict._replace(reason=f"the pod treats this packet differently from the spec: {verdict.reason}")


def _with_own_routing(network: NetworkConfig, pod: Pod) -> NetworkConfig:
    """Return a simulated network with meshnet's ipsets and policy routing as the pod has them."""
    routes = [entry for entry in pod.own_routing if isinstance(entry, Route) and entry.kind == "local"]
    tables = {route.table for route in routes}
    rules = [entry for entry in pod.own_routing if isinstance(entry, PolicyRule) and entry.table in tables]
    return replace(
        network,
        routes=(*(route for route in network.routes if route.kind != "local"), *routes),
        policy_rules=tuple(filterfalse(_is_for_localhost_replies, rules)),
        sets=tuple(ipset for ipset in pod.sets if ipset.name.startswith(CHAIN_PREFIX)),
    )


def _is_for_validation(rule: Rule) -> bool:
    """Return whether a rule redirects a test connection. The id alone could be on a rule that exempts traffic."""
    return rule.id.is_within(VALIDATION_RULE) and isinstance(rule.target, Translate) and rule.target.kind == "REDIRECT"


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


def _without(rule_set: RuleSet, is_unwanted: Callable[[Rule], bool]) -> RuleSet:
    return keep_rules(rule_set, lambda rule: not is_unwanted(rule))


def _without_clash_rules(rule_set: RuleSet) -> RuleSet:
    return _without(rule_set, lambda rule: rule.id.is_clash)
