from __future__ import annotations

import pytest

from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.marks import Mark
from meshnet.core.model.observed.network import LOOPBACK_LINK, Address, Link, NetworkConfig
from meshnet.core.model.routing import (
    PolicyRule,
    Route,
    unicast_route,
)
from meshnet.simulate.stack.routing import Routing
from tests.unit.simulate.pods import POD, POD6, link, number

REMOTE, REMOTE6 = number("203.0.113.9"), number("2001:db8::9")
DEFAULT_ROUTES = tuple(unicast_route(parse_cidr(cidr), "eth0") for cidr in ("0.0.0.0/0", "::/0"))


def routing(family=4, *links, routes=DEFAULT_ROUTES, policy_rules=(), **overrides):
    return Routing(
        NetworkConfig((LOOPBACK_LINK, *(links or (link(),))), tuple(routes), tuple(policy_rules), **overrides), family
    )


def look_up(router, destination, mark=0, **overrides):
    route = router.find(destination, 0, mark, overrides.pop("in_interface", "lo"), **overrides)
    return None if route is None else (route.kind, route.link)


@pytest.mark.parametrize(("family", "local", "neighbour"), [(4, POD, "10.1.0.9"), (6, POD6, "fd01::9")])
def test_implicit_routes(family, local, neighbour):
    router = routing(family)
    assert look_up(router, number(local)) == ("local", "eth0")
    assert look_up(router, number(neighbour)) == ("unicast", "eth0")
    assert look_up(router, number("127.0.0.9" if family == 4 else "::1")) == ("local", "lo")
    assert look_up(routing(family, routes=()), REMOTE if family == 4 else REMOTE6) is None


def test_broadcast_route_needs_a_large_enough_subnet():
    assert look_up(routing(), number("10.1.0.255")) == ("broadcast", "eth0")
    assert look_up(routing(4, link("eth0", "10.1.0.2/31")), number("10.1.0.3")) == ("unicast", "eth0")


def test_longest_prefix_wins_then_first_added():
    routes = (
        *DEFAULT_ROUTES,
        unicast_route(parse_cidr("203.0.113.0/24"), "net1"),
        unicast_route(parse_cidr("203.0.113.0/24"), "net2"),
    )
    assert look_up(routing(routes=routes), REMOTE) == ("unicast", "net1")


@pytest.mark.parametrize("family", [4, 6])
def test_policy_rule_matches_the_mark(family):
    default_cidr = parse_cidr("0.0.0.0/0" if family == 4 else "::/0")
    router = routing(
        family,
        routes=(*DEFAULT_ROUTES, Route(default_cidr, 133)),
        policy_rules=(PolicyRule(family, Mark(0x539, 0xFFF), 133),),
    )
    remote = REMOTE if family == 4 else REMOTE6
    assert look_up(router, remote, 0x1539) == ("local", "lo")
    assert look_up(router, remote, 0x538) == ("unicast", "eth0")
    assert "fwmark" in str(router.find(remote, 0, 0x539, "lo"))


def test_policy_rules_run_in_priority_order():
    first = (PolicyRule(4, None, 77, priority=0), PolicyRule(4, None, 133, priority=5))
    routes = (unicast_route(parse_cidr(f"{POD}/32"), "x", 133), unicast_route(parse_cidr("203.0.113.9/32"), "x", 133))
    router = routing(routes=routes, policy_rules=first)
    assert look_up(router, number(POD)) == ("local", "eth0")
    assert look_up(router, REMOTE) == ("unicast", "x")


@pytest.mark.parametrize(
    ("policy_rule", "matches"),
    [
        (PolicyRule(4, None, 133, priority=5), True),
        (PolicyRule(6, None, 133, priority=5), False),
        (PolicyRule(4, None, 133, priority=5, incoming="eth0"), False),
        (PolicyRule(4, None, 133, priority=5, incoming="lo"), True),
        (PolicyRule(4, None, 133, priority=5, uids=(0, 5)), True),
        (PolicyRule(4, None, 133, priority=5, uids=(1, 5)), False),
        (PolicyRule(4, None, 133, priority=5, uids=(1, 5), inverted=True), True),
        (PolicyRule(4, None, 133, priority=5, destination=parse_cidr("203.0.113.0/24")), True),
        (PolicyRule(4, None, 133, priority=5, source=parse_cidr("10.0.0.0/8")), False),
    ],
)
def test_policy_rule_selectors(policy_rule, matches):
    router = routing(
        routes=(*DEFAULT_ROUTES, unicast_route(parse_cidr("0.0.0.0/0"), "x", 133)), policy_rules=(policy_rule,)
    )
    assert (look_up(router, REMOTE) == ("unicast", "x")) is matches


