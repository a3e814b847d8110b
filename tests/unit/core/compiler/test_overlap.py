"""Rules that never match, and specs that capture the same packet."""

import itertools
import random

import pytest

from meshnet.core.compiler import packet_space
from meshnet.core.compiler.intent.host import host_captures
from meshnet.core.compiler.intent.interception import all_captures
from meshnet.core.compiler.meaning import predict_intent, selects
from meshnet.core.compiler.overlap import check_overlaps, find_overlaps, unmatchable_rules
from meshnet.core.compiler.pipeline import translate
from meshnet.core.model.captures import Addresses
from meshnet.core.model.cidr import parse_address, parse_cidr
from meshnet.core.model.errors import SpecError
from meshnet.core.model.facts import Facts
from meshnet.core.model.flow import Flow
from meshnet.core.model.host_spec import HostProxy, HostRule, HostSpec, Senders, Targets
from meshnet.core.model.spec import IdRange, Spec, port
from tests.unit.core.compiler.short_hosts import LAN, TPROXY, host


def warnings(spec, own=()):
    return unmatchable_rules(host_captures(spec, Facts()), spec.source, Addresses.of(map(parse_cidr, own)))


def overlaps(*specs, own=()):
    lists = [host_captures(spec, Facts()) for spec in specs]
    try:
        check_overlaps(lists, {spec.name: spec.source for spec in specs}, Addresses.of(map(parse_cidr, own)))
    except SpecError as error:
        return list(error.problems)
    return []


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        (
            [f"from: {{interfaces: [lan+]}}, {TPROXY}", f"{LAN}, to: {{ports: [443]}}, action: reject"],
            "a.yaml:7: rules[1]: can never match: its traffic is already decided by rules[0] (line 6); move it up",
        ),
        (
            [f"{LAN}, transport: {name}, {TPROXY}" for name in ("tcp", "udp", "all")],
            "decided by rules[0] (line 6) and rules[1] (line 7);",
        ),
        (["from: {users: [5]}, action: reject"], "decided by proxy.users (line 4); narrow proxy"),
        (["from: {cidrs: [10.0.0.0/8]}, to: {cidrs: ['2001:db8::/32']}, action: reject"], "share a family"),
        ([f"{LAN}, {TPROXY}", "to: {cidrs: [private]}, action: direct"], "rules[1]: exempts nothing"),
        ([f"{LAN}, {TPROXY}", "from: {macs: ['02:00:00:00:00:50']}, action: direct"], "comes after rules[0] (line 6)"),
    ],
)
def test_a_rule_that_is_never_reached_gets_a_warning(rules, expected):
    (warning,) = warnings(host(*rules, proxy="{users: [5]}"))
    assert expected in warning


@pytest.mark.parametrize(
    "order", [("host", "192.168.1.1"), ("private", "host"), ("any", "host"), ("any", "224.0.0.251")]
)
def test_the_hosts_addresses_never_hide_a_rule(order):
    spec = host(*(f"{LAN}, to: {{cidrs: [{cidr}]}}, {TPROXY}" for cidr in order))
    assert warnings(spec) == warnings(spec, own=["192.168.1.1"]) == []


def test_a_warning_says_if_it_depends_on_unknown_addresses():
    spec = host(f"{LAN}, {TPROXY}", f"{LAN}, to: {{cidrs: [192.168.1.1]}}, {TPROXY}")
    assert "none of the host's own addresses" in warnings(spec)[0]
    assert warnings(spec, own=["10.0.0.1"])[0].endswith("or remove the rule")
    assert warnings(spec, own=["192.168.1.1"]) == []


def test_an_overlap_shows_the_packet_and_both_rules():
    first = host("to: {ports: [1-442]}, action: direct", f"{LAN}, {TPROXY}")
    second = host("from: {cidrs: [10.1.0.0/16]}, to: {ports: [80, 8080]}, action: redirect, port: 2", name="b")
    assert overlaps(first, second) == [
        "two specs capture the same packet, TCP from 10.1.0.1 on lan0 to 203.0.113.1 port 8080: "
        "rules[1] of a (a.yaml:7, tproxy to port 1) and rules[0] of b (b.yaml:6, redirect to port 2)"
    ]
    assert overlaps(first, second, host(f"{LAN}, to: {{ports: [8080]}}, action: reject", name="c")) == []


