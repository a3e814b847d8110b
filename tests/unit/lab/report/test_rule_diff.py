"""Each bug of the lab has a cause, and the report shows what its fix changes."""

from dataclasses import replace
from functools import cache

import pytest

from meshnet.lab.loading.catalog import all_scenarios
from meshnet.lab.report.rule_diff import OTHER_ORDER, SAME_RULES, rule_diff, spec_changes
from meshnet.lab.scenario import ForeignRules


@cache
def scenarios():
    return {scenario.name: scenario for scenario in all_scenarios()}


def changes(name):
    return [line for line in rule_diff(scenarios()[name]) if not line.startswith("#")]


@pytest.mark.slow
def test_every_bug_has_a_cause_and_a_comparison():
    for scenario in scenarios().values():
        if scenario.problem_variant:
            assert scenario.cause and scenario.cause != scenario.symptom, scenario.name
            assert rule_diff(scenario), scenario.name


def test_fix_for_the_hidden_source_adds_connmark():
    assert spec_changes(scenarios()["source-hidden"]) == ["inbound.originalSource: true"]
    lines = changes("source-hidden")
    assert [line[0] for line in lines[:12] if "CONNMARK" in line] == ["+", "+"]
    assert not any("TPROXY" in line for line in lines)


def test_routes_sysctls_and_the_backend_count_too():
    assert any(line.startswith("+ ip rule add fwmark") for line in changes("front-proxy"))
    assert "- sysctl net/bridge/bridge-nf-call-iptables=1" in changes("gateway-bridge")
    assert all(line.startswith(("+ on the backend: ", "- on the backend: ")) for line in changes("vps"))
    assert any("--restore-mark" in line and line[0] == "+" for line in changes("connmark-no-restore"))


def test_a_fix_outside_the_rules_says_so():
    assert rule_diff(scenarios()["open-connections"]) == [SAME_RULES]
    assert rule_diff(scenarios()["without-rules"]) == []


def test_a_fix_that_only_moves_a_rule_shows_both_of_its_places():
    scenario = scenarios()["connmark-no-restore"]
    first, second, moved = (f"-t mangle -A OUTPUT -p tcp --dport {port} -j RETURN" for port in (1, 2, 3))
    orders = {"broken": (first, second, moved), "fixed": (moved, first, second)}
    variants = []
    for name, order in orders.items():
        rules = ForeignRules("\n".join(f"iptables {line}" for line in order))
        variants.append(replace(scenario.variants[0], name=name, spec=None, rules=rules))
    lines = rule_diff(replace(scenario, variants=tuple(variants), problem_variant="broken", fix_variant="fixed"))
    assert lines[0] == OTHER_ORDER
    assert [line for line in lines if "--dport" in line] == [f"+ {moved}", f"  {first}", f"  {second}", f"- {moved}"]
