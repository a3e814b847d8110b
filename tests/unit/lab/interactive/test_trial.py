import pytest

import meshnet
from meshnet.core.model.errors import UsageError
from meshnet.core.spec.load import load_data, load_text
from meshnet.lab.interactive import trial
from meshnet.lab.loading import catalog
from meshnet.lab.loading.loader import parse_scenario
from meshnet.lab.testbed.topology import Device
from tests.examples import interception_path
from tests.netns.rigging.specs import host


def example(name):
    return load_text(interception_path(name).read_text(), name)


@pytest.mark.parametrize(
    ("name", "proxy", "hosts", "command"),
    [
        ("minimal", "envoy", ("client", "pod"), "client -- curl -s http://10.244.9.10/peer"),
        ("front-proxy", "nginx", ("client", "pod"), "client -- curl -s http://10.244.9.10/peer"),
        ("backend", "haproxy", ("client", "pod", "node", "second-pod", "backend"), "http://10.244.9.10/peer"),
        ("gateway", "squid", ("client", "pod", "guest"), "guest -- curl -s http://203.0.113.9/peer"),
        ("udp", "embedded", ("client", "pod"), "/dev/udp/10.244.9.10/443"),
        ("service", "embedded", ("client", "pod"), "pod -- curl -s http://203.0.113.9/peer"),
    ],
)
def test_hosts_and_commands_for_the_examples(name, proxy, hosts, command):
    assert len(interception_path(name).read_text().splitlines()) <= 10 or name == "minimal"
    scenario = trial.scenario_for_spec(example(name), proxy, "echo")
    assert scenario.layout.namespaces == hosts
    assert command in "\n".join(trial.commands_to_try(scenario.variants[0], "x-", None))


@pytest.mark.parametrize("user", ["root", 0])
def test_a_selected_user_runs_the_command(user):
    spec = load_data({"inbound": {"mode": "none"}, "outbound": {"users": [user]}}, "spec")
    (variant,) = trial.scenario_for_spec(spec, "embedded", "echo").variants
    assert "setpriv --reuid=0 " in trial.commands_to_try(variant, "x-", None)[-1]


@pytest.mark.parametrize(("name", "proxy"), [("minimal", "squid"), ("gateway", "nginx"), ("front-proxy", "embedded")])
def test_unfit_proxy(name, proxy):
    with pytest.raises(UsageError, match=proxy):
        trial.scenario_for_spec(example(name), proxy, "echo")


def test_a_scenario_starts_with_its_fix(monkeypatch):
    monkeypatch.setattr(catalog, "skip_reason", lambda _: "")
    assert trial.find_variant("gateway").variants[0].name == "client's address and port"
    assert trial.find_variant("gateway/proxy's address").variants[0].name == "proxy's address"
    with pytest.raises(UsageError, match="no variant 'other'"):
        trial.find_variant("gateway/other")


def test_host_gets_the_clients_that_its_rules_name():
    rules = """rules:
- {from: {macs: ["02:00:00:00:00:50"]}, action: direct}
- {from: {interfaces: [eth1], cidrs: [192.168.1.0/24]}, to: {ports: [443]}, transport: udp, action: reject}
- {from: {interfaces: [br-lan]}, action: tproxy, port: 12345}
- {from: {users: [77]}, action: reject}
"""
    scenario = trial.scenario_for_spec(host(rules), "embedded", "echo")
    layout = scenario.layout
    assert layout.guest_interface == "lan-eth1"
    assert layout.devices == (Device("02:00:00:00:00:50"), Device(ipv4="192.168.1.7"), Device(interface="br-lan"))
    steps = {(step.origin, step.transport, step.port, step.uid) for step in scenario.variants[0].steps}
    assert {("second-device", "udp", 443, None), ("third-device", "tcp", 80, None), ("pod", "tcp", 80, 77)} <= steps


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ("{rules: [{action: direct}]}", "rules: .* belongs to kind: Host"),
        ("{kind: Host, inbound: {mode: none}}", "inbound: .* belongs to kind: Interception"),
        ("{kind: Host, rules: [{action: reject}]}", "from"),
        ("{kind: Host, rules: [{to: {files: [a.txt]}, action: direct}]}", "cannot read a.txt"),
    ],
)
def test_invalid_host_in_a_scenario(spec, message):
    with pytest.raises(meshnet.SpecError, match=message):
        parse_scenario(f"spec: {spec}", "test")
