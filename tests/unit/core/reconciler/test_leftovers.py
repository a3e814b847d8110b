from __future__ import annotations

import pytest

from meshnet.core.kernel.netlink.rtnetlink import RoutingState
from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.marks import Mark
from meshnet.core.model.routing import LocalAddress, PolicyRule, Route
from meshnet.core.model.value import replace
from meshnet.core.reconciler.leftovers import find_istio_routing, find_istio_rules, istio_marks
from meshnet.core.rules.iptables.saved import SavedTable, parse
from tests.sections import with_counters

MASK = "--nfmask 0xffffffff --ctmask 0xffffffff"
RULE = PolicyRule(4, Mark(0x539), 133, 32765, 0)
ROUTE = Route(parse_cidr("0.0.0.0/0"), 133, 3)


def table(*rules: str, name: str = "mangle", mark: str = "0x539") -> SavedTable:
    """Return a table with Istio's chains, which use ``mark``, and with ``rules`` in its built-in chains."""
    lines = [f"*{name}", ":PREROUTING ACCEPT [0:0]", ":OUTPUT ACCEPT [0:0]", ":ISTIO_INBOUND - [0:0]"]
    lines += [f"-A {rule}" for rule in rules]
    lines += [f"-A ISTIO_INBOUND -p tcp -m mark --mark {mark} -j RETURN", "COMMIT", ""]
    (result,) = parse(with_counters("\n".join(lines)))
    return result


def recognised(*rules: str, name: str = "mangle", mark: str = "0x539") -> list[str]:
    result = find_istio_rules(table(*rules, name=name, mark=mark), 4)
    return [f"{hook} {text}" for hook, text in sorted(result)]


@pytest.mark.parametrize(
    "rule",
    [
        f"PREROUTING -p tcp -m mark --mark 0x539 -j CONNMARK --save-mark {MASK}",
        "PREROUTING -p tcp -m mark --mark 0x539 -j CONNMARK --save-mark",
        f"OUTPUT -p tcp -m connmark --mark 0x539 -j CONNMARK --restore-mark {MASK}",
        "OUTPUT -o lo -p tcp -m mark --mark 0x539 -j RETURN",
        "OUTPUT ! -d 127.0.0.1/32 -o lo -p tcp -m owner --uid-owner 1337 -j MARK --set-xmark 0x53a/0xffffffff",
        "OUTPUT ! -d 127.0.0.0/8 -o lo -p tcp -m owner --gid-owner 9 -j MARK --set-xmark 0x53a/0xffffffff",
        "PREROUTING -p tcp -j NFLOG --nflog-prefix JumpInbound --nflog-group 1337 --nflog-size 20",
    ],
)
def test_istio_rule_shapes_are_recognised(rule: str) -> None:
    assert recognised(rule) == [rule]


@pytest.mark.parametrize(
    "rule",
    [
        f"PREROUTING -p tcp -m mark --mark 0x4000 -j CONNMARK --save-mark {MASK}",
        f"PREROUTING -p udp -m mark --mark 0x539 -j CONNMARK --save-mark {MASK}",
        f"PREROUTING -i eth0 -p tcp -m mark --mark 0x539 -j CONNMARK --save-mark {MASK}",
        "PREROUTING -p tcp -m mark --mark 0x539 -j RETURN",
        "OUTPUT -p tcp -m connmark --mark 0x539 -j ACCEPT",
        "OUTPUT -o eth0 -p tcp -m mark --mark 0x539 -j RETURN",
        "OUTPUT ! -d 127.0.0.1/32 -o lo -p tcp -m owner --uid-owner 1337 -j MARK --set-xmark 0x7/0xffffffff",
        "OUTPUT ! -d 127.0.0.1/32 -o lo -p tcp -m owner --uid-owner 1337 --gid-owner 7 -j MARK --set-xmark 0x53a/0xf",
        "OUTPUT -o eth7 -j RETURN",
        "PREROUTING -i eth7 -p tcp -j RETURN",
        "PREROUTING -p tcp -j NFLOG --nflog-group 5",
        "PREROUTING -p tcp -j ACCEPT",
        "POSTROUTING -o eth7 -j MASQUERADE",
    ],
)
def test_similar_foreign_rules_are_ignored(rule: str) -> None:
    assert recognised(rule, "PREROUTING -p tcp -j ISTIO_INBOUND") == []


def test_mark_must_be_used_by_istio_chains() -> None:
    rules = [f"PREROUTING -p tcp -m mark --mark {mark} -j CONNMARK --save-mark {MASK}" for mark in ("0x539", "0x7d0")]
    assert recognised(*rules, mark="0x7d0") == rules[1:]
    assert istio_marks(table(mark="0x7d0"), 4) == {0x7D0, 0x53A}


def test_excluded_interface_needs_a_return_in_both_directions() -> None:
    pair = ["OUTPUT -o eth8 -j RETURN", "PREROUTING -i eth8 -j RETURN"]
    foreign_rules = ["OUTPUT -o eth9 -j RETURN", "PREROUTING -p tcp -j ACCEPT", "PREROUTING -i eth7 -j RETURN"]
    assert recognised(*foreign_rules, *pair) == pair
    assert recognised(*foreign_rules) == []


def test_guest_returns_are_recognised_by_their_redirects() -> None:
    guest_returns = ["PREROUTING -i vm1 -j RETURN", "PREROUTING -i vm0 -j RETURN"]
    redirects = ["PREROUTING -i vm1 -j ISTIO_REDIRECT", "PREROUTING -d 10.0.0.0/8 -i vm0 -j ISTIO_REDIRECT"]
    result = recognised(
        "PREROUTING -p tcp -j ACCEPT", *redirects, *guest_returns, "PREROUTING -i docker0 -j RETURN", name="nat"
    )
    assert result == sorted(guest_returns)


