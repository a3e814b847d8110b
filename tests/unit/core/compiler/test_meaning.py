"""The predicted result for individual flows, and the spec field responsible."""

from __future__ import annotations

from typing import Any

import pytest

from meshnet.core.compiler.meaning import predict, predict_intent
from meshnet.core.compiler.pipeline import translate
from meshnet.core.model.cidr import parse_address
from meshnet.core.model.facts import Facts
from meshnet.core.model.flow import Flow
from meshnet.core.model.marks import Mark
from meshnet.core.model.value import replace
from meshnet.core.spec.load import load_text
from tests.netns.rigging import specs
from tests.unit.core.compiler.short_hosts import LAN, TPROXY, host

LOOPBACK_CIDR = "outbound: {cidrs: [127.0.0.9/32]}"
USERS = "outbound: {excludeUsers: [{uids: [5-7], ports: [53], transport: tcp}]}"
NETWORK = "interfaces: {networks: [{interface: br0, cidrs: [172.17.0.0/16]}]}"
POD_NETWORK = "interfaces: {networks: [{interface: br0, cidrs: [192.0.2.0/24]}]}\ndns: {capture: all}"
REJECTING = "outbound: {otherwise: reject, excludePorts: [443]}"
TWO_UIDS = "sidecar: {uids: [1, 2]}"
NO_OWN_POD = "inbound: {ownPod: false}"
APP = {"uid": 0, "gid": 0}


def predict_for(text: str, flow: Flow) -> tuple[str, str]:
    spec = load_text(f"apiVersion: meshnet/v1\nkind: Interception\n{text}", "test.yaml")
    prediction = predict(spec, flow)
    return prediction.disposition, prediction.reason


def inbound(port: int = 80, source: str = "192.0.2.1", interface: str = "eth0", transport: str = "tcp") -> Flow:
    family, number = parse_address(source)
    pod = parse_address("192.0.2.2" if family == 4 else "2001:db8::2")[1]
    return Flow("in", family, transport, number, pod, port, interface)


def outbound(to: str = "203.0.113.1", port: int = 80, source: str = "192.0.2.2", **overrides: Any) -> Flow:
    family, number = parse_address(to)
    fields = {"interface": "eth0", "transport": "tcp", **APP, **overrides}
    return Flow("out", family, fields.pop("transport"), parse_address(source)[1], number, port, **fields)


LOOPBACK_PORT = "outbound: {loopbackPorts: [80]}"


