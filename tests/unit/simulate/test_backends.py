"""The nftables and iptables renderings of a spec treat every packet the same.

The exception is packets without a socket owner, which ``compare`` doesn't generate. See docs/reference/apply.md and
``test_packets_without_an_owner``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.core.compiler.pipeline import compile_spec
from meshnet.core.model.errors import SpecError
from meshnet.core.model.value import replace
from meshnet.core.render import nftables
from meshnet.core.rules.extensions.owner import Owner
from meshnet.core.rules.packet import Packet
from meshnet.simulate.search.same_packets import Side, compare
from meshnet.simulate.world import SimulatedKernel, compile_matches
from tests.built_specs import find_problems
from tests.combinations import sample
from tests.netns.init.istio_iptables_cases import cases as istio_cases
from tests.netns.init.istio_iptables_cases import spec_and_facts
from tests.nft_tables import table_rule_sets
from tests.strategies import SLOW, specs
from tests.unit.simulate.compiled import (
    CASES_DIRECTORY,
    RESOLVERS,
    host_for,
    load_case,
    render_iptables,
    render_nftables,
)
from tests.unit.simulate.mutations import host, rule_indexes, without_rule

if TYPE_CHECKING:
    from collections.abc import Iterator

    from meshnet.core.model.cidr import Family
    from meshnet.core.model.spec import Profile, Spec
    from meshnet.core.rules.program import Program
    from meshnet.core.rules.ruleset import RuleSet
    from meshnet.simulate.search.same_packets import ComparisonResult

PROFILES: tuple[Profile, ...] = ("meshnet", "istio")


def compare_backends(program: Program, family: Family) -> ComparisonResult:
    pod_host = host_for(program)
    return compare(Side(render_iptables(program, family), pod_host), Side(render_nftables(program, family), pod_host))


def describe_difference(result: ComparisonResult) -> str:
    """Describe the difference and the packet's path on each side, or return "" if there is no difference."""
    difference = result.difference
    if difference is None:
        return ""
    paths = [
        [f"{hop.table} {hop.chain}:{hop.number} {hop.verdict}" for hop in trace.hops]
        for trace in (difference.left, difference.right)
    ]
    return f"{difference.summary}: {difference.flow} {difference.flow.state} {difference.conditions} {paths}"


@pytest.mark.slow
@pytest.mark.parametrize("family", [4, 6])
@pytest.mark.parametrize("profile", PROFILES)
@pytest.mark.parametrize("name", sample(sorted(path.name for path in CASES_DIRECTORY.iterdir()), every=4))
def test_backends_agree_for_each_case(name: str, profile: Profile, family: Family) -> None:
    program = compile_spec(replace(load_case(name), profile=profile), RESOLVERS)
    assert family in program.families
    assert describe_difference(compare_backends(program, family)) == ""


@pytest.mark.conformance
@pytest.mark.parametrize("profile", PROFILES)
@pytest.mark.parametrize("case", sample(istio_cases(), every=6, name=lambda case: case["name"]))
def test_backends_agree_for_each_istio_config(case: dict[str, object], profile: Profile) -> None:
    spec, facts = spec_and_facts(case["config"])  # type: ignore[arg-type]
    try:
        program = compile_spec(replace(spec, profile=profile), facts)
    except SpecError:
        assert profile == "meshnet" and spec.dns.capture != "off" and not facts.resolvers, "unexpected SpecError"
        return
    families = program.families if case["name"] != "tproxy" else program.families[1:]
    assert [describe_difference(compare_backends(program, family)) for family in families] == [""] * len(families)


MAX_RULES = 60


@pytest.mark.slow
@SLOW
@given(specs(), st.sampled_from((4, 6)), st.sampled_from(PROFILES))
def test_backends_agree_for_any_spec(spec: Spec, family: Family, profile: Profile) -> None:
    with_profile = replace(spec, profile=profile)
    if find_problems(with_profile):
        return
    try:
        program = compile_spec(with_profile, RESOLVERS)
    except SpecError:
        return
    if family in program.families and sum(1 for _ in program.rules()) <= MAX_RULES:
        assert describe_difference(compare_backends(program, family)) == ""


