"""The proxy follows the later rules for what an earlier one leaves to them: another family, or another route."""

import pytest

from meshnet.core.compiler.pipeline import compile_policy
from meshnet.core.model.cidr import parse_address
from meshnet.core.model.confinement import confinement
from meshnet.core.model.decision import Verdict, decide, decide_answer
from meshnet.core.model.facts import Facts
from meshnet.core.model.name_policy import Address
from meshnet.host.user_files import parse_spec

IPV4 = Address(*parse_address("203.0.113.9"), "remote")
IPV6 = Address(*parse_address("2001:db8::9"), "remote")


def group_of(*rules, head=""):
    lines = "".join(f"- {{from: {{interfaces: [lan0]}}, {rule}}}\n" for rule in rules)
    spec = parse_spec(f"apiVersion: meshnet/v1\nkind: Host\n{head}\nrules:\n{lines}", "spec")
    return next(iter(compile_policy((spec,), Facts()).proxies[spec.name].groups()))


@pytest.mark.parametrize("cidrs", ["any", "203.0.113.0/24, '2001:db8::/32'"])
@pytest.mark.parametrize(("server", "forwarded", "other"), [("10.0.0.1", IPV4, IPV6), ("fd00::1", IPV6, IPV4)])
def test_a_forward_to_one_address_leaves_the_other_family_to_the_proxy(cidrs, server, forwarded, other):
    group = group_of(f"to: {{cidrs: [{cidrs}], ports: [80]}}, action: forward, address: ['{server}']", "action: proxy")
    assert decide(group, None, other, 80, "tcp").verdict is Verdict.RELAY
    assert decide(group, None, forwarded, 80, "tcp").verdict is Verdict.REJECT


@pytest.mark.parametrize(
    ("later", "verdict"),
    [
        ("to: {domains: ['*']}, action: proxy, via: out", Verdict.RELAY),
        ("to: {domains: [a.test]}, action: reject", Verdict.RELAY),
        ("to: {domains: [a.test]}, action: proxy", Verdict.RELAY),
        ("action: reject", Verdict.ADMIT),
    ],
)
def test_a_name_for_a_vpn_keeps_its_real_address_only_if_the_kernel_can_do_the_rest(later, verdict):
    head = "names: {addresses: real}\nupstreams: {out: {url: 'socks5://192.0.2.1:1080'}}"
    group = group_of("to: {domains: [a.test], interfaces: [wg0]}, action: direct", later, head=head)
    assert decide_answer(group, "a.test", IPV4).verdict is verdict


@pytest.mark.parametrize("interfaces", ["", ", interfaces: [wan0]"])
def test_a_name_for_a_vpn_is_also_admitted_by_the_rule_for_its_other_routes(interfaces):
    group = group_of(
        "to: {domains: [a.test], interfaces: [wg0]}, action: direct",
        f"to: {{domains: ['*.test']{interfaces}}}, action: direct",
        "action: reject",
        head="names: {addresses: real}",
    )
    assert decide_answer(group, "a.test", IPV4).sets == (group.rules[0].admits, group.rules[1].admits)


def test_a_rule_after_the_rejection_of_a_name_does_not_admit_it():
    group = group_of(
        "to: {domains: [a.test], interfaces: [wg0]}, action: direct",
        "to: {domains: [a.test]}, action: reject",
        "to: {domains: ['*.test']}, action: direct",
        "action: reject",
        head="names: {addresses: real}",
    )
    assert group.rules[2].admits not in decide_answer(group, "a.test", IPV4).sets


@pytest.mark.parametrize(
    ("allowed", "rejected", "is_confined"),
    [
        ("any", "cidrs: [any]", True),
        ("any", "ports: [443]", True),
        ("'::/0'", "cidrs: [any]", True),
        ("'::/0'", "cidrs: ['::/0']", True),
        ("any", "ports: [25]", False),
    ],
)
def test_a_connection_that_needs_a_vpn_reaches_its_upstream_only_through_it(allowed, rejected, is_confined):
    header = "apiVersion: meshnet/v1\nkind: Host\n"
    lan = "from: {interfaces: [lan0]}"
    proxy = f"""{header}name: proxy
upstreams: {{out: {{url: 'socks5://203.0.113.9:1080'}}}}
rules: [{{{lan}, action: proxy, via: out}}]"""
    vpn = f"""{header}name: vpn
rules:
- {{{lan}, to: {{cidrs: [{allowed}], interfaces: [wg0]}}, action: direct}}
- {{{lan}, to: {{{rejected}}}, action: reject}}"""
    specs = parse_spec(proxy, "proxy"), parse_spec(vpn, "vpn")
    (group,) = compile_policy(specs, Facts()).proxies["proxy"].groups()
    decision = decide(group, None, IPV6, 443, "tcp")
    assert decision.via == "out"
    way = confinement(group, None, is_indirect=True, confining=decision.confining)
    assert bool(way.limits(IPV4, "tcp", 1080)) == is_confined


@pytest.mark.parametrize(("proxied", "exempt_through"), [("203.0.113.0/24", ("wan0",)), ("any", ())])
def test_a_route_exempts_a_resolved_address_unless_an_upstream_has_the_name(proxied, exempt_through):
    group = group_of(
        "to: {domains: [a.test], ports: [25]}, action: reject",
        "to: {cidrs: [203.0.113.9], interfaces: [wan0]}, action: direct",
        f"to: {{cidrs: [{proxied}]}}, action: proxy, via: out",
        head="upstreams: {out: {url: 'socks5://192.0.2.1:1080'}}",
    )
    decision = decide(group, "a.test", IPV4, 443, "tcp")
    assert (decision.via, decision.direct_through) == ("out", exempt_through)


@pytest.mark.parametrize(("allowed", "is_confined"), [("domains: [a.test]", True), ("cidrs: [any]", False)])
def test_the_rejection_of_a_name_confines_its_lookup_only_after_a_rule_for_that_name(allowed, is_confined):
    group = group_of(
        f"to: {{{allowed}, interfaces: [wg0]}}, action: direct",
        "to: {domains: [a.test], ports: [53, 443]}, action: reject",
    )
    way = confinement(group, "a.test", is_indirect=True)
    assert bool(way.limits(IPV4, "udp", 53)) == is_confined


@pytest.mark.parametrize(("later", "is_confined"), [("domains: [a.test]", False), ("cidrs: [any]", True)])
def test_the_lookup_of_an_exempt_name_is_confined_only_by_rules_for_its_resolver(later, is_confined):
    group = group_of(
        "to: {domains: ['*.test']}, action: direct",
        f"to: {{{later}, interfaces: [wg0]}}, action: direct",
        f"to: {{{later}}}, action: reject",
    )
    way = confinement(group, "a.test", is_indirect=True)
    assert bool(way.limits(IPV4, "udp", 53)) == is_confined
