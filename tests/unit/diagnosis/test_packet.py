from __future__ import annotations

from typing import Any

import pytest

from meshnet.diagnosis.packet import DEFAULT_CLIENT, DEFAULT_POD, DEFAULT_SERVER, Packet
from meshnet.model.cidr import parse_address, parse_cidr
from meshnet.model.errors import InvalidValue, UsageError
from meshnet.model.flow import Flow
from meshnet.model.host import LOOPBACK_LINK, Address, Host, Link, Route

ETH0 = Link("eth0", (Address(4, 0x0A000005, 24), Address(6, 0xFD << 120 | 5, 64)))
HOST = Host((LOOPBACK_LINK, ETH0, Link("net1", (Address(4, 0x0B000005, 24),))))


def number(text: str) -> int:
    return parse_address(text)[1]


def flow(**given: Any) -> Flow:
    return Packet(**given).flow(HOST)


def test_an_address_is_refused_with_its_field() -> None:
    with pytest.raises(InvalidValue, match="src: invalid IPv4 address") as refused:
        Packet(src="10.0.0.256")
    assert refused.value.hint


@pytest.mark.parametrize(
    ("src", "dst", "family"), [("", "", 4), ("fd00::1", "", 6), ("", "fd00::1", 6), ("10.0.0.1", "10.0.0.2", 4)]
)
def test_the_family_is_that_of_the_addresses(src: str, dst: str, family: int) -> None:
    assert Packet(src=src, dst=dst).family == family


def test_one_family_at_a_time() -> None:
    with pytest.raises(UsageError, match="different address families"):
        Packet(src="10.0.0.1", dst="fd00::1")


def test_a_packet_comes_from_a_client_to_the_pod_s_address() -> None:
    found = flow()
    assert (found.direction, found.source, found.destination) == ("in", number(DEFAULT_CLIENT[4]), 0x0A000005)
    assert (found.interface, found.uid, found.gid) == ("eth0", None, None)
    assert flow(iface="net1").destination == 0x0B000005


def test_a_packet_goes_from_the_pod_s_address_to_a_remote_server() -> None:
    found = flow(direction="out")
    assert (found.source, found.destination) == (0x0A000005, number(DEFAULT_SERVER[4]))
    assert (found.uid, found.gid) == (0, 0)


@pytest.mark.parametrize("direction", ["in", "out"])
def test_the_other_end_is_of_the_family_that_was_named(direction: Any) -> None:
    named = {"src": "fd00::9"} if direction == "in" else {"dst": "fd00::9"}
    found = flow(direction=direction, **named)
    assert found.family == 6
    assert (found.source if direction == "out" else found.destination) == ETH0.primary_address(6)


def test_what_is_named_stands() -> None:
    found = flow(direction="out", src="10.0.0.77", dst="203.0.113.1", uid=7, gid=8, groups=(1, 0xFFFFFFFE), mark=16)
    assert (found.source, found.destination) == (number("10.0.0.77"), number("203.0.113.1"))
    assert (found.uid, found.gid, found.groups, found.mark) == (7, 8, (1, 0xFFFFFFFE), 16)


@pytest.mark.parametrize(
    ("given", "words"),
    [({"proto": "icmp", "dport": 256}, "invalid ICMP type"), ({"iface": ""}, "iface"), ({"iface": "a" * 16}, "iface")],
)
def test_what_is_no_packet(given: dict[str, Any], words: str) -> None:
    with pytest.raises(InvalidValue, match=words):
        Packet(**given)


def test_an_interface_without_an_address_leaves_the_usual_one() -> None:
    assert flow(iface="eth9").destination == number(DEFAULT_POD[4])
    assert flow(iface="net1", src="fd00::9").destination == number(DEFAULT_POD[6])


def test_it_leaves_by_the_route_and_stays_on_lo_for_an_own_address() -> None:
    routed = Host((*HOST.links,), (Route(parse_cidr("0.0.0.0/0"), "net1"),))
    assert Packet("out").flow(routed).interface == "net1"
    assert Packet("out", dst="10.0.0.5").flow(routed).interface == "lo"
    assert Packet("out", dst="127.0.0.1").flow(routed).interface == "lo"
