"""The one decision function, over the rules of several specs."""

from random import Random

import pytest

from meshnet.core.compiler.intent.host import written_captures
from meshnet.core.compiler.meaning import predict_intent, selects
from meshnet.core.compiler.overlap import check_overlaps
from meshnet.core.compiler.pipeline import compile_policy, translate
from meshnet.core.model.cidr import parse_address
from meshnet.core.model.confinement import confinement
from meshnet.core.model.decision import NOT_LOOKED_UP, Verdict, decide, decide_query
from meshnet.core.model.facts import Facts
from meshnet.core.model.flow import Flow
from meshnet.core.model.host_spec import HostProxy
from meshnet.core.model.name_policy import Address, Treatment
from meshnet.core.model.value import replace
from meshnet.proxy.local_addresses import as_remote
from tests.netns.rigging.specs import host, spec
from tests.random_hosts import random_flow, random_specs
from tests.seed import SEED

NAMES, VIA = "to: {domains: ['*.test']}, action: proxy", "to: {domains: ['*.test']}, action: proxy, via: far"
REJECT, VPN = "action: reject", "to: {interfaces: [wg0]}, action: direct"
NO_TEN, ONLY_TEN = "to: {cidrs: [10.0.0.0/8]}, action: reject", "to: {cidrs: [10.0.0.0/8]}, action: direct"
TEN_BY_VPN = "to: {cidrs: [10.0.0.0/8], interfaces: [wg0]}, action: direct"
TEN, FAR = as_remote("10.0.0.1"), as_remote("203.0.113.9")


def specs(*lists):
    header = "upstreams: {far: {url: 'socks5://192.0.2.7'}}\nrules:\n"
    texts = ("".join(f"- {{from: {{users: [7]}}, {rule}}}\n" for rule in rules) for rules in lists)
    return [host(f"name: {name}\n{header}{text}") for name, text in zip("abc", texts, strict=False)]


def sender(*lists):
    proxies = compile_policy(specs(*lists), Facts()).proxies.values()
    (group,) = (group for proxy in proxies for group in proxy.groups() if group.uses_names)
    return group


def to(address, uid=7):
    return Flow("out", 4, "tcp", 1, parse_address(address)[1], 80, "eth0", uid, uid)


@pytest.mark.parametrize(
    ("lists", "expected"),
    [
        ([[NAMES, NO_TEN]], "RELAY RELAY RELAY"),
        ([[NO_TEN, VIA]], "LOOK_UP REJECT RELAY"),
        ([[VIA], [NO_TEN]], "LOOK_UP REJECT RELAY"),
        ([[VIA], [REJECT]], "REJECT REJECT REJECT"),
        ([[NAMES], [ONLY_TEN, REJECT]], "LOOK_UP RELAY REJECT"),
        ([[NAMES], [ONLY_TEN, "to: {domains: [b.org]}, action: proxy", REJECT]], "REJECT REJECT REJECT"),
        ([[NAMES], ["to: {cidrs: [10.0.0.0/8]}, action: tproxy, port: 9"]], "RELAY REJECT RELAY"),
        ([[VIA], [VPN, REJECT]], "RELAY RELAY RELAY"),
        ([[VIA], [TEN_BY_VPN, NO_TEN]], "LOOK_UP REJECT RELAY"),
        ([[VIA], ["to: {domains: ['a.test:80']}, action: reject"]], "REJECT REJECT REJECT"),
        ([[VIA], ["to: {ports: [25]}, action: reject"]], "RELAY RELAY RELAY"),
    ],
)
def test_a_name_before_and_after_its_lookup(lists, expected):
    group = sender(*lists)
    verdicts = [decide(group, "a.test", address, 80, "tcp").verdict.name for address in (None, TEN, FAR)]
    assert verdicts == expected.split()


@pytest.mark.parametrize(
    ("addresses", "port", "expected"),
    [("real", 80, "LOOK_UP REJECT RELAY"), ("real", 81, "RELAY RELAY RELAY"), ("synthetic", 80, "RELAY RELAY RELAY")],
)
def test_a_later_rejection_of_real_addresses_holds_for_another_specs_upstream(addresses, port, expected):
    listed = "to: {domains: ['*.test']}, action: direct"
    closed = "to: {cidrs: [10.0.0.0/8], ports: [80]}, action: reject"
    proxying, rejecting = specs([VIA], [listed, closed])
    rejecting = replace(rejecting, names=replace(rejecting.names, addresses=addresses))
    proxies = compile_policy([proxying, rejecting], Facts()).proxies.values()
    (group,) = (group for proxy in proxies for group in proxy.groups() if group.uses_names)
    verdicts = [decide(group, "a.test", address, port, "tcp").verdict.name for address in (None, TEN, FAR)]
    assert verdicts == expected.split()


def test_only_an_allowlist_of_addresses_insists_on_the_lookup():
    assert not decide(sender([VIA], [NO_TEN]), "a.test", None, 80, "tcp").refusal
    assert decide(sender([VIA], [ONLY_TEN, REJECT]), "a.test", None, 80, "tcp").refusal == "rules[1] of b rejects it"


