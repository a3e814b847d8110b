"""What the translation to an intent works out besides rules: conflicts, roles and the proxy's view of other specs."""

import pytest

from meshnet.core.compiler.intent.host import spec_policy
from meshnet.core.compiler.intent.roles import StatedProxy, client_interfaces, stated_proxy
from meshnet.core.compiler.pipeline import compile_policy, translate
from meshnet.core.model.errors import SpecError
from meshnet.core.model.facts import Facts
from meshnet.host.user_files import parse_spec
from tests.unit.core.compiler.short_hosts import LAN, TPROXY, host
from tests.unit.core.spec.helpers import load_spec


def host_with(fields, name="a"):
    return parse_spec(f"apiVersion: meshnet/v1\nkind: Host\nname: {name}\n{fields}", "a.yaml")


@pytest.mark.parametrize(
    ("fields", "conflict"),
    [
        ("profile: istio", "profile: "),
        ("marks: {inbound: 7}", "marks: "),
        ("routing: {table: 77}", "routing.table: "),
        ("routing: {replyVia: [10.0.0.2], replyPorts: [81]}", "routing.replyVia: the specs a and default"),
    ],
)
def test_settings_that_specs_cannot_share(fields, conflict):
    backend = host_with("routing: {replyVia: [10.0.0.1], replyPorts: [80]}")
    with pytest.raises(SpecError, match=conflict):
        translate([backend, load_spec(fields)], Facts())


@pytest.mark.parametrize(
    ("proxy", "users", "expected"),
    [
        ("{users: [5], groups: [6], marks: [7]}", "1000", StatedProxy((5,), (6,), mark=7)),
        ("{}", "1000", StatedProxy((1337,), (1337,))),
        ("{}", "1337", StatedProxy((1338,), (1337,))),
        ("{}", "1000-65535", StatedProxy((999,), (1337,))),
    ],
)
def test_the_proxy_is_none_of_its_clients(proxy, users, expected):
    spec = host(f"from: {{users: [{users}]}}, {TPROXY}", proxy=proxy)
    assert stated_proxy(spec, translate([spec], Facts())) == expected


@pytest.mark.parametrize(
    ("fields", "expected"),
    [("", StatedProxy((1337,), (1337,))), ("sidecar: {uids: [], gids: [], mark: 7}", StatedProxy((0,), (0,), mark=7))],
)
def test_the_proxy_of_a_pod(fields, expected):
    spec = load_spec(fields)
    assert stated_proxy(spec, translate([spec], Facts())) == expected


def test_clients_are_where_a_rule_acts_on_arriving_traffic():
    spec = host("from: {interfaces: [wan0]}, action: direct", f"{LAN}, {TPROXY}", "from: {users: [1]}, action: reject")
    assert client_interfaces(translate([spec], Facts())) == ("lan0",)


@pytest.mark.parametrize(
    ("rejection", "overrides"),
    [
        (f"{LAN}, to: {{cidrs: [10.0.0.0/8]}}", True),
        (f"{LAN}, to: {{cidrs: [10.0.0.0/8], ports: [400-500]}}", True),
        (f"{LAN}, to: {{cidrs: [10.0.0.0/8], ports: [80]}}", False),
        (f"{LAN}, to: {{cidrs: [10.0.0.0/8]}}, transport: udp", False),
        (f"{LAN}, to: {{cidrs: [10.0.0.0/8]}}, transport: tcp", True),
        ("from: {interfaces: [lan+]}, to: {cidrs: [10.0.0.0/8]}", True),
        ("from: {interfaces: [lan1]}, to: {cidrs: [10.0.0.0/8]}", False),
        (LAN, False),
    ],
)
def test_later_rejected_addresses_override_an_allowed_name(rejection, overrides):
    allowed = f"{LAN}, to: {{domains: [a.test], ports: [443]}}, transport: tcp, action: direct"
    spec = host_with(f"names: {{addresses: real}}\nrules: [{{{allowed}}}, {{{rejection}, action: reject}}]")
    (_, rule), *_ = spec_policy(spec, Facts()).rules
    assert rule.admits
    assert bool(rule.overrides) == overrides


@pytest.mark.parametrize(("interface", "owners"), [("lan0", {"a", "b"}), ("lan1", {"a"})])
def test_a_proxy_gets_the_upstreams_of_specs_with_the_same_senders(interface, owners):
    def tunnel(name, interface):
        rule = f"from: {{interfaces: [{interface}]}}, to: {{domains: [{name}.test]}}, action: proxy, via: out"
        return host_with(f'upstreams: {{out: {{url: "socks5://192.0.2.1:1080"}}}}\nrules: [{{{rule}}}]', name)

    upstreams = compile_policy([tunnel("a", "lan0"), tunnel("b", interface)], Facts()).upstreams("a")
    assert {spec.name for spec, _ in upstreams.values()} == owners
