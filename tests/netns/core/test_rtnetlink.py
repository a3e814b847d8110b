"""Rules, routes and addresses read over netlink match the output of ``ip -json``."""

from __future__ import annotations

import ipaddress
import json
import random
import subprocess
from typing import TYPE_CHECKING, Any

import pytest

from meshnet.core.kernel import facts, links, netns
from meshnet.core.kernel.netlink import routes, rtnetlink
from meshnet.core.model.cidr import Cidr, parse_cidr
from meshnet.core.model.marks import Mark
from meshnet.core.model.routing import TYPES, PolicyRule, Route, RoutingChange
from meshnet.core.model.value import replace
from meshnet.diagnosis.observe.host import read_network_config
from meshnet.simulate.stack.routing import Routing
from tests.netns.rigging.shell import run
from tests.netns.rigging.snapshot import snapshot
from tests.running import run_command

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from meshnet.core.kernel.netns import Namespace
    from meshnet.core.model.cidr import Family

TABLES = (5, 133, 252, 255, 256, 7000, 0xFFFFFFFF)
PROTOCOLS = (2, 4, 109, 186)
ROUTE_TYPES = {4: ("unicast", "local", "broadcast", "blackhole", "unreachable", "prohibit", "throw")}
ROUTE_TYPES[6] = tuple(kind for kind in ROUTE_TYPES[4] if kind != "broadcast")


@pytest.fixture(params=[4, 6])
def family(request: pytest.FixtureRequest) -> Family:
    return request.param


@pytest.fixture
def pod(namespace: Namespace) -> Namespace:
    links.disable_ipv6_autoconf(namespace)  # otherwise link-local routes could appear during the test
    links.add_veth(namespace, "eth0", namespace, "far0")
    for address in ("10.0.0.1/24", "2001:db8::1/64"):
        links.add_address(namespace, "eth0", address)
    links.bring_up(namespace, "lo", "eth0", "far0")
    return namespace


def random_cidr(rng: random.Random, family: Family) -> str:
    bits = 32 if family == 4 else 128
    length = rng.choice((0, 1, 8, 24, bits - 1, bits, bits))
    number = rng.getrandbits(bits) if rng.random() < 0.8 else rng.getrandbits(24)  # ``ip`` prints ::1.2.3.4
    network = ipaddress.IPv4Network if family == 4 else ipaddress.IPv6Network
    return str(network((number >> bits - length << bits - length, length)))


def random_rule_command(rng: random.Random, family: Family, index: int) -> str:
    number, mask = rng.getrandbits(32), rng.choice((0xFFF, 0xFFFFFFFF, rng.getrandbits(32)))
    selectors = (
        ("not", 0.3),
        (f"from {random_cidr(rng, family)}", 0.5),
        (f"to {random_cidr(rng, family)}", 0.5),
        (f"fwmark {number & mask:#x}/{mask:#x}", 0.6),
        (f"fwmark {number:#x}", 0.1),
        (f"iif {rng.choice(('eth0', 'lo', 'absent0'))}", 0.3),
        (f"oif {rng.choice(('eth0', 'lo', 'absent0'))}", 0.3),
        (f"protocol {rng.choice(PROTOCOLS)}", 0.8),
    )
    chosen = [text for text, chance in selectors if rng.random() < chance]
    return f"rule add {' '.join(chosen)} lookup {rng.choice(TABLES)} pref {rng.choice((0, 1, index + 2, 2**31))}"


def random_route_command(rng: random.Random, family: Family) -> str:
    kind = rng.choice(ROUTE_TYPES[family])
    next_hop = " dev lo" if kind in ("local", "broadcast") else ""
    if kind == "unicast":
        via = f" via {'10.0.0.9' if family == 4 else '2001:db8::9'}"
        next_hop = f"{via if rng.random() < 0.5 else ''} dev eth0"
    metric = f" metric {rng.choice((1, 7, 1024, 2**32 - 1))}" if rng.random() < 0.5 else ""
    return (
        f"route add {kind} {random_cidr(rng, family)}{next_hop} table {rng.choice(TABLES)} "
        f"proto {rng.choice(PROTOCOLS)}{metric}"
    )


