"""Without privileges, the lab measures what one uid allows, and labels the rest as predicted."""

from functools import cache

import pytest

from meshnet.cli.main import run_command_line
from meshnet.lab.loading import catalog
from meshnet.lab.loading.loader import parse_scenario
from meshnet.lab.runs.unprivileged import Method, fits_single_uid
from meshnet.lab.testbed import access
from tests.unit.lab.recorded_runs import SCENARIOS

all_scenarios = cache(catalog.all_scenarios)


@pytest.fixture
def no_namespaces(monkeypatch):
    monkeypatch.setattr(access, "check_access", lambda: access.Access(("CAP_NET_ADMIN",)))
    monkeypatch.setattr(catalog, "all_scenarios", all_scenarios)


@pytest.mark.parametrize("name", ["two-sidecar-users", "istio-profile", "one-service", "dns-one-source-port"])
def test_a_scenario_about_users_is_not_run_with_one(name):
    assert not all(map(fits_single_uid, SCENARIOS[name].variants))


def test_every_report_labels_a_prediction_and_shows_the_fix_of_another_scenario(no_namespaces, capsys, tmp_path):
    assert run_command_line(["lab", "run", "source-hidden", "-v", "--report", str(tmp_path)]) == 0
    output = capsys.readouterr().out
    assert "-- the fix, predicted in source-kept" in output
    for text in (output, (tmp_path / "index.html").read_text(), (tmp_path / "report.txt").read_text()):
        assert "PREDICTION" in text and "CAP_NET_ADMIN" in text and "pod connects out" in text
    assert '"mode": "measured"' not in (tmp_path / "report.json").read_text()


@pytest.mark.parametrize("name", ["zookeeper", "port-clash"])
def test_what_the_simulator_cannot_follow_does_not_pass(no_namespaces, capsys, name):
    assert run_command_line(["lab", "run", name]) == 4
    assert "real traffic needs CAP_NET_ADMIN" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("expectation", "ok"), [("client, through: inbound", True), ("client, through: direct", False), ("reset", False)]
)
def test_a_prediction_is_compared_with_the_expectation(expectation, ok):
    scenario = parse_scenario(f"spec: {{}}\nsteps: [{{name: a, expect: {expectation}}}]", "mine")
    record = Method(missing=("root",)).perform(scenario.runs[0], None)
    assert (record["ok"], record["measured"]) == (ok, {})
