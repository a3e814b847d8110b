from __future__ import annotations

from meshnet.kernel.rtnetlink import RoutingState
from meshnet.model.cidr import parse_cidr
from meshnet.model.marks import Mark
from meshnet.model.routing import LocalAddress, PolicyRule, Route
from meshnet.model.value import replace
from meshnet.reconciler.observe import observe

OURS = Route(parse_cidr("::6"), 133)


def routing(rules=(), routes=(), addresses=(), family=6):
    return observe({}, {family: RoutingState(tuple(rules), tuple(routes), tuple(addresses))})


def test_an_address_is_ours_by_the_route_beside_it():
    seen = routing(routes=[OURS], addresses=["::6/128", "::1/128"])
    assert seen.own.routing == (OURS, LocalAddress(parse_cidr("::6")))
    assert seen.on_loopback == {"::6/128", "::1/128"}


def test_without_its_route_an_address_is_somebody_else_s():
    assert routing(addresses=["::6/128"]).own.routing == ()


def test_between_two_tables_an_address_with_two_routes_is_one():
    seen = routing(routes=[OURS, replace(OURS, table=200)], addresses=["::6/128"])
    assert [item.noun for item in seen.own.routing] == ["route", "route", "addr"]


def test_a_route_to_a_block_makes_no_address_ours():
    for route in (replace(OURS, destination=parse_cidr("::/0")), replace(OURS, kind=1)):
        assert "addr" not in [item.noun for item in routing(routes=[route], addresses=["::6/128"]).own.routing]


def test_routing_that_istio_left_is_ours_for_who_adopts_it():
    left = PolicyRule(4, Mark(0x539), 133, 32765, 0)
    seen = RoutingState((left,), (Route(parse_cidr("0.0.0.0/0"), 133, 3),), ())
    assert observe({}, {4: seen}).own.routing == ()
    assert [str(item) for item in observe({}, {4: seen}, adopting=True).own.routing] == [
        "local default dev lo table 133 proto 3",
        "fwmark 0x539/0xffffffff lookup 133 pref 32765 protocol 0",
    ]
