"""Follow the advice of doctor's checks that the simulator can't try, and judge it by real connections."""

import socket

import pytest

import meshnet
from meshnet.core.spec.load import load_text
from tests.netns.rigging.shell import sh
from tests.netns.rigging.sockets import converse, open_socket
from tests.netns.rigging.tunnels import HOME_SPEC, HOST_PORT, LAN, PUBLIC, PUBLISHED_PORT, TUNNEL, VISITOR, TunnelSite
from tests.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

PROXY_PORT = 15001
REDIRECT = f"rules: [{{from: {{users: [0]}}, transport: tcp, action: redirect, port: {PROXY_PORT}}}]"


@pytest.fixture
def site(scratch):
    site = TunnelSite(scratch, "iptables-nft")
    site.add_tunnel()
    return site


def findings(site, kind):
    return [finding for finding in meshnet.doctor(netns=site.home.ref.text) if finding.kind == kind]


def advice(site, kind):
    return "\n".join(finding.fix for finding in findings(site, kind))


def keeps_address(site, **options):
    return site.visit(4, "tcp", PUBLISHED_PORT, **options) == VISITOR[4]


def reaches_proxy(site, timeout=20):
    with open_socket("tcp", site.home, "", PROXY_PORT) as proxy, open_socket("tcp", site.home, "") as client:
        proxy.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
        proxy.listen()
        client.settimeout(timeout)
        return client.connect_ex((LAN[4], 443)) == 0


def test_a_lost_policy_rule_returns_with_the_spec(site):
    site.apply_both()
    sh(site.home, "ip rule del pref 110")
    assert not keeps_address(site, timeout=0.2)
    assert "apply the spec again" in advice(site, "no-policy-rule")
    site.apply(site.home, HOME_SPEC)
    assert keeps_address(site)


def test_a_reply_interface_that_is_gone(site):
    site.apply_both()
    sh(site.home, "ip link del wg0")
    assert "bring it up, and apply the spec again" in advice(site, "reply-interface")
    site.add_tunnel()
    site.apply(site.home, HOME_SPEC)
    assert keeps_address(site)


def test_a_strict_filter_on_the_containers_interface(site):
    sh(site.home, "sysctl -qw net.ipv4.conf.docker0.rp_filter=1 net.ipv4.conf.all.src_valid_mark=1")
    (warning,) = (warning for warning in site.apply_both()[1].warnings if "rp_filter drops the replies" in warning)
    assert not keeps_address(site, timeout=0.2)
    sh(site.home, warning.split("`")[1])
    assert keeps_address(site)
    assert not findings(site, "rp-filter")


def test_a_udp_server_answers_once_it_is_bound_to_the_tunnel(site):
    sh(site.home, f"iptables-nft -A INPUT -d {TUNNEL[4]} -p udp --dport 9 -j DROP")  # so meshnet adds no DNAT
    site.apply_both()
    visit = (site.visitor, VISITOR[4]), (PUBLIC[4], 25)
    assert converse("udp", *visit, (site.home, "", HOST_PORT), timeout=0.2) == "TimeoutError"
    with open_socket("udp", site.home, "", HOST_PORT):
        assert f"bind it to {TUNNEL[4]}" in advice(site, "reply-interface")
    assert converse("udp", *visit, (site.home, TUNNEL[4], HOST_PORT)) == VISITOR[4]


def test_a_tunnel_has_distant_clients_only_once_one_has_come(site):
    def lost_replies():
        return [finding for finding in findings(site, "lost-reply") if "distant clients that" in finding.summary]

    site.apply_both()
    meshnet.remove(netns=site.home.ref.text)
    assert not lost_replies()
    # If the next visit drew this client's port, it would inherit the masqueraded entry in conntrack.
    client = open_socket("tcp", site.visitor, VISITOR[4], 1024)
    with client, open_socket("tcp", site.container, "", 80) as server:
        server.listen()
        client.setblocking(False)
        client.connect_ex((PUBLIC[4], PUBLISHED_PORT))
        wait_until(lambda: any("replyInterfaces: [wg0]" in finding.fix for finding in lost_replies()))
    site.apply(site.home, HOME_SPEC)
    assert site.visit(4, "tcp", PUBLISHED_PORT) == VISITOR[4]
    assert not lost_replies()


def test_a_pod_redirects_past_a_guard_for_its_server(site):
    def apply(mode):
        spec = f"apiVersion: meshnet/v1\nkind: Interception\noutbound: {{mode: {mode}}}"
        return meshnet.apply(load_text(spec, ""), netns=site.home.ref.text)

    sh(site.home, f"iptables-legacy -t raw -A PREROUTING ! -i eth0 -d {LAN[4]}/24 -p tcp --syn -j DROP")
    assert "use `outbound.mode: redirect`" in str(apply("tproxy").warnings)
    assert not reaches_proxy(site, timeout=0.2)
    apply("redirect")
    assert reaches_proxy(site)


def test_a_firewall_that_drops_the_proxys_replies(site):
    sh(site.home, f"iptables-nft -A OUTPUT -p tcp --sport {PROXY_PORT} -j DROP")
    assert "accept packets of established connections" in str(site.apply(site.home, REDIRECT).warnings)
    assert not reaches_proxy(site, timeout=0.2)
    sh(site.home, "iptables-nft -I OUTPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT")
    assert reaches_proxy(site)


def test_a_second_proxys_rule_is_only_a_note(site):
    sh(site.home, "iptables-nft -t mangle -A PREROUTING -i docker0 -p tcp -j TPROXY --on-port 7000")
    site.apply(site.home, REDIRECT)
    assert [finding.severity for finding in findings(site, "leftover-rule")] == ["note"]
