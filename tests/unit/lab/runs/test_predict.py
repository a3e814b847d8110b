"""The simulator's predictions match the expected outcome of every run."""

from __future__ import annotations

import pytest

from meshnet.lab.loading import conformance
from meshnet.lab.loading.loader import bundled_scenarios
from meshnet.lab.runs.predict import predict_outcomes, simulate_step, trace_first_packet
from meshnet.lab.scenario import Scenario


def disagreements(scenario: Scenario) -> list[tuple[str, str, str, str]]:
    return [
        (run.name, label, outcome, run.expected[label])
        for run in scenario.runs
        for label, outcome in predict_outcomes(run).items()
        if outcome != run.expected[label].partition(", ")[0]
    ]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("scenario", bundled_scenarios(), ids=lambda item: item.name)
def test_predictions_match_expectations(scenario: Scenario) -> None:
    assert disagreements(scenario) == []


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("number", range(20))
def test_predictions_match_measurements(number: int) -> None:
    scenario = conformance.scenarios()[number]
    assert disagreements(scenario) == []
    assert all(predict_outcomes(run) for run in scenario.runs)


def test_only_requests_to_pod_are_predicted() -> None:
    scenarios = {item.name: item for item in bundled_scenarios()}
    assert set(predict_outcomes(scenarios["own-pod"].runs[0])) == {"via the pod address"}
    for name in ("dns-one-source-port", "out-of-window", "zookeeper", "without-rules", "proxy-protocol"):
        assert predict_outcomes(scenarios[name].runs[0]) == {}


def test_a_trace_names_the_rules() -> None:
    (run,) = (
        run for run in {s.name: s for s in bundled_scenarios()}["source-kept"].runs if run.name == "tproxy nft ipv6"
    )
    client, outbound = run.variant.steps
    path, conversation = trace_first_packet(run, client), simulate_step(run, client)
    assert path is not None and path.disposition == "inbound-proxy"
    assert any(hop.rule is not None and "in.tproxy.capture" in hop.rule.comment for hop in path.hops)
    assert conversation is not None and conversation.app_sees is not None
    assert simulate_step(run, outbound) is None
    path = trace_first_packet(run, outbound)
    assert path is not None and path.disposition == "outbound-proxy"
