"""The captures for ``action: proxy`` must mean what the rules say, and lead to a group with the sender's own rules."""

from random import Random

import pytest

from meshnet.core.compiler.intent.host import own_proxy, written_captures
from meshnet.core.compiler.meaning import predict_intent, selects
from meshnet.core.compiler.pipeline import translate
from meshnet.core.model.decision import decide_query
from meshnet.core.model.errors import SpecError
from meshnet.core.model.facts import Facts
from meshnet.core.model.host_spec import HostProxy
from meshnet.core.model.name_policy import Treatment
from meshnet.core.model.own_proxy import SYNTHETIC_CIDRS, Upstream
from meshnet.core.model.value import replace
from tests.netns.rigging.specs import host
from tests.random_hosts import random_flow, random_specs
from tests.seed import SEED

UPSTREAMS = (Upstream("socks", "socks5://192.0.2.7:1080"), Upstream("http", "http://192.0.2.7:3128"))
CGROUPS = ("a", "a/b", "c")


def with_own_proxy(random, spec):
    def change(rule):
        if rule.action in ("tproxy", "redirect"):
            via = random.choice([None, "socks", *["http"] * (rule.transport != "udp")])
            rule = replace(rule, action="proxy", port=None, via=via)
        has_domains = rule.action != "forward" and random.random() < 0.2
        return replace(rule, to=replace(rule.to, domains=("a.test",) * has_domains))

    return replace(spec, proxy=HostProxy(), rules=tuple(map(change, spec.rules)), upstreams=UPSTREAMS)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_random_specs(seed):
    random, proxied = Random(f"{SEED} {seed}"), 0
    for _ in range(25):
        spec = with_own_proxy(random, random_specs(random, CGROUPS)[0])
        intent, written = translate([spec], Facts()), written_captures(spec, Facts()).captures
        groups = {group.port: group for group in own_proxy(spec, Facts()).groups()}
        for flow in (random_flow(random, CGROUPS) for _ in range(60)):
            if random.random() < 0.2:
                flow = replace(flow, destination=SYNTHETIC_CIDRS[flow.family == 6].network + 999, forwarded=True)
            prediction = predict_intent(intent, flow)
            group = groups.get(prediction.port)
            if group is not None:
                proxied += 1
                senders = (replace(one.selector, transports=None, destinations=None, ports=None) for one in written)
                own = {one.origin for one, sender in zip(written, senders, strict=True) if selects(sender, flow)}
                forwards = {one.origin for one in written if one.action == "forward"}  # their sources have one family
                origins = {rule.origin for rule in group.rules}
                assert origins - forwards <= own
                final = next((rule.origin for rule in group.rules if rule.takes_every_name), None)
                assert all(final and missing > final for missing in own - origins - forwards), "only hidden rules"
            if prediction.reason in ("proxy.dns", "proxy.names") and prediction.disposition != "direct":
                assert flow.port == 53 or SYNTHETIC_CIDRS[flow.family == 6].contains(flow.family, flow.destination)
                continue
            capture = next((one for one in written if selects(one.selector, flow)), None)
            expected = {"reject": "rejected", "forward": "redirected"}.get(capture and capture.action, "direct")
            if capture and capture.action == "proxy":
                via = spec.rules[int(capture.origin[6:-1])].via
                expected = "rejected" if (via, flow.transport) == ("http", "udp") else "outbound-proxy"
            assert prediction.disposition == expected, (spec, flow)
    assert proxied


def group_of(*rules):
    text = "".join(f"- {{from: {{users: [7]}}, {rule}}}\n" for rule in rules)
    (group,) = own_proxy(host(f"upstreams: {{up: {{url: 'socks5://[::1]'}}}}\nrules:\n{text}"), Facts()).groups()
    return group


LISTED = "to: {domains: ['*.test']}, action: "


@pytest.mark.parametrize(
    ("rules", "listed", "other"),
    [
        (["action: proxy, via: up"], "UPSTREAM", "UPSTREAM"),
        ([LISTED + "proxy", "action: reject"], "LOOK_UP", "REJECT"),
        ([LISTED + "reject"], "REJECT", "FORWARD"),
        ([LISTED + "direct", "action: proxy, via: up"], "FORWARD_IF_DIRECT", "UPSTREAM"),
        (["to: {cidrs: [private]}, action: direct", LISTED + "proxy, via: up"], "UPSTREAM", "FORWARD"),
        (["to: {ports: [443]}, transport: udp, action: reject", LISTED + "proxy"], "LOOK_UP", "FORWARD"),
        (["to: {domains: ['*.test:22']}, action: proxy", "action: proxy, via: up"], "UPSTREAM", "UPSTREAM"),
        (["to: {cidrs: ['::/0']}, action: reject", LISTED + "reject"], "REJECT", "FORWARD"),
        ([LISTED + "reject", "action: tproxy, port: 1"], "REJECT", "FORWARD"),
    ],
)
def test_treatment_of_names(rules, listed, other):
    group = group_of(*rules)
    assert decide_query(group, "a.b.test").treatment is Treatment[listed]
    assert decide_query(group, "test").treatment is Treatment[other]
    assert decide_query(group, "a.test.example").treatment is Treatment[other]


def test_a_rejected_family_gets_no_address():
    group = group_of("to: {cidrs: [0.0.0.0/0]}, action: proxy, via: up", "action: reject")
    assert decide_query(group, "a.test").families == (4,)


def test_a_proxy_for_listed_addresses_leaves_dns_alone():
    assert not group_of("to: {cidrs: [10.0.0.0/8]}, action: proxy, via: up").uses_names


@pytest.mark.parametrize(
    ("rules", "name", "is_local"),
    [
        (["action: proxy, via: up"], "nas.home.arpa", True),
        (["action: proxy, via: up"], "nas", True),
        (["action: proxy, via: up"], "secret.example.com.lan", False),
        (["to: {domains: ['*.lan']}, action: proxy, via: up"], "nas.lan", False),
        ([LISTED + "proxy", "action: reject"], "nas.lan", False),
        (["to: {cidrs: [private]}, action: direct", LISTED + "proxy", "action: reject"], "nas.lan", True),
    ],
)
def test_local_names(rules, name, is_local):
    group = group_of(*rules)
    assert group.keeps_local_name(name, decide_query(group, name)) == is_local


def test_a_port_stays_while_other_rules_change_and_is_never_shared():
    first = "- {from: {users: [7]}, action: proxy}\n"
    alone, beside = (host(f"rules:\n{text}") for text in (first, "- {from: {users: [8]}, action: proxy}\n" + first))
    assert own_proxy(alone, Facts()).groups()[0].port == own_proxy(beside, Facts()).groups()[1].port
    one_port = replace(alone.proxy, ports=host("proxy: {ports: 62000}").proxy.ports)
    with pytest.raises(SpecError, match="each group of clients needs a port"):
        translate([replace(beside, proxy=one_port)], Facts())
    with pytest.raises(SpecError, match="uses port 62000"):
        translate([replace(alone, name=name, proxy=one_port) for name in "ab"], Facts())
