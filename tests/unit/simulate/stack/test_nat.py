from __future__ import annotations

import pytest

from meshnet.core.model.observed.network import LOOPBACK_LINK
from tests.unit.simulate.pods import (
    CLIENT,
    POD,
    POD6,
    REMOTE,
    REMOTE6,
    host,
    inbound_flow,
    link,
    number,
    outbound_flow,
    table,
    walk,
)


def walk_dnat(flow, rule, pod_host=None):
    chain = "OUTPUT" if flow.direction == "out" else "PREROUTING"
    return walk(table("nat", f"-A {chain} -p tcp -j {rule}"), flow, pod_host)


def walk_snat(rule, flow=None, pod_host=None):
    return walk(table("nat", f"-A POSTROUTING -p tcp -j {rule}"), flow or outbound_flow(), pod_host)


@pytest.mark.parametrize(("to", "loopback"), [(REMOTE, "127.0.0.1"), (REMOTE6, "::1")])
def test_outbound_redirect_goes_to_loopback(to, loopback):
    trace = walk_dnat(outbound_flow(to), "REDIRECT --to-ports 15001")
    assert (trace.destination, trace.port, trace.redirected) == (number(loopback), 15001, True)


def test_inbound_redirect_uses_the_primary_address():
    two_addresses = host(link("eth0", "10.1.0.2/24", "10.1.0.3/24", "fd01::2/64"))
    assert walk_dnat(inbound_flow("10.1.0.3"), "REDIRECT --to-ports 15006", two_addresses).destination == number(
        "10.1.0.2"
    )


def test_ipv6_redirect_uses_an_address_with_the_same_scope():
    both_scopes = host(link("eth0", "fe80::5/64", "fd01::2/64"))
    assert walk_dnat(inbound_flow("fd01::2"), "REDIRECT --to-ports 1", both_scopes).destination == number("fd01::2")
    assert (
        walk_dnat(inbound_flow("fd01::2"), "REDIRECT --to-ports 1", host(link("eth0", "fe80::5/64"))).end == "dropped"
    )


@pytest.mark.parametrize(("group", "address"), [("ff02::1", "fe80::5"), ("ff12::1", "fe80::5"), ("ff0e::9", "fd01::2")])
def test_redirected_multicast_keeps_its_scope(group, address):
    both_scopes = host(link("eth0", "fd01::2/64", "fe80::5/64"))
    assert walk_dnat(inbound_flow(group), "REDIRECT --to-ports 1", both_scopes).destination == number(address)


def test_redirect_without_a_port_keeps_the_port():
    assert walk_dnat(inbound_flow(port=8080), "REDIRECT").port == 8080


@pytest.mark.parametrize(("port", "expected"), [(15007, 15007), (80, 15006)])
def test_port_range_keeps_a_port_in_range_or_uses_the_first(port, expected):
    assert walk_dnat(inbound_flow(port=port), "REDIRECT --to-ports 15006-15009").port == expected


def test_dnat():
    trace = walk_dnat(outbound_flow(), f"DNAT --to-destination {POD}:9-9")
    assert (trace.destination, trace.port, trace.end) == (number(POD), 9, "delivered")
    assert walk_dnat(inbound_flow(POD6), f"DNAT --to-destination [{POD6}]:7").port == 7


@pytest.mark.parametrize("rule", ["DNAT --to-destination 10.0.0.1-10.0.0.9", "REDIRECT --to-ports 1-9 --random"])
def test_random_choices_are_undecided(rule):
    assert walk_dnat(inbound_flow(), rule).end == "undecided"


def test_snat_and_masquerade():
    assert walk_snat("SNAT --to-source 10.1.0.77").source == number("10.1.0.77")
    assert walk_snat("SNAT --to-source 10.1.0.77:5-9").source_port == 5
    assert walk_snat("MASQUERADE", outbound_flow(source="10.1.0.99", transparent=True)).source == number(POD)
    assert walk_snat("SNAT --to-source 10.0.0.1-10.0.0.9").end == "undecided"


def test_masquerade_without_an_address_drops():
    assert (
        walk_snat(
            "MASQUERADE", outbound_flow(source="10.1.0.99", transparent=True), host(link("eth0", f"{POD6}/64"))
        ).end
        == "dropped"
    )


def test_nat_rules_apply_only_to_the_first_packet():
    later = walk(table("nat", "-A PREROUTING -p tcp -j REDIRECT --to-ports 1"), inbound_flow(state="ESTABLISHED"))
    assert (later.port, later.redirected) == (80, False)


def test_redirect_keeps_the_source_address():
    assert LOOPBACK_LINK.name == "lo"
    assert walk_dnat(outbound_flow(), "REDIRECT --to-ports 15001").source == number(POD)
    assert walk_dnat(inbound_flow(), "REDIRECT --to-ports 15006").source == number(CLIENT)


@pytest.mark.parametrize(
    ("ports", "port", "expected"),
    [
        ("1000-2000/1000", 80, 1552),
        ("1000-2000/1000", 2001, 1000),
        ("1000-2000/900", 1000, 1100),
        ("1000-2000/80 --random", 81, 1001),
    ],
)
def test_shifted_port_range(ports, port, expected):
    trace = walk_dnat(inbound_flow(port=port), f"DNAT --to-destination {POD}:{ports}")
    assert (trace.end, trace.port) == ("delivered", expected)


@pytest.mark.parametrize(
    "rule",
    [
        "REDIRECT --to-ports 80-",
        "REDIRECT --to-ports 90-80",
        "REDIRECT --to-ports 80:90",
        "REDIRECT --to 80 --to-ports 90",
        f"DNAT --to-destination {POD}:",
        f"DNAT --to-destination [{POD}]:80",
        f"SNAT --to-source {POD}:80-90/70",
    ],
)
def test_malformed_nat_options_are_undecided(rule):
    assert walk_dnat(inbound_flow(), rule).end == "undecided"
