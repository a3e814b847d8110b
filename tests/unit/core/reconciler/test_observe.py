from __future__ import annotations

import pytest

from meshnet.core.kernel.netlink.rtnetlink import RoutingState
from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.marks import Mark
from meshnet.core.model.names import KERNEL_PROTOCOL
from meshnet.core.model.routing import LocalAddress, PolicyRule, Route, table_marker
from meshnet.core.model.value import replace
from meshnet.core.reconciler.observe import observe

MARKER_ROUTE = Route(parse_cidr("::6"), 133)


def routing(rules=(), routes=(), addresses=(), family=6):
    return observe({}, {family: RoutingState(tuple(rules), tuple(routes), tuple(addresses))})


def test_address_with_a_marker_route_is_managed():
    state = routing(routes=[MARKER_ROUTE], addresses=["::6/128", "::1/128"])
    assert state.managed.routing == (MARKER_ROUTE, LocalAddress(parse_cidr("::6")))
    assert state.loopback_addresses == {"::6/128", "::1/128"}


def test_address_without_a_marker_route_is_foreign():
    assert routing(addresses=["::6/128"]).managed.routing == ()


def test_address_with_two_marker_routes_is_listed_once():
    state = routing(routes=[MARKER_ROUTE, replace(MARKER_ROUTE, table=200)], addresses=["::6/128"])
    assert [entry.ip_object for entry in state.managed.routing] == ["route", "route", "addr"]


def test_subnet_route_is_not_a_marker():
    for route in (replace(MARKER_ROUTE, destination=parse_cidr("::/0")), replace(MARKER_ROUTE, kind="unicast")):
        assert "addr" not in [
            entry.ip_object for entry in routing(routes=[route], addresses=["::6/128"]).managed.routing
        ]


def test_istio_routing_is_managed_only_when_adopting():
    istio_rule = PolicyRule(4, Mark(0x539), 133, 32765, 0)
    state = RoutingState((istio_rule,), (Route(parse_cidr("0.0.0.0/0"), 133, 3),), ())
    assert observe({}, {4: state}).managed.routing == ()
    assert [str(entry) for entry in observe({}, {4: state}, adopting=True).managed.routing] == [
        "local default dev lo table 133 proto 3",
        "fwmark 0x539/0xffffffff lookup 133 pref 32765 protocol 0",
    ]


@pytest.mark.parametrize(("marked_table", "is_managed"), [(77, True), (78, False)])
def test_the_kernels_protocol_counts_only_in_a_marked_table(marked_table, is_managed):
    route = Route(parse_cidr("::/0"), 77, KERNEL_PROTOCOL)
    rule = PolicyRule(6, Mark(1), 77, protocol=KERNEL_PROTOCOL)
    managed = routing([rule], [route, table_marker(6, marked_table)]).managed.routing
    assert (route in managed) == (rule in managed) == is_managed


@pytest.mark.parametrize(
    ("state", "adopted"),
    [
        (RoutingState((PolicyRule(6, Mark(0x539), 133, 32765, 0),), (), ()), ["rule"]),
        (RoutingState((), (Route(parse_cidr("::/0"), 133, 3),), ()), ["route"]),
        (RoutingState((), (replace(MARKER_ROUTE, table=255, protocol=KERNEL_PROTOCOL),), ("::6/128",)), ["addr"]),
        (RoutingState((), (Route(parse_cidr("::/0"), 133),), ("::6/128",)), ["route", "addr"]),
    ],
)
def test_each_of_istios_leftovers_is_adopted_without_the_others(state, adopted):
    dumps = {("iptables-nft", 6): "*nat\n:ISTIO_OUTPUT - [0:0]\nCOMMIT\n"}
    assert [entry.ip_object for entry in observe(dumps, {6: state}, adopting=True).managed.routing] == adopted