@pytest.mark.parametrize(
    ("text", "flow", "expected"),
    [
        ("", inbound(), ("inbound-proxy", "inbound.ports")),
        ("", inbound(15020), ("direct", "inbound.excludePorts")),
        ("", inbound(15008), ("direct", "inbound.tunnelPort")),
        ("", inbound(transport="udp"), ("direct", "inbound.mode")),
        ("inbound: {ports: [81]}", inbound(), ("direct", "inbound.ports")),
        ("inbound: {mode: none}", inbound(), ("direct", "inbound.mode")),
        ("inbound: {excludeSources: [192.0.2.0/24]}", inbound(), ("direct", "inbound.excludeSources")),
        ("interfaces: {exclude: [eth+]}", inbound(), ("direct", "interfaces.exclude[0]")),
        ("interfaces: {guest: [tap0]}", inbound(interface="tap0"), ("outbound-proxy", "outbound.cidrs")),
        ("", outbound(), ("outbound-proxy", "outbound.cidrs")),
        ("outbound: {mode: none}", outbound(), ("direct", "outbound.mode")),
        ("outbound: {excludePorts: [80], ports: [80]}", outbound(), ("direct", "outbound.excludePorts")),
        ("outbound: {ports: [80], cidrs: []}", outbound(), ("outbound-proxy", "outbound.ports")),
        ("outbound: {excludeCidrs: [203.0.113.0/24]}", outbound(), ("direct", "outbound.excludeCidrs")),
        ("outbound: {excludeGroups: [5]}", outbound(gid=5), ("direct", "outbound.excludeGroups")),
        ("outbound: {groups: [5]}", outbound(), ("direct", "outbound.groups")),
        ("", outbound(uid=1337), ("direct", "sidecar.uids[0]")),
        ("", outbound(interface="lo", to="192.0.2.2"), ("direct", "outbound.loopbackCidr")),
        ("", outbound(interface="lo", to="192.0.2.2", uid=1337), ("inbound-proxy", "inbound.ports")),
        (TWO_UIDS, outbound(interface="lo", to="192.0.2.2", uid=2), ("inbound-proxy", "inbound.ports")),
        ("", outbound(interface="lo", to="192.0.2.2", source="127.0.0.6", uid=1337), ("direct", "passthrough.ipv4")),
        ("", outbound(interface="lo", to="192.0.2.2", mark=0x539, uid=1337), ("direct", "inbound.originalSource")),
        ("dns: {capture: all}", outbound(port=53, transport="udp"), ("dns-proxy", "dns.capture")),
        ("dns: {capture: all}", outbound(port=53, transport="udp", uid=1337), ("direct", "sidecar.uids[0]")),
        (NO_OWN_POD, outbound(interface="lo", to="192.0.2.2", uid=1337), ("direct", "sidecar.uids[0]")),
        (USERS, outbound(uid=7, port=53), ("direct", "outbound.excludeUsers[0]")),
        (USERS, outbound(uid=7), ("outbound-proxy", "outbound.cidrs")),
        (USERS, outbound(uid=8, port=53), ("outbound-proxy", "outbound.cidrs")),
        (NETWORK, inbound(interface="br0"), ("outbound-proxy", "outbound.cidrs")),
        (NETWORK, inbound(interface="br1"), ("inbound-proxy", "inbound.ports")),
        (NETWORK, inbound(interface="br0", source="2001:db8::1"), ("inbound-proxy", "inbound.ports")),
        (POD_NETWORK, inbound(interface="br0"), ("inbound-proxy", "inbound.ports")),
        (POD_NETWORK, inbound(53, interface="br0"), ("inbound-proxy", "inbound.ports")),
        (POD_NETWORK, inbound(53, interface="br0", transport="udp"), ("dns-proxy", "dns.capture")),
        (LOOPBACK_CIDR, outbound("127.0.0.9", interface="lo"), ("outbound-proxy", "outbound.cidrs")),
        (REJECTING, outbound(), ("outbound-proxy", "outbound.cidrs")),
        (REJECTING, outbound(transport="udp"), ("rejected", "outbound.otherwise")),
        (REJECTING, outbound(port=8, transport="icmp"), ("rejected", "outbound.otherwise")),
        (REJECTING, outbound(transport="udp", port=443), ("direct", "outbound.excludePorts")),
        (REJECTING, outbound(transport="udp", uid=1337), ("direct", "sidecar.uids[0]")),
        (REJECTING, outbound(transport="udp", interface="lo", to="192.0.2.2"), ("direct", "outbound.loopbackCidr")),
        (REJECTING, inbound(transport="udp"), ("direct", "inbound.mode")),
        ("outbound: {groups: [5], otherwise: reject}", outbound(), ("rejected", "outbound.otherwise")),
        ("outbound: {udpPort: 15001}", outbound(transport="udp"), ("outbound-proxy", "outbound.cidrs")),
        (LOOPBACK_CIDR, outbound("127.0.0.1", interface="lo"), ("direct", "outbound.loopbackCidr")),
        (LOOPBACK_PORT, outbound("127.0.0.1", interface="lo"), ("outbound-proxy", "outbound.loopbackPorts")),
        (LOOPBACK_PORT, outbound("127.0.0.1", port=81, interface="lo"), ("direct", "outbound.loopbackCidr")),
        (LOOPBACK_PORT, outbound("127.0.0.2", interface="lo"), ("direct", "outbound.loopbackCidr")),
        (LOOPBACK_PORT, outbound("127.0.0.1", interface="lo", uid=1337), ("direct", "sidecar.uids[0]")),
    ],
)  # fmt: skip
def test_prediction(text: str, flow: Flow, expected: tuple[str, str]) -> None:
    assert predict_for(text, flow) == expected


PASSTHROUGH = "passthrough: {ipv4: 198.51.100.6}"
INBOUND_UDP = "inbound: {udpPort: 15006, udpPorts: [80]}"
GATEWAY = "outbound: {mode: tproxy, udpPort: 15001}\ninterfaces: {guest: [lan+]}"
CGROUPS = "outbound: {cgroups: [a, b/c]}"
ISTIO_PROXY = "inbound: {mode: redirect, validationPort: 15002, ports: [81]}\ndns: {capture: all}"
OWN_POD = {"to": "192.0.2.2", "interface": "lo", "uid": 1337}


