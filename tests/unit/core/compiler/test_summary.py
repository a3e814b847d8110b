import pytest

from meshnet.core.compiler.summary import summarise
from meshnet.core.model.facts import Facts
from meshnet.host.user_files import parse_spec
from tests.netns.rigging.specs import host, spec

FACTS = Facts(uids=(("builder", 1001),))


def test_devices_and_networks_are_counted_as_they_were_written(tmp_path):
    (tmp_path / "direct.txt").write_text("".join(f"11.{n >> 8}.{n & 255}.0/24\n" for n in range(8002)))
    text = """apiVersion: meshnet/v1
kind: Host
rules:
- {from: {macs: ["02:00:00:00:00:50"]}, action: direct}
- {from: {cidrs: [192.168.1.7]}, action: direct}
- {from: {users: [builder]}, action: direct}
- {to: {cidrs: [1.1.1.1], files: [direct.txt]}, action: direct}
- {from: {interfaces: [br-lan]}, action: tproxy, port: 12345}
"""
    (line,) = summarise(parse_spec(text, str(tmp_path / "lan.yaml")), FACTS)
    assert line == "TCP and UDP from br-lan are sent by TPROXY to port 12345, except for 2 devices and 8,003 networks"


@pytest.mark.parametrize(
    ("loaded", "lines"),
    [
        (
            host(
                "rules: [{from: {users: [builder]}, action: redirect, port: 9}, "
                "{from: {users: [builder]}, action: reject}]"
            ),
            (
                "TCP from user builder is redirected to port 9",
                "other traffic from user builder is blocked, except for this host and link-local addresses",
            ),
        ),
        (
            host(
                "rules: [{from: {interfaces: [wan]}, to: {cidrs: [host]}, action: reject}, "
                "{to: {ports: [22]}, action: direct}]"
            ),
            ("all traffic from wan to this host, including SSH, is blocked",),
        ),
        (spec("inbound: {mode: none}\noutbound: {mode: none}"), ("nothing is intercepted",)),
        (
            spec("inbound: {ports: [9000]}"),
            (
                "TCP from local processes, including SSH, is redirected to port 15001, except for the proxy",
                "TCP from other hosts to port 9000 is sent by TPROXY to port 15006",
                "all outbound TCP is intercepted by default. To intercept only what you list, use kind: Host",
            ),
        ),
        (
            spec("interfaces: {guest: [lan0]}\noutbound: {mode: tproxy, ports: [80, 443], users: []}"),
            (
                "TCP from lan0, including SSH, is sent by TPROXY to port 15001",
                "outbound.ports adds to outbound.cidrs. To intercept only those ports, set outbound.cidrs to []",
            ),
        ),
        (
            spec("inbound: {mode: none}\noutbound: {cidrs: [], ports: [80, 443]}"),
            ("TCP from local processes to ports 80, 443 is redirected to port 15001, except for the proxy",),
        ),
    ],
)
def test_lines(loaded, lines):
    assert summarise(loaded, FACTS) == lines


@pytest.mark.parametrize(
    ("earlier", "rule", "line"),
    [
        ("", "", "traffic from lan is blocked, except for this host and link-local addresses"),
        ("", "transport: tcp", "TCP from lan is blocked, except for this host and link-local addresses"),
        (
            "",
            "to: {cidrs: [any, host]}",
            "traffic from lan, including SSH, is blocked, even to this host, except for link-local addresses",
        ),
        ("", "to: {cidrs: [any, link]}", "traffic from lan is blocked, except for this host"),
        (
            "",
            "to: {cidrs: [any, host, link]}",
            "all traffic from lan, including SSH, is blocked, even to this host",
        ),
        (
            "",
            "to: {cidrs: [0.0.0.0/0]}",
            "traffic from lan to any IPv4 host is blocked, except for this host and link-local addresses",
        ),
        ("", "to: {cidrs: [192.0.2.0/24]}", "all traffic from lan to 192.0.2.0/24 is blocked"),
        ("to: {cidrs: [host, link]}, action: reject", "", "all other traffic from lan is blocked"),
        (
            "to: {cidrs: [host]}, action: reject",
            "",
            "other traffic from lan is blocked, except for link-local addresses",
        ),
        (
            "to: {cidrs: [host, link], ports: [53]}, action: reject",
            "",
            "other traffic from lan is blocked, except for this host and link-local addresses",
        ),
    ],
)
def test_a_rejection_names_what_stays_open(earlier, rule, line):
    entries = [earlier, ", ".join(filter(None, (rule, "action: reject")))]
    rules = ", ".join(f"{{from: {{interfaces: [lan]}}, {entry}}}" for entry in entries if entry)
    assert summarise(host(f"rules: [{rules}]"), FACTS)[-1] == line


def test_a_pod_that_rejects_other_traffic_still_reaches_itself():
    lines = summarise(spec("inbound: {mode: none}\noutbound: {otherwise: reject}"), FACTS)
    assert lines[-1] == "other traffic from local processes is blocked, except for the proxy and this host"