def test_an_allowed_network_gets_no_name_looked_up():
    group = sender([ONLY_TEN, NAMES, REJECT])
    assert decide_query(group, "secret.org").treatment is Treatment.REJECT
    assert NOT_LOOKED_UP in decide(group, "secret.org", None, 80, "tcp").refusal


def test_an_upstream_takes_precedence_and_a_listed_name_before_any():
    group = sender([NAMES], ["action: proxy, via: far"], ["to: {domains: [a.test]}, action: proxy, via: far"])
    assert [decide(group, name, None, 80, "tcp").via for name in ("a.test", "b.test")] == ["far of c", "far of b"]


@pytest.mark.parametrize("other", [[VIA, REJECT], ["to: {cidrs: [10.0.0.0/8]}, action: proxy, via: far"]])
def test_specs_share_a_senders_dns(other):
    check_overlaps(translate(specs([NAMES], other), Facts()).captures)


@pytest.mark.parametrize(
    ("rules", "direct", "indirect"),
    [
        ([NAMES, VPN, REJECT], True, True),
        ([VPN, NAMES, REJECT], True, True),
        ([TEN_BY_VPN, NAMES, REJECT], False, False),
        ([NAMES, VPN, "action: proxy, via: far"], False, False),
        (["to: {domains: [a.test]}, action: direct", VPN, REJECT], False, True),
        (["to: {domains: [a.test], ports: [80], interfaces: [wg0]}, action: direct", REJECT], True, True),
        (["to: {cidrs: [203.0.113.9], ports: [53]}, action: direct", NAMES, VPN, REJECT], True, False),
    ],
)
def test_what_interfaces_confine(rules, direct, indirect):
    group = sender(rules)
    assert bool(confinement(group, "a.test", is_indirect=False).limits(FAR, "tcp", 80)) == direct
    assert bool(confinement(group, "a.test", is_indirect=True).limits(FAR, "udp", 53)) == indirect


def test_the_interfaces_of_a_name_open_no_resolver():
    exits = ("domains: [a.test], interfaces: [wan0]", "interfaces: [wg0]")
    group = sender([*(f"to: {{{one}}}, action: direct" for one in exits), "action: reject"])
    ((rule,),) = confinement(group, "a.test", is_indirect=True).limits(FAR, "udp", 53)
    assert rule.interfaces == ("wg0",)


def test_a_reject_passes_synthetic_addresses_only_on_their_way_to_the_proxy():
    names = host(f"name: a\nproxy: {{users: [8]}}\nrules: [{{from: {{users: [7, 8]}}, {NAMES}}}]")
    intent = translate([names, host("name: b\nrules: [{from: {users: [7-9]}, action: reject}]")], Facts())
    results = [predict_intent(intent, to("198.18.9.9", uid)).disposition for uid in (7, 8, 9)]
    assert results == ["outbound-proxy", "rejected", "rejected"]


def test_an_interceptions_reject_holds_in_the_proxy():
    outbound = "{cidrs: [192.0.2.0/24], excludeCidrs: [10.0.0.0/8], otherwise: reject}"
    pod = spec(f"outbound: {outbound}")
    (group,) = compile_policy([*specs([NAMES]), pod], Facts()).proxies["a"].groups()
    assert [decide(group, "a.test", one, 80, "tcp").verdict for one in (TEN, FAR)] == [Verdict.RELAY, Verdict.REJECT]


def test_a_port_stays_when_another_spec_selects_all_of_its_senders():
    assert sender([NAMES]).port == sender([NAMES], [NO_TEN]).port


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_a_name_reaches_exactly_the_addresses_that_the_other_specs_leave_open(seed):
    random, outcomes = Random(f"{SEED} {seed}"), set()
    everyone = (f"- {{from: {{{key}}}, {NAMES}}}\n" for key in ("users: ['*']", "cidrs: [any]"))
    names = host(f"name: names\nrules:\n{''.join(everyone)}")
    for _ in range(12):
        others = [replace(one, proxy=HostProxy()) for one in random_specs(random, ())]
        others = [replace(one, rules=tuple(filter(_is_plain, one.rules))) for one in others]
        proxy = compile_policy([names, *others], Facts()).proxies["names"]
        lists = [written_captures(one, Facts()).captures for one in others]
        anywhere = written_captures(host("rules: [{action: direct}]"), Facts()).captures
        for flow in (random_flow(random, ()) for _ in range(80)):
            group = proxy.group_of(flow)
            if group and flow.transport != "icmp" and any(selects(one.selector, flow) for one in anywhere):
                actions = {
                    next((one.action for one in some if selects(one.selector, flow)), "direct") for some in lists
                }
                address = Address(flow.family, flow.destination)
                decision = decide(group, "a.test", address, flow.port, flow.transport, flow.family)
                assert (decision.verdict is Verdict.RELAY) == (actions == {"direct"}), (others, flow)
                outcomes.add(decision.verdict)
    assert outcomes == {Verdict.RELAY, Verdict.REJECT}


def _is_plain(rule):
    return rule.action != "forward" and not rule.to.interfaces
