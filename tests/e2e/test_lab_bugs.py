"""The lab's scenarios of lost connections and of Redis, on one backend. `lab run --all` covers the others."""

import pytest

from meshnet.lab.loading import catalog
from meshnet.lab.runs.record import measure

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.needs("envoy")]


def run_once(scenario_name, run_name):
    (scenario,), _ = catalog.select_scenarios([scenario_name])
    (run,) = (run for run in scenario.runs if run.name == run_name)
    record = measure(run)
    assert record["ok"], (record["measured"], record["error"])
    return record


def test_the_port_clash_and_its_fix():
    assert run_once("port-clash", "Istio's rules nft ipv4")["measured"]["new connection"] == "timeout"
    fixed = run_once("port-clash", "tproxy nft ipv4")
    syns = [arrow for arrow in fixed["arrows"] if arrow["kind"] == "SYN"]
    assert [arrow["interface"] for arrow in syns[:3]] == ["eth0", "lo", "eth0"]
    assert syns[1]["text"] == syns[2]["text"]  # the client really used the sidecar's address and port
    assert not any(arrow["problem"] for arrow in fixed["arrows"])


@pytest.mark.parametrize("scenario", ["syn-cookies", "half-close"])
def test_istios_rules_have_a_bug_that_meshnets_lack(scenario):
    broken = run_once(scenario, "Istio's rules nft ipv4")
    assert broken["measured"] != run_once(scenario, "tproxy nft ipv4")["measured"]


@pytest.mark.needs("redis-server")
def test_redis_and_its_fix():
    assert run_once("redis", "from localhost nft ipv4")["measured"]["remote client"] == "admitted, inbound"
    assert run_once("redis", "from 192.0.2.6 nft ipv4")["measured"]["remote client"] == "denied, inbound"
    run_once("redis", "from 127.0.0.6 nft ipv4")
