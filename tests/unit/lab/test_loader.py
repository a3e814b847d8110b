from __future__ import annotations

import pytest

from meshnet.lab.loader import bundled_scenarios, parse_scenario
from meshnet.lab.scenario import Step, Variant
from meshnet.lab.topology import ADDRESSES
from meshnet.model.errors import InvalidValue, SpecError
from meshnet.spec.check import find_conflicts

STEPS = "steps: [{name: client, expect: client, through: inbound}]\n"


def test_every_shipped_scenario_is_read_and_says_what_it_is_about() -> None:
    found = bundled_scenarios()
    assert len(found) >= 25
    assert len({item.name for item in found}) == len(found)
    for item in found:
        assert item.about and item.symptom and item.fix
        assert all(row.expected for row in item.rows), item.name
        assert not any(find_conflicts(variant.spec) for variant in item.variants if variant.spec is not None)
        assert len({row.name for row in item.rows}) == len(item.rows)


def test_whatever_is_compiled_here_runs_on_every_backend() -> None:
    everywhere = Variant().backends
    assert len(everywhere) == 3
    for item in bundled_scenarios():
        for variant in item.variants:
            assert not variant.spec or set(variant.backends) == set(everywhere), (item.name, variant.name)


def test_a_variant_takes_over_what_is_said_for_all_and_changes_outcomes() -> None:
    text = STEPS + (
        "families: [ipv4]\nbackends: [iptables-nft]\nvariants:\n"
        "  - {name: a, spec: {inbound: {mode: redirect}}, outcomes: [{name: client, expect: reset, through: direct}]}\n"
        "  - {name: two, spec: {inbound: {mode: tproxy}}, sidecar: {kind: embedded, uid: 7}}\n"
    )
    one, two = parse_scenario(text, "x").rows
    assert (one.name, one.expected) == ("a nft ipv4", {"client": "reset, direct"})
    assert two.expected == {"client": f"{ADDRESSES['client'][4]}, inbound"}
    assert (two.variant.sidecar.kind, two.variant.sidecar.uid, one.variant.sidecar.kind) == ("embedded", 7, "envoy")


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("colour: red\n", "colour: unknown key"),
        ("sidecar: {kind: haproxy}\n", "sidecar.kind: unknown word (haproxy)"),
        ("spec: {inbound: {mode: sideways}}\n", "spec.inbound.mode: unknown word (sideways)"),
        ("topology: {thirdPod: true}\n", "a third pod without a node"),
        ("sysctls: [a=high]\n", "not a sysctl"),
        ("variants: [{name: a, outcomes: [{name: nobody, expect: reset}]}]\n", "no steps have these names (nobody)"),
    ],
)
def test_what_is_wrong_is_said(text: str, said: str) -> None:
    with pytest.raises(SpecError) as caught:
        parse_scenario(STEPS + text, "x")
    assert said in caught.value.problems[0]


def test_two_steps_of_one_name_are_refused() -> None:
    with pytest.raises(InvalidValue):
        Variant(steps=(Step("a"), Step("a", "reuse")))
