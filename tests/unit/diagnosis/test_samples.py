from __future__ import annotations

import pytest

from meshnet.diagnosis.context import CheckContext
from meshnet.diagnosis.samples import TUNNEL_PORT, simulate_connections, simulate_sidecar_packets
from meshnet.rules.conversation import SidecarBehaviour
from meshnet.rules.iptables.parse import parse_iptables
from tests.unit.diagnosis.contexts import PLAIN_SIDECAR, context
from tests.unit.simulate.pods import host, link, number, table

RULES = table("nat", "-A PREROUTING -p tcp --dport 80 -j REDIRECT --to-ports 15006")


def flows(check_context):
    return [sample.flow for sample in simulate_connections(check_context)]


def test_samples_cover_client_own_pod_and_external_server():
    sampled = flows(context(RULES))
    pod_address = number("10.1.0.2")
    clients = {flow.source for flow in sampled if flow.direction == "in"}
    assert clients == {number("10.1.0.1")}, "a neighbour, so that replies have a route"
    assert any(flow.direction == "out" and flow.source == flow.destination == pod_address for flow in sampled), (
        "pod to itself"
    )
    assert any(flow.direction == "out" and flow.destination != pod_address for flow in sampled), "a server outside"


def test_one_port_per_group_except_sidecar_ports():
    ports = {flow.port for flow in flows(context(RULES)) if flow.direction == "in"}
    assert 80 in ports and len(ports) == 2
    rules = "".join(
        f"-A PREROUTING -p tcp --dport {port} -j ACCEPT\n" for port in (15006, 15001, 15053, TUNNEL_PORT, 0)
    )
    sampled = {flow.port for flow in flows(context(f"*nat\n{rules}COMMIT\n"))}
    assert not sampled & {15006, 15001, 15053, TUNNEL_PORT, 0}


def test_sidecar_packets_use_its_identity_over_tcp_and_udp():
    sidecar = SidecarBehaviour(7, 8, groups=(9,), default_mark=5)
    sampled = [sample.flow for sample in simulate_sidecar_packets(context(RULES, sidecar))]
    assert {(flow.uid, flow.gid, flow.groups, flow.mark) for flow in sampled} == {(7, 8, (9,), 5)}
    assert {flow.transport for flow in sampled} == {"tcp", "udp"}


def test_every_identity_and_setting_is_simulated():
    check_context = CheckContext(
        parse_iptables(RULES, 4),
        (("a", host()), ("b", host(link("eth0", "10.1.0.2/24", route_localnet=True)))),
        (PLAIN_SIDECAR, SidecarBehaviour(7)),
    )
    assert {(sample.sysctl, sample.sidecar.uid) for sample in simulate_connections(check_context)} == {
        ("a", 1337),
        ("a", 7),
        ("b", 1337),
        ("b", 7),
    }


@pytest.mark.parametrize(
    ("address", "client"), [("10.1.0.1/24", "10.1.0.2"), ("10.1.0.1/32", None), ("10.1.0.1/31", None)]
)
def test_client_is_in_same_subnet(address, client):
    sampled = {flow.source for flow in flows(context(RULES)) if flow.direction == "in"} if client is None else None
    check_context = CheckContext(parse_iptables(RULES, 4), (("", host(link("eth0", address))),), (PLAIN_SIDECAR,))
    assert {flow.source for flow in flows(check_context) if flow.direction == "in"} == (
        {number(client)} if client else set()
    )
    assert sampled is None or sampled


def test_link_local_addresses_are_skipped():
    check_context = CheckContext(parse_iptables("", 6), (("", host(link("eth0", "fe80::1/64"))),), (PLAIN_SIDECAR,))
    assert [flow for flow in flows(check_context) if flow.direction == "in"] == []