def ip_json(namespace: Namespace, family: Family, *args: str) -> list[dict[str, Any]]:
    return json.loads(run(namespace, "ip", f"-{family}", "-j", "-N", *args) or "[]")


def normalise_cidr(text: str, length: int | None = None) -> str:
    """Convert an address or CIDR printed by ``ip`` to meshnet's notation, always with a prefix length."""
    address, _, bits = text.partition("/")
    cidr = parse_cidr(address)
    return f"{cidr.address}/{length if length is not None else bits or cidr.prefix}"


def parse_ip_rules(family: Family, rules: list[dict[str, Any]]) -> Iterator[PolicyRule]:
    """Convert the JSON output of ``ip rule`` to PolicyRule values."""
    for rule in rules:
        source, destination = (
            None if rule.get(key, "all") == "all" else parse_cidr(normalise_cidr(rule[key], rule.get(f"{key}len")))
            for key in ("src", "dst")
        )
        mark = None
        if "fwmark" in rule:
            mask = int(rule.get("fwmask", "0xffffffff"), 0)
            mark = Mark(int(rule["fwmark"], 0) & mask, mask)
        numbers = int(rule["table"]), int(rule["priority"]), int(rule.get("protocol", 0))
        yield PolicyRule(
            family, mark, *numbers, source, destination, rule.get("iif", ""), rule.get("oif", ""), "not" in rule
        )


def parse_ip_routes(family: Family, ip_routes: list[dict[str, Any]]) -> Iterator[Route]:
    for route in ip_routes:
        metric = route.get("metric", 0)
        yield Route(
            Cidr(family, 0, 0) if route["dst"] == "default" else parse_cidr(route["dst"]),
            int(route.get("table", 254)),
            int(route["protocol"]),
            TYPES[int(route.get("type", 1))],
            route.get("dev", ""),
            normalise_cidr(route["gateway"]).partition("/")[0] if "gateway" in route else "",
            0 if (family, metric) == (6, 1024) else metric,
            source=parse_cidr(route["prefsrc"]).network if "prefsrc" in route else None,
        )


def comparable(items: Iterable[Any]) -> list[str]:
    return sorted(repr(replace(item, message=b"")) for item in items)


def without_protocol(rule: PolicyRule) -> PolicyRule:
    """Clear the protocol if it is ``kernel`` (2), because ``ip`` does not print that one."""
    return replace(rule, protocol=0) if rule.protocol == 2 else rule


def assert_matches_ip(namespace: Namespace, family: Family) -> rtnetlink.RoutingState:
    rules = parse_ip_rules(family, ip_json(namespace, family, "rule", "show"))
    routes = list(parse_ip_routes(family, ip_json(namespace, family, "route", "show", "table", "all")))
    with namespace.entered():
        routing, managed = rtnetlink.read_routing(family), rtnetlink.read_routing(family, 109)
    assert comparable(map(without_protocol, routing.rules)) == comparable(rules)
    assert comparable(routing.routes) == comparable(routes)
    assert managed.rules == tuple(rule for rule in routing.rules if rule.protocol == 109)
    assert managed.routes == tuple(route for route in routing.routes if route.protocol == 109)
    interfaces = ip_json(namespace, family, "addr", "show", "dev", "lo")
    addresses = [
        normalise_cidr(info["local"], info["prefixlen"]) for link in interfaces for info in link.get("addr_info", ())
    ]
    assert list(routing.loopback) == list(managed.loopback) == addresses
    return routing


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_random_rules_and_routes(pod: Namespace, family: Family, seed: int) -> None:
    rng = random.Random(seed * 2 + family)
    lines = [random_rule_command(rng, family, index) for index in range(60)] + [
        random_route_command(rng, family) for _ in range(120)
    ]
    with pod.entered():  # -force continues after duplicate or invalid entries
        argv = ["ip", f"-{family}", "-force", "-batch", "-"]
        run_command(argv, input="\n".join(lines))
    routing = assert_matches_ip(pod, family)
    assert len(routing.rules) > 50 and len(routing.routes) > 60
    assert_entries_round_trip(pod, family)


