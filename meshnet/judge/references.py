"""List the rule sets that count as a spec's: its own, the other profile's, and those of earlier releases."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass

from meshnet.core.compiler import earlier
from meshnet.core.model.cidr import ADDRESS_BITS, Cidr, Family
from meshnet.core.model.facts import Facts
from meshnet.core.model.marks import FULL_MASK
from meshnet.core.model.names import MARK_MASK
from meshnet.core.model.ranges import merge_ranges, subtract_ranges
from meshnet.core.model.rule_id import RuleId
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace
from meshnet.core.reconciler.read_record import MAX_NODE_ADDRESSES
from meshnet.core.rules.extensions.addresses import Address
from meshnet.core.rules.ruleset import RuleSet
from meshnet.core.spec.check import find_conflicts
from meshnet.core.spec.dialects.istio import with_meshnet_profile
from meshnet.diagnosis.subject import LoadedRules, rules_from_spec

VALIDATION_RULE = "nat.out.validation"


@dataclass(frozen=True, slots=True)
class Reference:
    """Rules that a pod may have. Each of the ``optional_groups`` of rule ids may be absent, but only as a whole."""

    loaded: LoadedRules
    compares_validation: bool
    optional_groups: tuple[tuple[str, ...], ...] = ()


def recorded_references(spec: Spec, facts: Facts, is_starting: bool) -> Iterator[Reference]:
    """Yield the rules that a pod with a record may have."""
    for variant in in_both_profiles(spec, facts):
        yield Reference(rules_from_spec(variant, facts=facts), is_starting)


def unrecorded_references(
    spec: Spec, facts: Facts, is_starting: bool, rule_ids: Collection[RuleId]
) -> Iterator[Reference]:
    """Yield the rules that a pod without a record may have, given the ids of those that it has."""
    for variant in in_both_profiles(spec, facts):
        yield from _closest(variant, facts, rule_ids, is_starting)
    if is_starting and not any(rule_id.is_within(VALIDATION_RULE) for rule_id in rule_ids):
        return
    older = earlier.as_0_5_read_it(spec)
    if older != spec and not _lacks_resolvers(spec, facts):
        yield from _closest(older, facts, rule_ids, compares_validation=False)


def node_of_rules(spec: Spec, rules: Mapping[Family, RuleSet]) -> tuple[Cidr, ...]:
    """Return what ``node`` stood for in a pod without a record, or (). It may mean other addresses now."""
    node: list[Cidr] = []
    for family, rule_set in rules.items():
        exclusions = (rule for rule in rule_set.rules() if rule.id.is_named("in.exclude.sources"))
        matches = (match for rule in exclusions for match in rule.matches if isinstance(match, Address))
        excluded = merge_ranges(bounds for match in matches for bounds in match.ranges)
        listed = merge_ranges(
            (cidr.network, cidr.last) for cidr in spec.inbound.excluded_cidrs if cidr.family == family
        )
        for first, last in subtract_ranges(excluded, listed):
            if len(node) + last - first >= MAX_NODE_ADDRESSES:
                return ()
            node += [Cidr(family, address, ADDRESS_BITS[family]) for address in range(first, last + 1)]
    return tuple(node)


def _closest(spec: Spec, facts: Facts, rule_ids: Collection[RuleId], compares_validation: bool) -> Iterator[Reference]:
    for compiler in earlier.closest_compilers((spec,), facts, rule_ids):
        loaded = rules_from_spec(spec, facts=facts, program=compiler((spec,), facts))
        yield Reference(loaded, compares_validation, earlier.OPTIONAL_GROUPS)


def in_both_profiles(spec: Spec, facts: Facts) -> Iterator[Spec]:
    """Yield the spec, and then the same in the other profile if that supports its settings."""
    yield spec
    if spec.profile == "istio":
        other = with_meshnet_profile(replace(spec, marks=replace(spec.marks, mask=MARK_MASK)))
    else:
        other = replace(spec, profile="istio", marks=replace(spec.marks, mask=FULL_MASK))
    if not _lacks_resolvers(spec, facts) and not any(find_conflicts(other)):
        yield other


def _lacks_resolvers(spec: Spec, facts: Facts) -> bool:
    """Return whether DNS capture has no name servers, which only the istio profile accepts."""
    return spec.dns.capture == "resolvers" and not (spec.dns.resolvers or facts.resolvers)
