"""Rules that only some machines and some combinations of specs need."""

import re

import pytest

from meshnet.core.compiler.common import has_own_pod_only_traffic
from meshnet.core.compiler.draft import OUTPUT_CHAIN, POSTROUTING_CHAIN, PREROUTING_CHAIN
from meshnet.core.compiler.passes.inbound_udp import server_ports
from meshnet.core.compiler.passes.port_clash import redirects_arrivals
from meshnet.core.compiler.pipeline import compile_specs, translate
from meshnet.core.model.attached import AttachedNetwork
from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.errors import SpecError
from meshnet.core.model.facts import Facts
from meshnet.core.model.marks import Mark
from meshnet.core.model.names import LAST_NAT_CHAIN, PROXY_ZONE_CHAIN
from meshnet.core.model.refusal_log import own_group
from meshnet.core.model.reply_links import ReplyLink, UdpSource
from meshnet.core.model.routing import unicast_route
from meshnet.core.model.value import replace
from meshnet.core.render.plan import render
from tests.netns.rigging import specs
from tests.unit.core.compiler.compiling import ids, ids_containing, program
from tests.unit.core.compiler.short_hosts import LAN, TPROXY, host

IPV4 = Facts(families=(4,), rule_families=(4,))
VPN = {"vpn_marks": (Mark(51820),)}
DOCKER = {"has_docker_bridge": True}
ISTIO_PROXY = "inbound: {mode: redirect, validationPort: 15002}"
FRONT_PROXY = specs.host("name: front\nrouting: {returnPath: true}")


def compiled(*loaded, **facts):
    return compile_specs(loaded, replace(IPV4, **facts))


def iptables_rules(compiled_program, id_part):
    """Return the rules with a text in their id, without their comments."""
    rules = render(compiled_program, "iptables-nft").rules()
    return [re.sub(r'-m comment --comment "\S+" ', "", rule) for rule in rules if id_part in rule]


@pytest.mark.parametrize(
    ("neighbour", "action", "hidden", "accepting_tables"),
    [
        (VPN, "redirect", {"client", "server"}, {"raw", "filter"}),
        (DOCKER, "tproxy", {"container"}, {"raw"}),
        (DOCKER, "redirect", set(), set()),
    ],
)
def test_looped_packets_pass_a_neighbours_guards(neighbour, action, hidden, accepting_tables):
    spec = host(f"from: {{users: [1]}}, action: {action}, port: 1")
    accepting = compiled(spec, **neighbour)
    assert {rule_id.table for rule_id in ids_containing(accepting, "looped.accept")} == accepting_tables
    assert not any("looped.accept" in rule for rule in render(accepting, "nftables").rules())
    rewriting = compiled(spec, **neighbour, rewrites_addresses=True)
    for step in ("looped.hide-", "looped.restore-"):
        assert {rule_id.partition(step)[2] for rule_id in ids_containing(rewriting, step)} == hidden


def test_a_routable_passthrough_address_stays_on_lo():
    assert sorted(iptables_rules(program("passthrough: {ipv4: 192.0.2.6}", IPV4), "-passthrough")) == [
        "-d 192.0.2.6/32 ! -i lo -j DROP",
        "-s 192.0.2.6/32 ! -i lo -j DROP",
        "-s 192.0.2.6/32 ! -o lo -j DROP",
    ]


def test_without_the_clash_modules_a_gateway_still_keeps_its_clients_ports():
    spec = host(f"{LAN}, {TPROXY}", proxy="{users: [5], originalSource: true, originalPort: true}")
    gateway = compiled(spec, has_clash_modules=False)
    assert iptables_rules(gateway, "raw.upstream") == [
        "-o lo -j RETURN",
        "-o lan0 -j RETURN",
        "-i lo -j RETURN",
        "-i lan0 -j RETURN",
        "-j CT --zone 5",
    ]
    assert "--transparent" in iptables_rules(gateway, "in.upstream.enter")[0]
    assert iptables_rules(gateway, "same-port")[0].startswith("-i lan0 -p udp")


@pytest.mark.parametrize(
    ("inbound", "tables"), [("mode: tproxy", {"mangle"}), ("mode: redirect", {"nat"}), ("ownPod: false", set())]
)
def test_a_front_proxys_connections_are_not_taken_for_the_sidecars(inbound, tables):
    both = compiled(specs.spec(f"inbound: {{{inbound}}}"), FRONT_PROXY)
    assert {rule_id.table for rule_id in ids_containing(both, "return-path.done")} == tables


def test_one_return_path_serves_the_proxies_of_all_specs():
    gateway = host(f"{LAN}, {TPROXY}", proxy="{users: [5], originalSource: true}")
    path = translate([gateway, FRONT_PROXY], IPV4).return_path
    assert (path.origin, path.clients) == ("proxy.originalSource", ("lan0",))
    assert path.from_localhost and path.for_anyone and path.uses_label