def test_host_meets_a_cidr_only_at_an_address_of_the_host():
    first = host(f"{LAN}, to: {{cidrs: [host]}}, {TPROXY}")
    second = host(f"{LAN}, to: {{cidrs: [private]}}, {TPROXY}", name="b")
    assert overlaps(first, second) == overlaps(first, second, own=["198.51.100.1"]) == []
    assert "to 10.0.0.1 (this host) port" in overlaps(first, second, own=["10.0.0.1"])[0]
    assert "address of this host" in overlaps(first, host(f"{LAN}, to: {{cidrs: [host]}}, {TPROXY}", name="b"))[0]


def test_an_interception_overlaps_with_a_host():
    lists = [all_captures(Spec(), (4,)), host_captures(host(f"from: {{users: [1337, 2000]}}, {TPROXY}"), Facts())]
    (overlap,) = find_overlaps(lists)
    assert (overlap.packet["users"], overlap.first[1].origin) == (2000, "outbound.cidrs")


def test_a_search_that_runs_out_of_steps_claims_nothing(monkeypatch):
    monkeypatch.setattr(packet_space, "MAX_STEPS", 5)
    spec = host(f"{LAN}, {TPROXY}", f"{LAN}, {TPROXY}")
    assert warnings(spec) == []
    assert "cannot tell" in overlaps(spec, host(f"{LAN}, {TPROXY}", name="b"))[0]


MAC, OWN = "02:00:00:00:00:01", "10.1.0.1"
TARGETS = ["any", "host", *map(parse_cidr, ("10.0.0.0/8", "10.1.0.0/16", "127.0.0.0/8", "224.0.0.0/4", "fd00::/8"))]
REMOTE = ["10.0.0.2", "10.1.0.2", "8.8.8.8", "224.0.0.1", "fd00::2", "2001:db8::2"]
LOCAL = [OWN, "198.51.100.1", "2001:db8::1"]


def random_spec(rng, name):
    def some(*choices):
        return tuple(rng.sample(choices, rng.choice([0, 0, 1, 1, min(2, len(choices))])))

    def rule():
        action = rng.choice(["tproxy", "tproxy", "redirect", "reject", "direct"])
        senders = rng.choice(
            [
                Senders(some("lan0", "lan+"), some(TARGETS[2]) or ("any",), some(MAC)),
                Senders(users=some(IdRange(1, 1), IdRange(1, 2)) or ("*",), cgroups=some("a", "a/b")),
                *[Senders()] * (action == "direct"),
            ]
        )
        return HostRule(action, senders, Targets(some(*TARGETS), (), some(port(53))), rng.choice([None, "udp"]), 1)

    return HostSpec(name, HostProxy(users=some(IdRange(2, 2))), tuple(rule() for _ in range(rng.randint(1, 4))))


def all_flows():
    for text, transport, number in itertools.product([*REMOTE, *LOCAL, "127.0.0.1"], ("tcp", "udp", "icmp"), (53, 80)):
        family, address = parse_address(text)
        sources = [parse_address(text)[1] for text in (["10.0.0.9", "192.0.2.9"] if family == 4 else ["2001:db8::9"])]
        for source, interface, mac in itertools.product(sources, ("lan0", "lan1", "wan"), (MAC, None)):
            if text != "127.0.0.1":
                yield Flow(
                    "in", family, transport, source, address, number, interface, forwarded=text in REMOTE, mac=mac
                )
        for uid, cgroup in itertools.product((1, 2, 3), ("", "a", "a/b")):
            interface = "wan" if text in REMOTE else "lo"
            yield Flow("out", family, transport, sources[0], address, number, interface, uid, 0, cgroup=cgroup)


