"""``action: forward`` and ``routing.replyInterfaces``, judged by real connections. A veth pair plays the tunnel."""

import re

import pytest

import meshnet
from meshnet.core.reconciler import session
from meshnet.host.user_files import parse_spec
from tests.netns.rigging.pages import DOCS
from tests.netns.rigging.shell import run, sh
from tests.netns.rigging.snapshot import snapshot
from tests.netns.rigging.sockets import converse, open_socket
from tests.netns.rigging.specs import host
from tests.netns.rigging.systemd import systemd_socket
from tests.netns.rigging.tunnels import (
    HOME,
    HOME_SPEC,
    HOST_PORT,
    LAN,
    PUBLIC,
    PUBLISHED_PORT,
    SETTINGS,
    TUNNEL,
    VISITOR,
    VPS_SPEC,
    TunnelSite,
)
from tests.netns.rigging.watching import Watch
from tests.netns.rigging.wiring import address, wire
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

BACKENDS = [
    "nftables",
    "iptables-nft",
    *(pytest.param(name, marks=pytest.mark.long) for name in ("iptables-legacy", "libiptc")),
]
LOSE_ICMP = """nft -f - <<RULES
table inet lossy { chain out { type filter hook output priority 0
  icmp type destination-unreachable drop; icmpv6 type packet-too-big drop; }; }
RULES"""


@pytest.fixture
def site(scratch):
    site = TunnelSite(scratch)
    site.add_tunnel()
    return site


@pytest.mark.parametrize("backend", BACKENDS)
def test_servers_see_their_visitors(scratch, backend):
    site = TunnelSite(scratch, backend)
    site.add_tunnel()
    for namespace in (site.vps, site.home):
        sh(namespace, LOSE_ICMP)
    routes = run(site.home, "sh", "-c", "ip route show table all; ip rule; ip -6 rule")
    at_vps, at_home = site.apply_both()
    assert not at_vps.warnings and not at_home.warnings
    assert at_vps.summary[0].endswith("to port 25 of this host are forwarded to 10.9.0.2 or fd09::2 port 2525")
    site.check(size=300_000)
    assert not any(site.apply_both())
    meshnet.remove(netns=site.home.ref.text, name="home")
    assert "meshnet" not in str(snapshot(site.home)).replace(site.home.ref.text, "").lower()
    assert "1090" not in run(site.home, "sh", "-c", "ip route show table all; ip rule; ip -6 rule").replace(routes, "")
    assert site.visit(4, "tcp", 25, timeout=0.2) == "TimeoutError"


def test_home_without_default_routes(site):
    sh(site.home, "ip route del default; ip -6 route del default; sysctl -qw net.ipv4.conf.all.rp_filter=2")
    site.apply_both()
    for family in (4, 6):
        assert site.visit(family, "tcp", 25) == site.visit(family, "udp", 25) == VISITOR[family]
    assert site.visit(6, "tcp", 8080) == VISITOR[6]
    own = converse("tcp", (site.home, "::"), (VISITOR[6], 80), (site.visitor, "::", 80))
    assert own == "OSError", "the host's own connections still have no route"
    assert not site.apply(site.home, HOME_SPEC)


def test_captured_and_rejected_connections_are_answered_too(site):
    site.apply_both()
    rule = "name: more\nrules: [{from: {interfaces: [%s]}, to: {cidrs: [host], ports: [%d]}, %s}]"
    site.apply(site.home, rule % ("wg0", 2525, "action: redirect, port: 26"))
    assert converse("tcp", (site.visitor, VISITOR[4]), (PUBLIC[4], 25), (site.home, "", 26)) == VISITOR[4]
    site.apply(site.home, rule % ("wg0", 2525, "action: reject"))
    site.apply(site.vps, rule % ("eth0", 8080, "action: reject"))
    for family in (4, 6):
        assert site.visit(family, "tcp", 25) == site.visit(family, "tcp", 8080) == "ConnectionRefusedError"
    with pytest.raises(meshnet.SpecError, match=r"forward to 10\.9\.0\.2 or fd09::2 port 2525"):
        site.apply(site.vps, rule % ("eth0", 25, "action: redirect, port: 26"))