@pytest.mark.parametrize(
    ("facts", "family", "source_ports"),
    [
        (Facts(routes_by_port=True), 4, [(1, 32767), (61000, 65534)]),
        (Facts(global_ipv4=True), 6, [(1, 32767)]),
        (Facts(global_ipv4=True, global_ipv6=True), 6, []),
    ],
)
def test_routes_from_localhost_leave_out_the_ports_of_clients(facts, family, source_ports):
    rules = compile_specs([FRONT_PROXY], facts).policy_rules
    assert [rule.source_ports for rule in rules if rule.family == family and rule.source_ports] == source_ports


@pytest.mark.parametrize(("action", "rule_id"), [(TPROXY, "seal.not-routed"), ("action: proxy", "seal.own-proxy")])
def test_a_kill_switch_judges_what_another_spec_proxies(action, rule_id):
    kill_switch = host(f"{LAN}, to: {{interfaces: [wg0]}}, action: direct", f"{LAN}, action: reject")
    assert not ids_containing(compiled(kill_switch), rule_id)
    assert ids_containing(compiled(kill_switch, host(f"{LAN}, {action}", name="b")), rule_id)


@pytest.mark.parametrize(("guest", "excluded"), [("tap0", "tap+"), ("tap+", "tap0")])
def test_istios_proxy_gets_new_connections_from_an_excluded_guest(guest, excluded):
    pod = program(f"{ISTIO_PROXY}\ninterfaces: {{guest: [{guest}], exclude: [{excluded}]}}", IPV4)
    intercept, *_ = ids(pod, "nat", PREROUTING_CHAIN)
    assert intercept.endswith("-first")


def test_excluded_cidrs_do_not_hide_its_own_pod_from_istios_proxy():
    pod = program(f"{ISTIO_PROXY}\noutbound: {{excludeCidrs: [10.0.0.0/8]}}", IPV4)
    chain = " ".join(ids(pod, "nat", OUTPUT_CHAIN))
    assert chain.rindex("own-pod") < chain.index("exclude")


def test_a_pod_never_rejects_or_logs_on_lo():
    spec = specs.spec("outbound: {otherwise: reject}")
    rules = iptables_rules(compiled(spec, log_groups=(own_group(spec.name),)), "")
    for target in ("-j REJECT", "-j NFLOG"):
        assert {rule.startswith("! -o lo") for rule in rules if target in rule} == {True}


@pytest.mark.parametrize(
    ("fields", "is_redirected"),
    [
        ("inbound: {mode: redirect}", True),
        ("", False),
        ("inbound: {mode: redirect, ports: [], udpPort: 9, udpPorts: [53]}", False),
    ],
)
def test_only_redirected_tcp_can_clash_on_arrival(fields, is_redirected):
    assert bool(redirects_arrivals(program(fields, IPV4))) == is_redirected


@pytest.mark.parametrize(
    ("ports", "are_servers"), [("32000-32767", True), ("32000-32768", False), ("60999-61001", False), ("51820", True)]
)
def test_a_range_with_ephemeral_ports_may_belong_to_clients(ports, are_servers):
    assert bool(server_ports(specs.spec(f"inbound: {{udpPort: 9, udpPorts: [{ports}]}}").inbound)) == are_servers


def test_too_many_groups_for_one_rule_are_matched_by_their_gaps():
    pod = program(f"outbound: {{groups: {[*range(1, 47), 48, 60]}}}", IPV4)
    owners = [rule.removeprefix("-m owner ").removesuffix(" -j RETURN") for rule in iptables_rules(pod, "out.groups")]
    assert owners == ["! --gid-owner 1-60", "--gid-owner 47", "--gid-owner 49-59"]


@pytest.mark.parametrize(
    "fields", ["routing: {replyInterfaces: %s}", "rules: [{from: {users: [1]}, to: {interfaces: %s}, action: direct}]"]
)
def test_all_specs_together_may_name_eight_interfaces(fields):
    full = specs.host("name: a\n" + fields % [f"wg{number}" for number in range(8)])
    assert translate([full], IPV4).name == "a"
    with pytest.raises(SpecError, match="list 9 interfaces; use at most 8"):
        translate([full, specs.host("name: b\n" + fields % ["wg8"])], IPV4)


REPLY_LINK = specs.host("routing: {replyInterfaces: [wg0]}")


