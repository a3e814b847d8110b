from __future__ import annotations

import json

import pytest

from meshnet.lab import conformance
from meshnet.model.errors import UsageError

PROXY = {
    "dials": "original destination",
    "bind": None,
    "gid": 7,
    "inbound_port": 15006,
    "outbound_port": 15001,
    "original_src": True,
    "original_src_mark": 1337,
    "transparent": True,
}
TOPOLOGY = {"client": "10.0.0.2 on eth0", "pod": "10.0.0.1/24 on eth0"}
CASE = {
    "name": "a",
    "about": "b",
    "rules": "a.v4",
    "policy_routing": False,
    "proxy": PROXY,
    "measured": [
        {"proxy_uid": 0, "route_localnet": 0, "outcome": "loop"},
        {"proxy_uid": 5, "route_localnet": 1, "outcome": "10.0.0.2"},
    ],
}


@pytest.fixture
def cases_directory(monkeypatch, tmp_path):
    monkeypatch.setenv("MESHNET_CONFORMANCE", str(tmp_path))
    directory = tmp_path / conformance.SUBDIRECTORY
    directory.mkdir()
    (directory / "a.v4").write_text("*nat\nCOMMIT\n")
    return directory


def test_a_variant_for_each_measurement(cases_directory):
    (cases_directory / "cases.json").write_text(json.dumps({"topology": TOPOLOGY, "cases": [CASE]}))
    (scenario,) = conformance.scenarios()
    first, second = scenario.variants
    assert (scenario.name, scenario.symptom) == ("a", "Previously measured outcomes: 10.0.0.2, loop")
    assert (first.name, first.rules.route_localnet, second.rules.route_localnet) == (
        "uid 0, route_localnet 0",
        False,
        True,
    )
    assert (second.sidecar.uid, second.sidecar.gid, second.sidecar.original_source, second.rules.mark) == (
        5,
        7,
        True,
        1337,
    )
    assert [step.expect for step in second.steps] == ["10.0.0.2", ""]
    assert first.rules.text == "*nat\nCOMMIT\n"


def test_unmarked_redirect_proxy_connecting_to_loopback(cases_directory):
    proxy = PROXY | {"dials": "127.0.0.1:80", "original_src_mark": None, "transparent": False}
    (cases_directory / "cases.json").write_text(json.dumps({"topology": TOPOLOGY, "cases": [CASE | {"proxy": proxy}]}))
    variant = conformance.scenarios()[0].variants[0]
    assert (variant.sidecar.connect_to, variant.rules.mark, variant.rules.mode) == ("loopback", 0, "redirect")
    assert [item.port for item in variant.sidecar.declared] == [80]


def test_no_scenarios_without_files(cases_directory):
    assert conformance.scenarios() == ()


@pytest.mark.parametrize("text", ["", "{}", "[]", '{"cases": [{}]}', '{"cases": 7}'])
def test_malformed_cases_file(cases_directory, text):
    (cases_directory / "cases.json").write_text(text)
    with pytest.raises(UsageError, match=r"cases\.json"):
        conformance.scenarios()


@pytest.mark.conformance
def test_all_20_rule_sets_and_74_runs_are_loaded() -> None:
    scenarios = conformance.scenarios()
    assert (len(scenarios), sum(len(item.runs) for item in scenarios)) == (20, 74)