def test_clients_of_a_vpn_keep_their_masquerade(site):
    site.apply(site.home, HOME_SPEC)
    sh(site.vps, "ip route add 192.168.1.0/24 via 10.9.0.2")
    assert converse("tcp", (site.vps, "10.9.0.1"), ("192.168.1.1", 80), (site.lan, "", 80)) == HOME[4]


@pytest.mark.parametrize(
    "route",
    [
        "ip route add default via 10.2.0.1 metric 200; ip route add default via fe80::1 dev eth1 metric 2000",
        "ip route add default via 10.2.0.1 table 7; ip route add default via fd02::1 table 7",
        "ip route replace default nexthop via 192.168.1.1 nexthop via 10.2.0.1; ip route append default via fd02::1",
    ],
    ids=["metric", "table", "multipath"],
)
def test_second_uplink(site, scratch, route):
    uplink, far = scratch(), {4: "192.0.2.7", 6: "2001:db8:7::7"}
    wire(site.home, "eth1", uplink, "10.2.0.{}/24", "fd02::{}/64")
    address(uplink, "lo", *far.values())
    sh(uplink, "ip addr add fe80::1/64 dev eth0 nodad; sysctl -qw net.ipv4.conf.all.arp_ignore=1")
    spec = "name: uplinks\nrouting: {replyInterfaces: [eth1, wg0]}"
    assert sum("eth1 has no IPv" in warning for warning in site.apply(site.home, spec).warnings) == 2
    sh(site.home, route)
    assert not site.apply(site.home, spec).warnings
    site.apply_both()
    assert not site.apply(site.home, spec)
    for family, own in {4: "10.2.0.2", 6: "fd02::2"}.items():
        for client in (far[family], own[:-1] + "1"):
            assert converse("tcp", (uplink, client), (own, 80), (site.home, own, 80)) == client
        assert site.visit(family, "tcp", 8080) == VISITOR[family]


def test_watch_follows_the_interface(scratch):
    site = TunnelSite(scratch)
    _, at_home = site.apply_both()
    assert "the reply interface wg0 does not exist" in at_home.warnings[0]
    assert "wg0 does not exist" in str(meshnet.status(netns=site.home.ref.text))
    watch = Watch("--netns", site.home.ref.text)
    try:
        watch.expect("watching")
        for _ in range(2):
            site.add_tunnel()
            wait_until(lambda: meshnet.status(netns=site.home.ref.text).ok)
            site.check()
            run(site.home, "ip", "link", "del", "wg0")
    finally:
        watch.stop()


def test_verify_explain_and_doctor(site):
    site.apply_both()
    for namespace, text in ((site.vps, VPS_SPEC), (site.home, HOME_SPEC)):
        result = meshnet.verify(host(text), netns=namespace.ref.text)
        assert result.ok and result.probes, result
        diagnosis = meshnet.doctor(netns=namespace.ref.text)
        assert diagnosis.healthy and all(finding.namespace for finding in diagnosis)  # the server has unused ports
    run(site.home, "ip", "rule", "del", "pref", "110")
    assert not meshnet.verify(host(HOME_SPEC), netns=site.home.ref.text).ok


@pytest.mark.parametrize(
    ("place", "fault", "text"),
    [
        ("vps", "iptables-nft -P FORWARD DROP", "the policy of filter FORWARD"),
        ("vps", "sysctl -w net.ipv4.ip_forward=0", "forwarding is off"),
        ("home", "sysctl -w net.ipv4.conf.all.rp_filter=1", "rp_filter drops"),
        ("home", "nft 'add table ip f; add chain ip f f { type filter hook forward priority 0; policy drop; }'", "f f"),
    ],
)
def test_warning_has_the_remedy(site, place, fault, text):
    namespace = getattr(site, place)
    sh(namespace, fault)
    (warning,) = (warning for changes in site.apply_both() for warning in changes.warnings)
    assert text in warning and site.visit(4, "tcp", 8080, timeout=0.2) == "TimeoutError"
    assert meshnet.doctor(netns=namespace.ref.text).findings
    sh(namespace, warning.split("`")[1])
    assert site.visit(4, "tcp", 8080) == VISITOR[4]
    assert not any(changes.warnings for changes in site.apply_both())


