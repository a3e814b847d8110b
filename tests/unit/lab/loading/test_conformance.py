import json

import pytest

from meshnet.cli.main import run_command_line
from meshnet.lab.loading.catalog import find_scenarios
from meshnet.lab.loading.conformance import scenarios
from meshnet.lab.report.rule_diff import rule_diff
from tests.conformance import FOLDER


def measured_variants(scenario):
    return [variant for variant in scenario.variants if not variant.name.endswith(("HTTP", "fixed"))]


def test_all_20_rule_sets_and_74_measurements_are_loaded():
    assert (len(scenarios()), sum(len(measured_variants(item)) for item in scenarios())) == (20, 74)


def test_each_bug_runs_its_own_small_fix():
    bugs = [scenario for scenario in scenarios() if scenario.problem_variant]
    assert len({bug.fix for bug in bugs}) == len(bugs) == 18
    for bug in bugs:
        outcomes = {variant.name: variant.steps[0].expect for variant in bug.variants}
        assert outcomes[bug.problem_variant] != outcomes[bug.fix_variant]
        added_rules = [line for line in rule_diff(bug) if line.startswith(("+ -t", "+ ip"))]
        has_two_faults = bug.name.startswith("pod-address-loop")  # a loop, and lost replies
        assert len(added_rules) <= (3 if has_two_faults else 2), bug.name


def test_an_old_name_selects_the_same_runs_and_is_reported():
    old, new = find_scenarios(["current", "istio-tproxy-non-root"])
    assert (old.name, old.variants) == ("current", new.variants)


def test_listing_needs_nothing_outside_the_package(monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("CI", "true")
    monkeypatch.setenv("MESHNET_CONFORMANCE", str(tmp_path))
    scenarios.cache_clear()
    assert run_command_line(["lab", "list"]) == 0
    assert "connmark-no-restore" in capsys.readouterr().out


@pytest.mark.conformance
def test_outcomes_are_those_of_the_full_rule_sets():
    cases = json.loads((FOLDER / "original-source" / "cases.json").read_text())["cases"]
    assert [
        (scenario.old_name or scenario.name, variant.sidecar.uid, variant.rules.route_localnet, variant.steps[0].expect)
        for scenario in scenarios()
        for variant in measured_variants(scenario)
    ] == [
        (case["name"], row["proxy_uid"], row["route_localnet"], row["outcome"])
        for case in cases
        for row in case["measured"]
    ]
