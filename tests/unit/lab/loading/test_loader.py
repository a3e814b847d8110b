from __future__ import annotations

import pytest

from meshnet.core.model.errors import InvalidValue, SpecError
from meshnet.core.model.spec import Spec
from meshnet.core.spec.check import find_conflicts
from meshnet.core.spec.load import load_data
from meshnet.lab.loading.loader import bundled_scenarios, parse_scenario
from meshnet.lab.scenario import Step, Variant
from meshnet.lab.testbed.topology import ADDRESSES

STEPS = "steps: [{name: client, expect: client, through: inbound}]\n"


def test_bundled_scenarios_are_valid_and_described() -> None:
    scenarios = bundled_scenarios()
    assert len(scenarios) >= 25
    assert len({scenario.name for scenario in scenarios}) == len(scenarios)
    for scenario in scenarios:
        assert scenario.about and scenario.symptom and scenario.fix
        assert all(run.expected for run in scenario.runs), scenario.name
        assert not any(find_conflicts(variant.spec) for variant in scenario.variants if isinstance(variant.spec, Spec))
        assert len({run.name for run in scenario.runs}) == len(scenario.runs)


def test_specs_run_on_every_backend() -> None:
    all_backends = Variant().backends
    assert len(all_backends) == 3
    for scenario in bundled_scenarios():
        for variant in scenario.variants:
            assert not variant.spec or set(variant.backends) == set(all_backends), (scenario.name, variant.name)


def test_variant_inherits_and_overrides() -> None:
    text = STEPS + (
        "families: [ipv4]\nbackends: [iptables-nft]\nvariants:\n"
        "  - {name: a, spec: {inbound: {mode: redirect}}, outcomes: [{name: client, expect: reset, through: direct}]}\n"
        "  - {name: two, spec: {inbound: {mode: tproxy}}, sidecar: {kind: embedded, uid: 7}}\n"
    )
    first, second = parse_scenario(text, "x").runs
    assert (first.name, first.expected) == ("a nft ipv4", {"client": "reset, direct"})
    assert second.expected == {"client": f"{ADDRESSES['client'][4]}, inbound"}
    assert (second.variant.sidecar.kind, second.variant.sidecar.uid, first.variant.sidecar.kind) == (
        "embedded",
        7,
        "envoy",
    )


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("colour: red\n", "colour: unknown key"),
        ("sidecar: {kind: varnish}\n", "sidecar.kind: invalid value (varnish)"),
        ("sidecar: {kind: haproxy}\n", "haproxy cannot be a sidecar"),
        ("sidecar: {kind: nginx}\n", "nginx works only as a front proxy"),
        ("sidecar: {kind: squid, frontPort: 80}\n", "squid cannot be a front proxy"),
        ("application: {listens: backend}\n", "needs a backend host"),
        ("topology: {backend: true}\n", "backend does not work with"),
        ("topology: {guest: true, guestInterface: eth0}\n", "guestInterface cannot be 'eth0'"),
        ("variants: [{name: a, steps: [{name: b, do: restart-service}]}]\n", "names no service to restart"),
        ("variants: [{name: a, steps: [{name: b, cgroup: ../x}]}]\n", "cgroup"),
        ("spec: {inbound: {mode: sideways}}\n", "x:2: inbound.mode: invalid value (sideways)"),
        ("topology: {thirdPod: true}\n", "thirdPod does not work with"),
        ("sysctls: [a=high]\n", "invalid sysctl"),
        ("variants: [{name: a, outcomes: [{name: missing, expect: reset}]}]\n", "refers to an unknown step: missing"),
    ],
)
def test_invalid_scenario(text: str, message: str) -> None:
    with pytest.raises(SpecError) as caught:
        parse_scenario(STEPS + text, "x")
    assert message in caught.value.problems[0]


def test_a_hosts_spec_has_the_same_defaults_as_in_its_own_file() -> None:
    (variant,) = parse_scenario(STEPS + "spec: {routing: {returnPath: true}}\n", "x").variants
    assert variant.spec == load_data({"routing": {"returnPath": True}}, "x")


def test_duplicate_step_names_are_rejected() -> None:
    with pytest.raises(InvalidValue):
        Variant(steps=(Step("a"), Step("a", "reuse")))


@pytest.mark.parametrize(
    ("inbound", "through", "port"),
    [
        ("{ports: [3000, 8080], excludePorts: [3000]}", "inbound", 8080),
        ("{ports: [3000, 80]}", "inbound", 80),
        ("{ports: [3000]}", "direct", 80),
        ("{excludePorts: [80]}", "inbound", 80),
        ("{port: 80}", "inbound", 8080),
    ],
)
def test_a_step_without_a_port_follows_the_spec(inbound, through, port):
    text = f"spec: {{inbound: {inbound}}}\nsteps: [{{name: a, expect: client, through: {through}}}]"
    (variant,) = parse_scenario(text, "x").variants
    assert variant.steps[0].port == port
    assert port in variant.application.ports