@pytest.mark.parametrize("family", [4, 6])
def test_doctor_follows_a_visitor_through_the_reply_interface(scratch, family):
    site = TunnelSite(scratch)
    site.add_tunnel(prefixes=(24, 64))  # too wide to tell the gateway from
    server = f"[{TUNNEL[6]}]" if family == 6 else TUNNEL[4]

    def examine(**question):
        with open_socket("tcp", site.home, TUNNEL[family], HOST_PORT) as listener:
            listener.listen()
            return meshnet.doctor(netns=site.home.ref.text, **question)

    question = {"source": VISITOR[family], "to": f"{server}:{HOST_PORT}"}
    site.apply_both()
    assert ("reply-interface", family, "note") in [(one.kind, one.family, one.severity) for one in examine()]
    diagnosis = examine(**question)
    assert [(one.kind, one.severity) for one in diagnosis] == [("reply-interface", "error")]
    assert [path.result for path in diagnosis.checked] == ["fails"]
    assert site.visit(family, "udp", 25, timeout=0.2) == "TimeoutError"

    gateway = TUNNEL[family][:-1] + "1"
    sh(site.home, diagnosis.findings[0].fix.split("`")[1].replace("GATEWAY", gateway))
    site.apply_both()
    assert site.visit(family, "tcp", 25) == VISITOR[family]
    assert [path.result for path in examine(**question).checked] == ["works"]


@pytest.mark.parametrize("transport", ["tcp", "udp"])
def test_forwarded_port_of_the_gateway_guide(scratch, transport):
    visitor, router, server = scratch(), scratch(), scratch()
    sh(router, SETTINGS)
    wire(router, "wan0", visitor, "198.51.100.{}/24", "2001:db8:ff::{}/64")
    wire(server, "eth0", router, "192.168.1.{}/24", "fd01::{}/64")
    sh(server, "ip addr add 192.168.1.30/24 dev eth0; ip route add default via 192.168.1.254")
    section = (DOCS / "guides/gateway.md").read_text().partition("## Forward a port")[2]
    forward, reply = re.search(r"```yaml\n(.*?)```.*?`(routing: .*?)`", section, re.DOTALL).groups()
    ends = (visitor, "198.51.100.1"), (PUBLIC[4], 27015), (server, "192.168.1.30", 27015)
    meshnet.apply(parse_spec(forward, "router"), netns=router.ref.text)
    assert converse(transport, *ends, timeout=0.2) == "TimeoutError"
    meshnet.apply(host(f"name: game\n{reply}"), netns=server.ref.text)
    assert converse(transport, *ends) == "198.51.100.1"


def test_under_systemd(site, monkeypatch):
    monkeypatch.setattr(session, "needs_next_hops", lambda: True)
    sh(site.home, "ip -6 route del default")
    listing = "ip rule; ip -6 rule; ip nexthop; ip route show table all | grep 'table 10' || :"
    before = sh(site.home, listing)
    with systemd_socket(site.home):
        site.apply_both()
        assert "proto 109" not in sh(site.home, listing) and not site.apply(site.home, HOME_SPEC)
        assert [site.visit(family, "tcp", 25) for family in (4, 6)] == list(VISITOR.values())
        run(site.home, "ip", "link", "del", "wg0")
        meshnet.remove(netns=site.home.ref.text)
    assert sh(site.home, listing) == before


def test_vxlan(scratch):
    site = TunnelSite(scratch)
    wire(site.home, "wan", site.vps, "10.3.0.{}/24", "fd03::{}/64", "wan")
    for namespace, own, other in ((site.vps, 1, 2), (site.home, 2, 1)):
        sh(namespace, f"ip link add wg0 mtu 1400 type vxlan id 1 remote 10.3.0.{other} dstport 4789")
        address(namespace, "wg0", f"10.9.0.{own}/30", f"fd09::{own}/126")
    site.apply_both()
    site.check(size=100_000)