def assert_entries_round_trip(namespace: Namespace, family: Family) -> None:
    """Delete and re-add each rule and route, checking that no other entry is affected."""
    before = snapshot(namespace)
    with namespace.entered():
        routing = rtnetlink.read_routing(family)
        entries = [entry for entry in (*routing.rules, *routing.routes) if entry.table not in (254, 255)]
        # Skip IPv6 routes with a gateway. Routes added later may have made the gateway unreachable.
        entries = [entry for entry in entries if family == 4 or not getattr(entry, "gateway", "")]
        for entry in entries:
            routes.apply_changes([RoutingChange("del", entry)])
            remaining = rtnetlink.read_routing(family)
            assert sorted(map(repr, (*remaining.rules, *remaining.routes, entry))) == sorted(
                map(repr, routing.rules + routing.routes)
            )
            routes.apply_changes([RoutingChange("add", entry)])
    assert snapshot(namespace) == before


@pytest.mark.slow
def test_dump_spanning_many_datagrams(pod: Namespace, family: Family) -> None:
    """One datagram holds 32 KiB, which is only a few hundred routes."""
    count = 3000
    base = int(ipaddress.ip_address("11.0.0.0" if family == 4 else "fd77::"))
    lines = [f"route add blackhole {ipaddress.ip_address(base + n)} table 9000 proto 109" for n in range(count)]
    lines += [f"rule add fwmark {n + 1:#x} lookup 9000 pref {n + 200} protocol 109" for n in range(count)]
    run(pod, "ip", f"-{family}", "-batch", "-", text="\n".join(lines))
    routing = assert_matches_ip(pod, family)
    assert (
        sum(route.table == 9000 for route in routing.routes)
        == sum(rule.table == 9000 for rule in routing.rules)
        == count
    )


def test_unusual_loopback_addresses(pod: Namespace) -> None:
    for args in ("127.1.2.3/8", "192.0.2.7/32", "10.7.0.1 peer 10.7.0.2/24", "::6/128 nodad", "::1.2.3.4/120"):
        run(pod, "ip", "addr", "add", *args.split(), "dev", "lo")
    assert "::102:304/120" in assert_matches_ip(pod, 6).loopback
    assert "10.7.0.1/24" in assert_matches_ip(pod, 4).loopback


def test_new_namespace(namespace: Namespace, family: Family) -> None:
    assert_matches_ip(namespace, family)


def test_ipv6_switched_off(pod: Namespace) -> None:
    with pod.entered(), open("/proc/sys/net/ipv6/conf/all/disable_ipv6", "w") as file:
        file.write("1")
    routing = assert_matches_ip(pod, 6)
    assert (routing.routes, routing.loopback) == ((), ())
    with pod.entered():
        assert facts.gather_facts(netns.CURRENT_NAMESPACE).families == (4,)


def test_reading_while_rules_and_routes_change(pod: Namespace, family: Family) -> None:
    """Each unchanged rule appears exactly once in every dump, even while another process adds and deletes rules."""
    stable_rules = [f"rule add fwmark {n + 1:#x} lookup 9000 pref {n + 200} protocol 109" for n in range(300)]
    run(pod, "ip", f"-{family}", "-batch", "-", text="\n".join(stable_rules))
    churn = "".join(f"rule {verb} fwmark 0x9999 lookup 9000 pref 150 protocol 109\n" for verb in ("add", "del") * 4000)
    with pod.entered():
        argv = ["ip", f"-{family}", "-batch", "-"]
        with subprocess.Popen(argv, stdin=subprocess.PIPE, text=True) as writer:
            assert writer.stdin is not None
            writer.stdin.write(churn)
            writer.stdin.close()
            dump_count = 0
            while writer.poll() is None:
                marks = [str(rule.mark) for rule in rtnetlink.read_routing(family, 109).rules if rule.priority >= 200]
                assert len(marks) == len(set(marks)) == 300
                dump_count += 1
        assert dump_count > 0