def test_replies_follow_their_mark_and_the_hosts_own_ipv6_connections_do_not():
    routes = tuple(unicast_route(parse_cidr(cidr), "wg0") for cidr in ("0.0.0.0/0", "::/0"))
    link = ReplyLink("wg0", routes=routes, unrouted=(parse_cidr("10.9.0.2"), parse_cidr("fd00::2")))
    rules = compile_specs([REPLY_LINK], Facts(reply_links=(link,), rule_priority=50)).policy_rules
    assert [(rule.family, rule.priority) for rule in rules if rule.mark] == [(4, 51), (6, 51)]
    assert {rule.family: bool(rule.source_ports) for rule in rules if rule.source} == {4: False, 6: True}


@pytest.mark.parametrize(("obstacle", "places"), [("", ["last"]), ("no route", [])])
def test_datagrams_are_led_to_their_source_after_other_programs_nat(obstacle, places):
    source = UdpSource(parse_cidr("192.168.1.1"), (parse_cidr("10.9.0.2"),), (), obstacle)
    backend = compiled(REPLY_LINK, reply_links=(ReplyLink("wg0", udp_sources=(source,)),))
    entries = [entry for entry in backend.entries if entry.rule.target.chain == LAST_NAT_CHAIN]
    assert ["first" if entry.first else "last" for entry in entries] == places
    assert all("--nowildcard" in rule for rule in iptables_rules(backend, "udp-source"))


def test_the_proxys_zone_comes_after_other_programs_notrack():
    entries = compiled(host("from: {users: [1]}, action: proxy")).entries
    assert [entry.first for entry in entries if entry.rule.target.chain == PROXY_ZONE_CHAIN] == [False]


def test_forwarding_rules_share_one_hairpin_rule_that_comes_first():
    rules = [
        f"{LAN}, to: {{ports: [{number}]}}, action: forward, address: 10.0.0.{number}, hairpin: {hairpin}"
        for number, hairpin in enumerate(("false", "true", "true"), 1)
    ]
    router = compiled(host(*rules), attached=(AttachedNetwork("lan0", parse_cidr("10.0.0.0/24")),))
    assert ids(router, "nat", POSTROUTING_CHAIN) == [
        "post.forward.hairpin",
        "post.forward.keep-tcp",
        "post.forward.keep-udp",
    ]


def test_a_front_proxys_ipv6_replies_need_a_transparent_socket_even_on_all_addresses():
    assert iptables_rules(compile_specs([FRONT_PROXY], Facts()), "privileged") == [
        "-m socket --transparent --nowildcard -j RETURN",
        "-m socket --nowildcard -j DROP",
    ]


def test_tproxy_yields_to_another_specs_rejection():
    both = compiled(host(f"{LAN}, {TPROXY}"), host(f"{LAN}, to: {{ports: [25]}}, action: reject", name="b"))
    for step in ("select.rejected", "gateway.rejected"):
        assert iptables_rules(both, step)[0].endswith("-j RETURN")


def test_the_seal_leaves_the_replies_to_a_sidecar_alone():
    both = compiled(specs.spec("name: pod"), host("from: {users: [1]}, action: reject"))
    assert both.name == "a, pod"
    assert "! --mark 0x539" in iptables_rules(both, "out.seal.judge-reply")[0]


def test_a_routers_kill_switch_drops_what_leaves_another_way():
    spec = host(f"{LAN}, to: {{interfaces: [wg0]}}, action: direct", f"{LAN}, action: reject")
    assert any(rule.startswith("! -o wg0") and rule.endswith("DROP") for rule in iptables_rules(compiled(spec), "seal"))


@pytest.mark.parametrize(("excluded", "has_own_rule"), [(15020, False), (80, True)])
def test_istios_proxy_reaches_its_own_excluded_ports_through_itself(excluded, has_own_rule):
    pod = specs.spec(f"inbound: {{mode: redirect, validationPort: 15002, excludePorts: [{excluded}]}}")
    assert has_own_pod_only_traffic(pod) == has_own_rule


def test_without_own_pod_nothing_on_lo_is_marked():
    assert ids_containing(program("inbound: {ownPod: false}", IPV4), "own-pod") == []


def test_a_front_proxy_that_is_named_gets_the_return_path_to_itself():
    spec = specs.spec(
        "routing: {returnPath: true}\nsidecar: {uids: [5]}\ninbound: {mode: none}\noutbound: {mode: none}"
    )
    assert not translate([spec], IPV4).return_path.for_anyone


def test_two_interceptions_are_refused():
    with pytest.raises(SpecError, match="only one Interception"):
        compiled(specs.spec("name: a"), specs.spec("name: b"))


def test_a_range_of_the_agents_ports_needs_no_more_rules_than_a_list():
    inbound = "inbound: {mode: redirect, originalSource: false, validationPort: 15002, excludePorts: [%s, 15090]}"
    as_list, as_range, wider = (
        ids(program(inbound % ports, IPV4), "nat", "MESHNET_OUT")
        for ports in ("15020, 15021", "15020-15021", "15020-15022")
    )
    assert as_list == as_range != wider