@pytest.mark.parametrize(
    ("text", "flow", "disposition"),
    [
        ("dropInvalid: true", replace(inbound(), state="INVALID"), "dropped"),
        ("", outbound(state="INVALID"), "outbound-proxy"),
        (PASSTHROUGH, inbound(source="198.51.100.6"), "dropped"),
        (PASSTHROUGH, outbound("198.51.100.6"), "outbound-proxy"),
        (INBOUND_UDP, inbound(transport="udp"), "inbound-proxy"),
        (INBOUND_UDP, inbound(81, transport="udp"), "direct"),
        (INBOUND_UDP, replace(inbound(transport="udp"), forwarded=True), "direct"),
        (GATEWAY, inbound(interface="lan0"), "direct"),
        (GATEWAY, replace(inbound(interface="lan0"), forwarded=True), "outbound-proxy"),
        (GATEWAY, replace(inbound(interface="lab0"), forwarded=True), "direct"),
        (GATEWAY, outbound(transport="udp"), "outbound-proxy"),
        (GATEWAY, outbound("255.255.255.255", transport="udp"), "direct"),
        (CGROUPS, outbound(cgroup="a/x"), "outbound-proxy"),
        (CGROUPS, outbound(cgroup="b"), "direct"),
        (ISTIO_PROXY, outbound(**OWN_POD), "inbound-proxy"),
        (ISTIO_PROXY, outbound(**OWN_POD, port=53), "direct"),
        (ISTIO_PROXY, outbound(**OWN_POD, port=15020), "direct"),
        (LOOPBACK_PORT, outbound("127.0.0.1", interface="lo", transport="udp"), "direct"),
        ("dns: {capture: all}\noutbound: {excludePorts: [54]}", outbound(port=53), "dns-proxy"),
    ],
)
def test_the_edges_of_each_feature(text, flow, disposition):
    assert predict_for(text, flow)[0] == disposition


def kill_switch(senders):
    return host(f"{senders}, to: {{interfaces: [wg0]}}, action: direct", f"{senders}, action: reject")


ROOT = "from: {users: [0]}"
FROM_LAN = replace(inbound(interface="lan0"), forwarded=True, exit="wg0")
SIDECAR = specs.spec("sidecar: {mark: 0x77}")
LAN_PROXY = host(f"{LAN}, {TPROXY}", name="b", proxy="{users: [5]}")


@pytest.mark.parametrize(
    ("loaded", "flow", "expected"),
    [
        ([kill_switch(LAN)], FROM_LAN, ("direct", "rules[0]")),
        ([kill_switch(LAN)], replace(FROM_LAN, exit="wan"), ("rejected", "rules[1]")),
        ([kill_switch(LAN), LAN_PROXY], FROM_LAN, ("rejected", "rules[1]")),
        ([kill_switch(ROOT)], outbound(interface="wg0", state="INVALID"), ("dropped", "rules[0]")),
        ([kill_switch(ROOT)], outbound("255.255.255.255", transport="udp"), ("direct", "rules")),
        ([kill_switch(ROOT)], outbound(uid=None), ("direct", "rules")),
        ([SIDECAR, LAN_PROXY], inbound(), ("inbound-proxy", "inbound.ports")),
        ([SIDECAR, LAN_PROXY], outbound(uid=5), ("direct", "proxy.users")),
        ([SIDECAR, LAN_PROXY], outbound(mark=0x53A), ("direct", "sidecar.mark")),
        (
            [host(f"{LAN}, to: {{ports: [80]}}, action: forward, address: 10.0.0.1")],
            inbound(interface="lan0"),
            ("redirected", "rules[0]"),
        ),
    ],
)
def test_the_specs_of_a_namespace_decide_together(loaded, flow, expected):
    prediction = predict_intent(translate(loaded, Facts()), flow)
    assert (prediction.disposition, prediction.reason) == expected


@pytest.mark.parametrize(
    ("senders", "sender", "is_spared"),
    [
        ("users: [0-9]", {}, True),
        ("users: [0-9]", {"uid": 5}, False),
        ("users: [0-9]", {"uid": 5, "transport": "udp"}, True),
        ("users: [5]", {"uid": 5, "transport": "udp"}, False),
        ("groups: [5]", {"gid": 5}, False),
    ],
)
def test_a_vpns_mark_skips_the_proxy_only_under_a_rule_that_selects_root(senders, sender, is_spared):
    spec = host(f"from: {{{senders}}}, {TPROXY}", proxy="{users: [99]}")
    prediction = predict_intent(translate([spec], Facts(vpn_marks=(Mark(51820),))), outbound(mark=51820, **sender))
    assert (prediction.disposition == "direct") == is_spared
