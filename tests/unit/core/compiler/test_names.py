"""Whose DNS meshnet's proxy gets, and which rules it is given."""

import pytest

from meshnet.core.compiler.intent.combine import policy_of
from meshnet.core.compiler.intent.host import own_proxy
from meshnet.core.compiler.intent.real_addresses import with_admitted
from meshnet.core.compiler.intent.sender_overlap import common_senders
from meshnet.core.compiler.meaning import predict_intent
from meshnet.core.compiler.pipeline import translate
from meshnet.core.model.captures import Selector
from meshnet.core.model.cidr import parse_address
from meshnet.core.model.facts import Facts
from meshnet.core.model.flow import Flow
from meshnet.core.model.names import admitted_set_name
from meshnet.core.model.value import replace
from tests.netns.rigging import specs
from tests.unit.core.compiler.short_hosts import host

USER = "from: {users: [1]}"
NAME = "to: {domains: [a.test]}"


def prediction(intent, port, transport="tcp", uid=1, to="203.0.113.1"):
    family, address = parse_address(to)
    return predict_intent(intent, Flow("out", family, transport, 9, address, port, "eth0", uid, 0))


def through(url, rule, name="a"):
    return specs.host(
        f"name: {name}\nupstreams: {{out: {{url: '{url}'}}}}\nrules: [{{{USER}, {rule}, action: proxy, via: out}}]"
    )


@pytest.mark.parametrize(("ports", "reason"), [("1-100", "rules[0]"), ("80", "rules")])
def test_only_a_sender_with_domains_loses_its_dns_to_the_proxy(ports, reason):
    spec = host(
        f"{USER}, to: {{cidrs: [203.0.113.0/24], ports: [{ports}]}}, transport: tcp, action: proxy",
        f"from: {{users: [2]}}, {NAME}, action: reject",
    )
    intent = translate([spec], Facts())
    assert prediction(intent, 53).reason == reason
    assert prediction(intent, 53, "udp").disposition == "direct"
    assert prediction(intent, 53, "udp", uid=2).disposition == "outbound-proxy"
    assert prediction(intent, 80, uid=2).disposition == "direct"


def test_udp_is_rejected_if_the_upstream_cannot_carry_it():
    intent = translate([through("http://192.0.2.7:3128", "to: {ports: [443]}")], Facts())
    assert [prediction(intent, 443, transport).disposition for transport in ("tcp", "udp")] == [
        "outbound-proxy",
        "rejected",
    ]


def test_the_spec_that_relays_answers_the_dns_of_shared_senders():
    blocklist = host(f"{USER}, {NAME}, action: reject")
    relay = through("socks5://192.0.2.7:1080", NAME, name="z")
    assert prediction(translate([blocklist, relay], Facts()), 53, "udp").spec == "z"


def test_the_proxy_learns_the_order_of_upstreams():
    upstreams = "{a: {url: 'socks5://192.0.2.7:1'}, b: {url: 'socks5://192.0.2.7:2'}}"
    spec = specs.host(f"upstreams: {upstreams}\nrules: [{{{USER}, action: proxy, via: [b, a]}}]")
    (group,) = own_proxy(spec, Facts()).groups()
    assert group.is_local
    assert [(rule.via, rule.fallbacks) for rule in group.rules] == [("b", ("a",))]


@pytest.mark.parametrize(("address", "size"), [("203.0.113.1", 4), ("2001:db8::1", 16)])
def test_a_real_address_passes_once_it_is_admitted(address, size):
    rules = f"[{{{USER}, {NAME}, transport: tcp, action: direct}}, {{{USER}, action: reject}}]"
    spec = specs.host(f"names: {{addresses: real}}\nrules: {rules}")
    (group,) = own_proxy(spec, Facts()).groups()
    family, number = parse_address(address)
    intent = translate([spec], Facts())
    live = with_admitted(intent, lambda: {admitted_set_name(group.rules[0].admits, family): [number.to_bytes(size)]})
    assert prediction(intent, 443, to=address).disposition == "rejected"
    assert prediction(live, 443, to=address).disposition == "direct"
    assert prediction(live, 443, "udp", to=address).disposition == "rejected"


def test_common_senders_have_the_narrower_interfaces_and_the_shared_devices():
    first = Selector("in", ("lan+", "wg0"), macs=("a", "b"))
    second = Selector("in", ("lan0", "wg+"), macs=("b", "c"))
    assert common_senders(first, second) == Selector("in", ("wg0", "lan0"), macs=("b",))


def test_the_spec_with_a_password_from_the_command_line_answers_first():
    first, last = (through("socks5://192.0.2.7:1080", NAME, name) for name in "az")
    last = replace(last, upstreams=(replace(last.upstreams[0], user="alice"),))
    assert prediction(translate([first, last], Facts()), 53, "udp").spec == "z"


def test_only_the_proxys_clients_need_a_port():
    rules = [f"from: {{users: [{uid}]}}, action: proxy" for uid in range(1, 201)]
    assert len(own_proxy(host("from: {users: [900]}, action: reject", *rules), Facts()).ports()) == 200


def foreign_rules(pod, *hosts):
    """Return what the proxy of a spec for user 1 learns about the other specs."""
    policy = policy_of(pod, (4, 6), [host(f"{USER}, {NAME}, action: proxy"), *hosts], Facts())
    return [rule for rules in policy.proxies["a"].groups()[-1].others for rule in rules]


def test_the_proxy_ignores_another_specs_exemption_that_overrules_nothing():
    other = host(f"{USER}, to: {{ports: [25]}}, action: reject", f"{USER}, action: direct", name="b")
    assert [rule.action for rule in foreign_rules(None, other)] == ["reject"]


def test_the_proxy_learns_that_a_sealed_pod_still_reaches_itself():
    rules = foreign_rules(specs.spec("outbound: {mode: none, otherwise: reject}"))
    assert [rule.action for rule in rules if rule.destinations.own] == ["direct"]


@pytest.mark.parametrize(
    ("rule", "is_exempt"),
    [
        (f"{USER}, action: reject", True),
        (f"{USER}, action: redirect, port: 9", False),
        ("from: {users: [2]}, action: reject", False),
    ],
)
def test_only_a_rejection_of_the_same_senders_lets_synthetic_addresses_pass(rule, is_exempt):
    policy = policy_of(None, (4, 6), [host(f"{USER}, {NAME}, action: proxy"), host(rule, name="b")], Facts())
    _, other = policy.capture_lists()
    assert any(capture.action == "direct" for capture in other.captures) == is_exempt