def first_match(captures, flow):
    return next((one for one in (*captures.proxy, *captures.captures) if selects(one.selector, flow)), None)


@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(4, 150))])
def test_the_search_agrees_with_trying_every_packet(seed):
    rng = random.Random(seed)
    specs = [random_spec(rng, name) for name in "abc"]
    intent, own = translate(specs, Facts()), Addresses.of([parse_cidr(OWN)])
    lists = [host_captures(spec, Facts()) for spec in specs]
    reached, clashing = set(), set()
    for flow in all_flows():
        matches = [(captures.name, one) for captures in lists if (one := first_match(captures, flow))]
        reached.update((name, one.origin) for name, one in matches)
        takers = [(name, one.origin) for name, one in matches if one.is_proxied]
        if takers[1:] and predict_intent(intent, flow).disposition == "outbound-proxy":
            clashing.update(takers[:-1])
    assert {(overlap.first[0], overlap.first[1].origin) for overlap in find_overlaps(lists, own)} == clashing
    for spec in specs:
        origins = {f"rules[{index}]" for index in range(len(spec.rules))}
        reported = {text.split(":")[0] for text in warnings(spec, [OWN]) if "can never match" in text}
        assert reported == {origin for origin in origins if (spec.name, origin) not in reached}


@pytest.mark.parametrize(
    ("first", "second", "packet"),
    [
        ("from: {users: [1-2000]}", "from: {groups: [1-2000]}", "uid 1000 with gid 1000 to 203.0.113.1 port 443"),
        ("from: {users: [0]}", "from: {groups: [0]}, to: {ports: [1]}", "uid 0 with gid 0 to 203.0.113.1 port 1"),
        (LAN, f"{LAN}, to: {{ports: [400-443]}}", "port 443"),
        (LAN, "from: {cidrs: [0.0.0.0]}", "from 0.0.0.0 on lan0"),
    ],
)
def test_the_example_is_the_most_ordinary_packet_that_both_take(first, second, packet):
    (problem,) = overlaps(host(f"{first}, {TPROXY}"), host(f"{second}, {TPROXY}", name="b"))
    assert packet in problem


@pytest.mark.parametrize("address", ["10.0.0.1", "255.255.255.255"])
def test_any_host_is_neither_this_one_nor_a_broadcast(address):
    second = host(f"{LAN}, to: {{cidrs: [{address}]}}, {TPROXY}", name="b")
    assert overlaps(host(f"{LAN}, {TPROXY}"), second, own=["10.0.0.1"]) == []


@pytest.mark.parametrize(("count", "ending"), [(3, "and rules[2] (line 8);"), (4, "and 1 more;")])
def test_a_warning_names_at_most_three_rules(count, ending):
    port_lists = [*range(1, count + 1), f"1-{count}"]
    (warning,) = warnings(host(*(f"{LAN}, to: {{ports: [{ports}]}}, {TPROXY}" for ports in port_lists)))
    assert ending in warning


def test_an_exemption_that_still_overrules_a_later_rule_is_useful():
    assert (
        warnings(host(f"{LAN}, {TPROXY}", "to: {ports: [22]}, action: direct", "from: {users: [1]}, action: reject"))
        == []
    )


def test_a_rule_with_unknown_addresses_gets_no_warning():
    spec = host(f"{LAN}, {TPROXY}", f"{LAN}, {TPROXY}")
    assert unmatchable_rules(host_captures(spec, Facts()), spec.source, unknown=["rules[1]"]) == []


def test_an_exemption_that_no_later_rule_would_meet_is_reported():
    (warning,) = warnings(
        host(
            f"{LAN}, {TPROXY}",
            "to: {ports: [22]}, action: direct",
            "from: {users: [1]}, to: {ports: [25]}, action: reject",
        )
    )
    assert "rules[1]: exempts nothing" in warning


def test_an_arriving_packet_never_has_a_loopback_source():
    (warning,) = warnings(host("from: {cidrs: [127.0.0.1]}, action: reject"))
    assert "no packet has such a source" in warning