@pytest.mark.parametrize(
    ("addresses", "expected"),
    [
        ((), (False, False)),
        (("10.0.0.1/24",), (True, False)),
        (("169.254.0.1/16 scope link",), (False, False)),
        (("2001:db8::1/64",), (False, True)),
        (("fd00::1/64", "192.168.0.1/32"), (True, True)),
    ],
)
def test_global_address_detection(
    namespace: Namespace, addresses: tuple[str, ...], expected: tuple[bool, bool]
) -> None:
    links.add_veth(namespace, "eth0", namespace, "far0")
    links.bring_up(namespace, "lo", "eth0", "far0")
    for args in ("192.0.2.1/32 dev lo", "2001:db8::7/128 dev lo", *(f"{address} dev eth0" for address in addresses)):
        run(namespace, "ip", "addr", "add", *args.split())
    with namespace.entered():
        gathered = facts.gather_facts(netns.CURRENT_NAMESPACE)
    assert (gathered.global_ipv4, gathered.global_ipv6) == expected
    assert gathered.families == (4, 6)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "rules",
    [
        ["uidrange 5-9 lookup 7"],
        ["not uidrange 5-9 lookup 7"],
        ["ipproto tcp dport 80 lookup 7"],
        ["sport 1000-2000 lookup main", "lookup 7"],
        ["tos 0x10 lookup 7"],
        ["ipproto udp prohibit"],
        ["nop", "uidrange 5-5 goto 32766", "goto 999", "lookup 7"],
        ["lookup main suppress_prefixlength 0", "lookup 7"],
    ],
    ids="; ".join,
)
def test_simulator_chooses_the_route_that_the_kernel_does(pod, family, rules):
    routes = ["default dev eth0", "default dev eth0 table 7 metric 2000", "default dev far0 table 7"]
    for route in routes:
        run(pod, "ip", f"-{family}", "route", "add", *route.split())
    for priority, rule in enumerate(rules, 10):
        run(pod, "ip", f"-{family}", "rule", "add", "pref", str(priority), *rule.split())
    network = read_network_config(pod)
    far, near = ("203.0.113.9", "10.0.0.9") if family == 4 else ("2001:db8:1::9", "2001:db8::9")
    for address, uid, transport in ((far, 5, (6, 1500, 80)), (far, 0, (17, 3000, 80)), (near, 0, (6, 3000, 81))):
        command = "ip -j route get {} uid {} ipproto {} sport {} dport {}".format(address, uid, *transport)
        answer = run_command(command.split(), namespace=pod)
        expected = "prohibit" if "Permission denied" in answer.stderr else json.loads(answer.stdout)[0]["dev"]
        route = Routing(network, family).find(parse_cidr(address).network, 0, 0, "lo", uid=uid, transport=transport)
        assert (route.link or route.kind) == expected
    for rule in network.policy_rules:
        if 0 < rule.priority < 100:  # the printed form recreates the rule
            run(pod, "ip", f"-{family}", "rule", "del", "pref", str(rule.priority))
            run(pod, "ip", f"-{family}", "rule", "add", *str(rule).split())
    assert read_network_config(pod).policy_rules == network.policy_rules


def test_an_interface_without_an_address_borrows_that_of_the_oldest_one(namespace):
    for command in (
        "link add old index 90 up type veth peer name bare",
        "link add new index 50 up type veth peer name other",
        "link set bare up",
        "addr add 10.2.0.1/24 dev new",
        "addr add 10.1.0.1/24 dev old label old:1",
        "route add default dev bare",
    ):
        run(namespace, "ip", *command.split())
    (route,) = json.loads(run_command(("ip", "-j", "route", "get", "203.0.113.9"), namespace=namespace).stdout)
    source = Routing(read_network_config(namespace), 4).default_source(parse_cidr("203.0.113.9").network, 0, 0)
    assert str(ipaddress.ip_address(source)) == route["prefsrc"] == "10.1.0.1"