def test_prohibit_rule_and_throw_route():
    router = routing(policy_rules=(PolicyRule(4, Mark(1), 0, priority=5, action="prohibit"),))
    assert (look_up(router, REMOTE, 1), look_up(router, REMOTE)) == (("prohibit", ""), ("unicast", "eth0"))
    with_throw_route = routing(
        routes=(*DEFAULT_ROUTES, Route(parse_cidr("0.0.0.0/0"), 133, kind="throw", device="")),
        policy_rules=(PolicyRule(4, None, 133, priority=5),),
    )
    assert look_up(with_throw_route, REMOTE) == ("unicast", "eth0")


@pytest.mark.parametrize(
    ("family", "address", "kind"),
    [
        (4, "224.0.0.1", "MULTICAST"),
        (4, "255.255.255.255", "BROADCAST"),
        (4, "0.0.0.0", "BROADCAST"),
        (4, "0.1.2.3", "UNICAST"),
        (4, "10.1.0.255", "BROADCAST"),
        (4, POD, "LOCAL"),
        (4, "127.1.2.3", "LOCAL"),
        (4, "8.8.8.8", "UNICAST"),
        (6, "ff02::1", "MULTICAST"),
        (6, "::", "UNSPEC"),
        (6, POD6, "LOCAL"),
        (6, "2001:db8::9", "UNICAST"),
    ],
)
def test_address_types(family, address, kind):
    assert routing(family).address_type(number(address)) == kind


def test_an_address_is_local_on_its_own_link():
    assert (routing().address_type(number(POD), "eth0"), routing().address_type(number(POD), "net1")) == (
        "LOCAL",
        "UNICAST",
    )


def source(family, destination, *links, via="eth0"):
    return routing(family, *links).select_source(via, number(destination))


def test_source_address_selection():
    two_subnets = link("eth0", "10.1.0.2/24", "10.2.0.2/24", "fd01::2/64", "fd02::2/64")
    assert source(4, "10.2.0.9", two_subnets) == number("10.2.0.2"), "same subnet"
    assert source(4, "8.8.8.8", two_subnets) == number("10.1.0.2")
    assert source(6, "fd02::9", two_subnets) == number("fd02::2"), "longest common prefix"
    assert source(4, "8.8.8.8", two_subnets, via="lo") == number("10.1.0.2"), "addresses on lo are never used"
    assert source(4, "8.8.8.8", Link("eth0", (Address(6, 1, 64),))) is None


def test_a_link_with_only_a_link_local_address_borrows_a_global_one():
    links = (link("cali0", "fe80::e/64"), link("eth0", "fd77::2/64", "fe80::2/64"), link("vxlan0", "fd44::2/128"))
    assert source(6, "fd44::9", *links, via="cali0") == number("fd44::2")
    assert source(6, "fe80::3", *links, via="cali0") == number("fe80::e")
    assert source(6, "fd44::9", *links, via="eth0") == number("fd77::2")


@pytest.mark.parametrize(
    ("address", "settings", "error"),
    [
        ("203.0.113.9", {}, ""),
        ("203.0.113.9", {"rp_filter": 1}, ""),
        ("10.9.0.9", {"rp_filter": 1}, "rp_filter=1: the route back"),
        ("10.9.0.9", {"rp_filter": 2}, ""),
        (POD, {}, "martian source"),
        (POD, {"accept_local": True}, ""),
        ("10.1.0.255", {}, "martian source"),
    ],
)
def test_reverse_path_check(address, settings, error):
    eth0 = link("eth0", f"{POD}/24", **settings)
    router = routing(4, eth0, link("net1", "10.9.0.2/24"))
    assert reverse_path_error(router, number(address), number(POD), 0, eth0).startswith(error)
    assert bool(reverse_path_error(router, number(address), number(POD), 0, eth0)) is bool(error)


def test_missing_reverse_route_matters_only_with_rp_filter():
    for strict in (0, 1):
        eth0 = link("eth0", f"{POD}/24", rp_filter=strict)
        assert bool(reverse_path_error(routing(4, eth0, routes=()), REMOTE, number(POD), 0, eth0)) is bool(strict)


def test_src_valid_mark_uses_the_mark_for_the_reverse_path():
    """src_valid_mark with TPROXY's mark makes every client a martian."""
    routes = (*DEFAULT_ROUTES, Route(parse_cidr("0.0.0.0/0"), 133))
    for enabled, error in ((False, ""), (True, "martian source")):
        eth0 = link("eth0", f"{POD}/24", src_valid_mark=enabled)
        router = routing(4, eth0, routes=routes, policy_rules=(PolicyRule(4, Mark(0x539), 133),))
        assert reverse_path_error(router, REMOTE, number(POD), 0x539, eth0)[: len(error) or None] == error


def reverse_path_error(router, source, destination, mark, arrival):
    route = router.find(source, destination, mark if arrival.src_valid_mark else 0, "lo")
    return router.reverse_route_error(route, arrival)