def test_open_udp_flow_follows_the_spec(site):
    with open_socket("udp", site.visitor, VISITOR[4]) as client:
        client.sendto(b"before", (PUBLIC[4], 25))
        for port in (26, 27):
            site.apply(site.vps, VPS_SPEC.replace("2525", str(port)))
            with open_socket("udp", site.home, "", port) as server:
                client.sendto(b"after", (PUBLIC[4], 25))
                server.settimeout(20)
                assert server.recv(9) == b"after"


def test_masquerade_that_comes_first_is_reported(scratch):
    site = TunnelSite(scratch, "iptables-nft")
    site.add_tunnel()
    sh(site.home, "nft 'add table ip f; add chain ip f f { type nat hook postrouting priority 50; }'")
    sh(site.home, "nft add rule ip f f iifname wg0 masquerade")
    (warning,) = site.apply_both()[1].warnings
    assert "172.17.0.1 doesn't see its clients" in warning and site.visit(4, "tcp", 8080) == "172.17.0.2"


ANYWHERE = {4: "0.0.0.0", 6: "::"}


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_udp_server_on_all_addresses_answers_every_client(scratch, backend):
    site = TunnelSite(scratch, backend)
    site.add_tunnel()
    site.apply_both()
    for family, peer in ((4, "10.9.0.1"), (6, "fd09::1")):
        for client, target in (
            ((site.visitor, VISITOR[family]), (PUBLIC[family], 25)),
            ((site.vps, peer), (TUNNEL[family], HOST_PORT)),
            ((site.lan, LAN[family]), (HOME[family], HOST_PORT)),
        ):
            assert converse("udp", client, target, (site.home, ANYWHERE[family], HOST_PORT)) == client[1]
        with open_socket("udp", site.home, ANYWHERE[family], PUBLISHED_PORT):  # as docker-proxy does
            assert site.visit(family, "udp", PUBLISHED_PORT) == VISITOR[family]
        only_for_the_lan = (site.home, HOME[family], HOST_PORT)
        visit = (site.visitor, VISITOR[family]), (PUBLIC[family], 25)
        assert converse("udp", *visit, only_for_the_lan) == "ConnectionRefusedError"


def test_doctor_and_verify_accept_the_dnat_for_udp_servers(site):
    site.apply_both()
    with open_socket("udp", site.home, ANYWHERE[4], HOST_PORT):
        diagnosis = meshnet.doctor(netns=site.home.ref.text)
        assert all(one.severity == "note" for one in diagnosis.findings), str(diagnosis)
        assert "no proxy running" in str(diagnosis), str(diagnosis)
        assert meshnet.verify(host(HOME_SPEC), netns=site.home.ref.text).ok


def test_a_port_that_is_published_later_still_comes_first(scratch):
    site = TunnelSite(scratch, "iptables-nft")
    site.add_tunnel()
    sh(site.home, "iptables-nft -t nat -F PREROUTING")
    site.apply_both()
    sh(site.home, "iptables-nft -t nat -A PREROUTING -p udp --dport 8080 -j DNAT --to 172.17.0.1:80")
    site.apply(site.home, HOME_SPEC)
    with open_socket("udp", site.home, ANYWHERE[4], PUBLISHED_PORT):
        assert site.visit(4, "udp", PUBLISHED_PORT) == VISITOR[4]


@pytest.mark.parametrize(
    "firewall",
    [
        "nft 'table inet f { chain i { type filter hook input priority 9; "
        "ct status dnat accept; udp dport 2525 drop; }; }'",
        f"iptables-nft -A INPUT -d {TUNNEL[4]} -p udp --dport 2525 -j DROP",
    ],
)
def test_the_dnat_for_udp_servers_opens_no_firewall(site, firewall):
    sh(site.home, firewall)
    advice, netns = f"Bind such a server to {TUNNEL[4]}", site.home.ref.text
    assert advice in str(site.apply_both()[1].warnings) and advice in str(meshnet.status(netns=netns).warnings)
    server = (site.home, ANYWHERE[4], HOST_PORT)
    assert converse("udp", (site.visitor, VISITOR[4]), (PUBLIC[4], 25), server, timeout=0.2) == "TimeoutError"
    with open_socket("udp", site.home, ANYWHERE[4], 7000):
        assert f"bind it to {TUNNEL[4]}" in [one.fix for one in meshnet.doctor(netns=netns).findings]
