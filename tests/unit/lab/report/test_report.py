from __future__ import annotations

import json
import re

from meshnet.lab.report.files import (
    differences,
    format_details,
    format_evidence,
    format_stories,
    format_summary,
    report_data,
    write_report,
)
from tests.unit.lab.recorded_runs import record, scenario_result

GOOD, BAD = record("nft ipv4"), record("nft ipv6", "127.0.0.6")
LOST = record("legacy ipv4", "", ok=False, error="no server\nmore", exit_code=3)
ARROW = {
    "kind": "data",
    "time_ms": 1.5,
    "interface": "eth0",
    "from": "client",
    "to": "pod",
    "text": "SYN",
    "problem": "lost",
}


def test_differences_list_each_unexpected_step():
    result = differences(scenario_result("one", GOOD, BAD, LOST))
    assert [item[1:] for item in result] == [
        ("nft ipv6", "a request", "10.0.0.1", "10.0.0.1", "127.0.0.6"),
        ("legacy ipv4", "a request", "10.0.0.1", "10.0.0.1", "no server"),
    ]


def test_a_step_without_a_prediction_or_a_measurement():
    (result,) = differences(scenario_result("one", record("x", "", ok=False, predicted={})))
    assert result[4:6] == ("-", "not measured")


def test_data_is_keyed_by_run_and_step():
    result = report_data([scenario_result("one", GOOD), scenario_result("two", GOOD, BAD)])
    assert (result["ok"], [item["ok"] for item in result["scenarios"]]) == (False, [True, False])
    assert result["scenarios"][1]["measured"] == {
        "nft ipv4": {"a request": "10.0.0.1"},
        "nft ipv6": {"a request": "127.0.0.6"},
    }
    assert report_data([])["ok"]


def test_evidence_has_every_section():
    sidecar = {"kind": "envoy", "inbound": 1, "outbound": 2, "refused": 0, "failed": 3}
    step = ARROW | {"kind": "step", "text": "a request"}
    full = record(
        "x",
        arrows=[step, ARROW],
        packets=9,
        omitted=7,
        sidecar=sidecar,
        sockets=["s"],
        conntrack=["t"],
        counters=["c"],
        logs={"envoy": "1\n2"},
    )
    lines = format_evidence(full)
    assert lines[0] == "packets (9 captured):" and lines[1] == "  a request:"
    assert "client > pod" in lines[2] and lines[2].endswith("SYN   <-- lost")
    assert "  (7 packets omitted from the middle)" in lines
    assert "sidecar connections: inbound 1, outbound 2, refused 0, failed 3" in lines
    assert lines[-3:] == ["envoy log:", "  1", "  2"]
    assert format_evidence(GOOD) == []


def test_long_log_shows_only_the_tail():
    lines = format_evidence(record("x", logs={"a": "\n".join(str(n) for n in range(30))}))
    assert lines[1:] == [f"  {n}" for n in range(10, 30)]


def test_format_details():
    text = format_details([scenario_result("one", GOOD, LOST)])
    assert "== one: about one" in text and "   fix: a fix" in text
    assert "-- nft ipv4: as expected" in text and "-- legacy ipv4: NOT as expected" in text
    assert "   no server\n   more" in text


def test_write_report(tmp_path):
    directory = tmp_path / "a" / "b"
    for _ in range(2):
        write_report([scenario_result("one", GOOD)], directory)
    assert json.loads((directory / "report.json").read_text())["ok"] is True
    assert {path.name for path in directory.iterdir()} == {"index.html", "report.json", "report.txt"}


def test_the_summary_shows_one_run_of_those_that_fail_alike():
    text = format_summary([scenario_result("one", GOOD, BAD, record("legacy ipv6", "127.0.0.6"), LOST)])
    assert re.findall(r"(?m)^one, .*:$", text) == ["one, nft ipv6:", "one, legacy ipv4:"]
    assert "1 more" in text


def test_a_server_outside_the_pod_is_not_called_the_client():
    lines = format_evidence(record("x", arrows=[ARROW | {"kind": "SYN", "from": "sidecar", "to": "client"}], omitted=0))
    assert "sidecar > outside" in lines[1]


def test_a_failure_comes_first_and_in_words():
    results = [scenario_result("one", GOOD, record("b", "127.0.0.6, inbound"))]
    for text in (format_summary(results), format_stories(results)):
        assert text.splitlines()[:3] == [
            "one, b: step 'a request' (client to pod, port 80) is not as expected",
            "  expected: the server sees 10.0.0.1",
            "  happened: the server sees 127.0.0.6 (passthrough), via the inbound proxy",
        ]
