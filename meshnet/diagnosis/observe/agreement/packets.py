"""Search for a packet that a pod treats differently from every rule set that counts as its spec's."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import filterfalse

from meshnet.core.compiler.earlier import PASSTHROUGH_GUARDS
from meshnet.core.compiler.pipeline import resolve_families
from meshnet.core.kernel import localnet
from meshnet.core.kernel.netlink.rtnetlink import RoutingState, read_routing
from meshnet.core.model.cidr import LOOPBACK, Family
from meshnet.core.model.errors import RulesError
from meshnet.core.model.facts import Facts
from meshnet.core.model.names import CHAIN_PREFIX, CLASH_RULE, COMMENT_PREFIX, ROUTE_PROTOCOL
from meshnet.core.model.routing import PolicyRule
from meshnet.core.model.spec import Spec
from meshnet.core.model.text import MAX_DISPLAY_LENGTH, printable
from meshnet.core.model.value import replace
from meshnet.core.reconciler.unreadable import UnknownStateError
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.ruleset import Chain, Rule, RuleSet, Table
from meshnet.diagnosis.observe.agreement.pod_rules import read_rules, require_no_other_interception, with_pod_routing
from meshnet.diagnosis.observe.agreement.references import VALIDATION_RULE, Reference
from meshnet.diagnosis.packet import Packet
from meshnet.diagnosis.pod import PodSettings, simulated_network
from meshnet.diagnosis.subject import LoadedRules
from meshnet.simulate.search.same_interception import InterceptionComparison, compare_interception
from meshnet.simulate.search.same_packets import Side


def find_mismatch(
    rules: dict[Family, RuleSet], spec: Spec, facts: Facts, references: Iterable[Reference], differences: Sequence[str]
) -> str:
    """Describe a packet that the pod's ``rules`` treat unlike the first reference, or return "" if any reference fits.

    ``differences`` is the diff from the spec's rules. Raises UnknownStateError if the answer can't be decided.
    """
    routing = {family: read_routing(family) for family in rules}
    families = _families_to_compare(spec, facts, rules, routing)
    # The rules against the port clash double the time of a comparison, so they are left out if they are unchanged.
    # The raw text is searched, so that no comment, however it is quoted, hides a changed rule.
    has_clash_rules = any(rule.id.is_clash for rule_set in rules.values() for rule in rule_set.rules())
    skips_clash_rules = has_clash_rules and not any(CLASH_RULE in line for line in differences)
    if skips_clash_rules:
        rules = {family: _without_clash_rules(rule_set, spec) for family, rule_set in rules.items()}

    verdicts = []
    for reference in references:
        expected = {family: reference.loaded.ruleset(family) for family in families}
        if skips_clash_rules:
            expected = {family: _without_clash_rules(rule_set, spec) for family, rule_set in expected.items()}
        verdict = _worst_verdict(
            _compare_family(reference, expected[family], rules[family], routing[family]) for family in families
        )
        if verdict.result == "same":
            return ""
        verdicts.append(verdict)
    for verdict in verdicts:
        if verdict.result == "unknown":
            raise UnknownStateError(printable(verdict.reason, MAX_DISPLAY_LENGTH))
    require_no_other_interception()
    return printable(verdicts[0].reason, MAX_DISPLAY_LENGTH)


def read_pod_rules() -> dict[Family, RuleSet]:
    """Return the rules that decide what is intercepted. Raises UnknownStateError."""
    try:
        return read_rules()
    except RulesError as error:
        unparsable = UnknownStateError("the rules cannot be parsed, or the order of their chains is ambiguous")
        unparsable.detail = error.message  # may quote a tool's output, which is only for the log
        raise unparsable from error


def _families_to_compare(
    spec: Spec, facts: Facts, rules: dict[Family, RuleSet], routing: dict[Family, RoutingState]
) -> tuple[Family, ...]:
    spec_families = resolve_families(spec, facts)
    families = tuple(family for family in spec_families if _is_in_use(family, facts, routing[family]))
    if spec.families == "auto" and 4 in families and not _was_set_up_for_ipv6(rules, routing):
        return (4,)  # without ISTIO_DUAL_STACK, istio-cni leaves a dual-stack pod's IPv6 alone
    return families or spec_families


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


def _compare_family(
    reference: Reference, expected: RuleSet, rules: RuleSet, routing: RoutingState
) -> InterceptionComparison:
    """Compare what the pod's rules and the ``expected`` rules of the reference do with each kind of packet."""
    if problem := _find_missing_routing(reference.loaded, rules.family, routing):
        return InterceptionComparison("different", problem)
    # The policy rules for localhost have just been checked, and can't be simulated.
    routing = replace(routing, rules=tuple(filterfalse(_is_for_localhost_replies, routing.rules)))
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
    verdict = compare_interception(Side(expected, network), Side(rules, with_pod_routing(network, routing)))
    if verdict.result != "different":
        return verdict
    return verdict._replace(reason=f"the pod treats this packet differently from the spec: {verdict.reason}")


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
    def strip(chain: Chain) -> Chain:
        return replace(chain, rules=tuple(filterfalse(is_unwanted, chain.rules)))

    tables = (replace(table, chains=tuple(map(strip, table.chains))) for table in rule_set.tables)
    return replace(rule_set, tables=tuple(tables))


def _without_clash_rules(rule_set: RuleSet, spec: Spec) -> RuleSet:
    """Remove the rules against the port clash from meshnet's own chains. A diff doesn't check the other chains."""

    def strip(table: Table, chain: Chain) -> Chain:
        is_own = chain.name.startswith(CHAIN_PREFIX) or table.name == f"inet {spec.nftables.table}"
        return replace(chain, rules=tuple(rule for rule in chain.rules if not (is_own and rule.id.is_clash)))

    tables = (replace(table, chains=tuple(strip(table, chain) for chain in table.chains)) for table in rule_set.tables)
    return replace(rule_set, tables=tuple(tables))