@pytest.mark.slow
@pytest.mark.parametrize(("name", "minimum"), [("redirect-inbound-ports", 8), ("redirect-own-pod-direct", 8)])
def test_a_missing_rule_is_detected(name: str, minimum: int) -> None:
    """Guards against a comparison that always reports equality."""
    program = compile_spec(load_case(name), RESOLVERS)
    pod_host = host_for(program)
    nft_rules, iptables_rules = render_nftables(program, 4), render_iptables(program, 4)
    differences = [
        describe_difference(compare(Side(iptables_rules, pod_host), Side(without_rule(nft_rules, *position), pod_host)))
        for position in rule_indexes(nft_rules)
    ]
    assert sum(bool(text) for text in differences) >= minimum, differences


@pytest.mark.slow
def test_packets_are_dropped_without_a_tproxy_listener() -> None:
    """iptables' TPROXY drops the packet itself. nftables' tproxy continues, so it needs an extra drop rule."""
    program = compile_spec(load_case("tproxy-inbound-ports"), RESOLVERS)
    pod_host = host_for(program)
    nft_rules = render_nftables(program, 4)
    (position,) = (
        indexes for indexes in rule_indexes(nft_rules) if _rule(nft_rules, indexes).id == "mangle.in.tproxy.capture"
    )
    next_position = (*position[:2], position[2] + 1)
    assert _rule(nft_rules, next_position).comment.endswith(".no-listener")
    result = compare(
        Side(render_iptables(program, 4), pod_host), Side(without_rule(nft_rules, *next_position), pod_host)
    ).difference
    assert result is not None and result.conditions == ("no listener on the TPROXY port",)
    assert (result.left.disposition, result.right.disposition) == ("dropped", "direct")


def _rule(rule_set: RuleSet, indexes: tuple[int, ...]):
    return rule_set.tables[indexes[0]].chains[indexes[1]].rules[indexes[2]]


@pytest.mark.slow
def test_packets_without_an_owner() -> None:
    """Such packets match ``! --uid-owner`` in iptables, but not ``skuid !=`` in nftables.

    This affects only the istio profile's rules that combine an owner with an interface.
    """
    all_differing = []
    for path in sorted(CASES_DIRECTORY.iterdir()):
        for profile in PROFILES:
            program = compile_spec(replace(load_case(path.name), profile=profile), RESOLVERS)
            rules = {rule.id: rule for rule in (*program.rules(), *(entry.rule for entry in program.entries))}
            differing = set(_ownerless_differences(program))
            for rule_id in differing:
                owners = [match for match in rules[rule_id].matches if isinstance(match, Owner)]
                assert profile == "istio" and len(rules[rule_id].matches) > 1, rule_id
                assert owners and all(match.negated for match in owners), rule_id
            all_differing += differing
    assert all_differing


def _ownerless_differences(program: Program) -> Iterator[str]:
    """Yield the ids of rules whose owner match accepts an ownerless packet on only one backend."""
    by_family = {side.family: side for side in table_rule_sets(nftables.render(program, "pod"))}
    ownerless = Packet(4, 6, 0, 0, 0, 0)
    per_backend: list[dict[str, bool]] = []
    for rules in (render_iptables(program, 4), by_family[4]):
        matches_by_id: dict[str, bool] = {}
        for table in rules.tables:
            for chain in table.chains:
                for rule in chain.rules:
                    owners = [match for match in rule.matches if isinstance(match, Owner)]
                    name = nftables.base_rule_id(rule.comment.removeprefix("meshnet:"))
                    if owners or name in matches_by_id or rule.comment.endswith(nftables.NO_OWNER_SUFFIX):
                        test = compile_matches(owners, SimulatedKernel(host(), 4, None, None, None))  # type: ignore[arg-type]
                        matches_by_id[name] = matches_by_id.get(name, False) or test is None or bool(test(ownerless))
        per_backend.append(matches_by_id)
    yield from (
        name for name in per_backend[0] if per_backend[0][name] != per_backend[1].get(name, per_backend[0][name])
    )