def test_guest_returns_without_redirects_must_be_at_the_top() -> None:
    rules = ["PREROUTING -i vm1 -j RETURN", "PREROUTING -i vm0 -j RETURN", "PREROUTING -p tcp -j ISTIO_INBOUND"]
    assert recognised(*rules, "PREROUTING -i docker0 -j RETURN", name="nat") == sorted(rules[:2])
    assert recognised(*rules[:2], name="nat") == sorted(rules[:2])
    assert recognised("PREROUTING -p udp -j ACCEPT", *rules, name="nat") == []


def routing(*rules: PolicyRule, routes: tuple[Route, ...] = (), loopback: tuple[str, ...] = ()) -> RoutingState:
    return RoutingState(rules, routes, loopback)


def test_old_dns_rules_are_recognised_by_the_proxy_port() -> None:
    nat_rules = [
        "OUTPUT -p udp -m udp --dport 53 -m owner --uid-owner 7 -j RETURN",
        "OUTPUT -d 10.0.0.1/32 -p udp -m udp --dport 53 -j REDIRECT --to-ports 15053",
    ]
    zone_rules = [
        "OUTPUT -p udp -m udp --dport 53 -j CT --zone 2",
        "OUTPUT -p udp -m udp --sport 15053 -m owner --uid-owner 7 -j CT --zone 2",
        "PREROUTING -s 10.0.0.1/32 -p udp -m udp --sport 53 -j CT --zone 1",
    ]
    assert recognised(*nat_rules, name="nat") == sorted(nat_rules)
    assert recognised(*zone_rules, name="raw") == sorted(zone_rules)
    assert recognised(nat_rules[0], "OUTPUT -p udp -m udp --dport 53 -j REDIRECT --to-ports 5353", name="nat") == []
    assert recognised(zone_rules[0], zone_rules[2], name="raw") == []
    foreign_rules = [
        "OUTPUT -p udp -m udp --dport 53 -j RETURN",
        "OUTPUT -p tcp -m tcp --dport 53 -j REDIRECT --to-ports 15053",
        "OUTPUT -o eth0 -p udp -m udp --dport 53 -j REDIRECT --to-ports 15053",
        "PREROUTING -p udp -m udp --dport 53 -j REDIRECT --to-ports 15053",
        "OUTPUT -p udp -m udp --dport 53 -j CT --zone 3",
    ]
    assert recognised(*foreign_rules, *nat_rules, name="nat") == sorted(nat_rules)


def test_route_and_duplicate_policy_rules_are_found() -> None:
    state = routing(RULE, replace(RULE, priority=32764), routes=(ROUTE,))
    assert find_istio_routing(4, state, ()) == [ROUTE, *state.rules]


@pytest.mark.parametrize(
    "rule",
    [
        replace(RULE, protocol=109),
        replace(RULE, mark=Mark(0x539, 0xFFF)),
        replace(RULE, mark=Mark(0x540)),
        replace(RULE, mark=Mark(0x53A)),
        replace(RULE, mark=None),
        replace(RULE, message=b"with an interface"),
        replace(RULE, table=254),
        replace(RULE, table=0),
    ],
)
def test_foreign_policy_rules_are_ignored(rule: PolicyRule) -> None:
    assert find_istio_routing(4, routing(rule), ()) == []


@pytest.mark.parametrize(
    "route",
    [
        replace(ROUTE, protocol=109),
        replace(ROUTE, table=134),
        replace(ROUTE, kind="unicast"),
        replace(ROUTE, device="eth0"),
        replace(ROUTE, gateway="10.0.0.1"),
        replace(ROUTE, destination=parse_cidr("10.0.0.0/8")),
    ],
)
def test_foreign_routes_are_ignored(route: Route) -> None:
    assert find_istio_routing(4, routing(routes=(route,)), ()) == []


def test_custom_table_is_recognised_by_its_policy_rule() -> None:
    rule, route = replace(RULE, table=200), replace(ROUTE, table=200)
    assert find_istio_routing(4, routing(rule, routes=(route,)), ()) == [route, rule]
    assert find_istio_routing(4, routing(routes=(route,)), ()) == []


def test_custom_mark_is_recognised_by_chains_or_routing_table() -> None:
    rule = replace(RULE, mark=Mark(0x7D0), table=200)
    assert find_istio_routing(4, routing(rule), (table(mark="0x7d0"),)) == [rule]
    assert find_istio_routing(4, routing(rule, routes=(ROUTE,)), ()) == [ROUTE]
    default_table_rule = replace(rule, table=133)
    assert find_istio_routing(4, routing(default_table_rule, routes=(ROUTE,)), ()) == [ROUTE, default_table_rule]
    assert find_istio_routing(4, routing(default_table_rule), ()) == []


def test_address_is_adopted_only_with_chains_or_policy_rules() -> None:
    loopback = ("::1/128", "::6/128")
    address, marker_route = LocalAddress(parse_cidr("::6")), Route(parse_cidr("::6"), 133)
    assert find_istio_routing(6, routing(loopback=loopback), (table(),)) == [address]
    assert find_istio_routing(6, routing(RULE, loopback=loopback), ()) == [address, RULE]
    assert find_istio_routing(6, routing(loopback=loopback), ()) == []
    assert find_istio_routing(4, routing(loopback=loopback), (table(),)) == []
    assert find_istio_routing(6, routing(RULE, routes=(marker_route,), loopback=loopback), (table(),)) == [RULE]


@pytest.mark.parametrize("rule", ["PREROUTING ! -i eth0 -j RETURN", "OUTPUT -p tcp -j CONNMARK --restore-mark"])
def test_a_wider_rule_than_istios_is_foreign(rule):
    assert recognised(rule) == []
