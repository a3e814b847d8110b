"""What apply, status and verify say about other programs' rules on lo agrees with real connections."""

import re
import socket
from pathlib import Path

import pytest

import meshnet
from tests.netns.rigging.neighbours import VALID_MARK, WG_QUICK_MARK, Neighbour
from tests.netns.rigging.shell import sh
from tests.netns.rigging.specs import host
from tests.netns.rigging.unwrapping import CLIENT, HOST, SENDER, UnwrapSite, v2
from tests.netns.rigging.watching import Watch
from tests.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

FIREWALLS = Path(__file__).parents[2] / "data" / "firewalls"
PORT = 15001
INPUT = "iptables-nft -A INPUT"
ACCEPT_LO = "iptables-nft -I INPUT -i lo -j ACCEPT"
WG_QUICK = "\n".join((*Neighbour("wg-quick", "eth0", (*HOST.values(),)).commands(), VALID_MARK.format(0)))
NATIVE_NAT = "nft 'table ip nat { chain post { type nat hook postrouting priority 100; oifname {a,b} masquerade; }; }'"
NAMES = "rules: [{from: {users: [7]}, to: {domains: [a.test]}, action: proxy}]"
GUARDS = {
    "own address": (f"{INPUT} -s {HOST[4]} -j DROP", ACCEPT_LO),
    "policy": (f"{INPUT} -i eth0 -j ACCEPT; iptables-nft -P INPUT DROP", ACCEPT_LO),
    "other variant": (
        "iptables-legacy -A INPUT ! -i eth0 -s 10.7.0.0/24 -j DROP",
        "iptables-legacy -I INPUT -i lo -j ACCEPT",
    ),
    "strong host": (
        "nft 'table ip fw { chain p { type filter hook prerouting priority -300; "
        "fib daddr . iif type != { local, broadcast, multicast } drop; }; }'",
        "nft insert rule ip fw p iifname lo accept",
    ),
    "outgoing ports": (
        "iptables-nft -A OUTPUT -p tcp --syn ! --dport 443 -j DROP",
        "iptables-nft -I OUTPUT -d 127.0.0.1 -j ACCEPT",
    ),
}
HARMLESS = {
    "ban": f"{INPUT} -s 11.0.0.0/8 -j DROP; {INPUT} -s 12.0.0.1 -j DROP; iptables-nft -A OUTPUT -d 12.0.0.1 -j DROP",
    "rate limit": f"{INPUT} -m limit --limit 1000/s --limit-burst 99 -j ACCEPT; {INPUT} -j DROP",
    "no IPv6": "ip6tables-nft -P INPUT DROP",
    "ufw": f"iptables-nft-restore <{FIREWALLS}/ufw.iptables; ip6tables-nft-restore <{FIREWALLS}/ufw.ip6tables",
    "firewalld without IPv6": f"nft -f {FIREWALLS}/firewalld.nft; ip -6 route del default; ip -6 address flush eth0",
    "wg-quick": WG_QUICK,
    "tailscale": "\n".join(Neighbour("tailscale", "eth0", (*HOST.values(),)).commands()),
    "docker": "\n".join(Neighbour("docker", "eth0", (*SENDER.values(),)).commands()),
}


def first_and_long(values):
    first, *others = values
    return [first, *(pytest.param(value, marks=pytest.mark.long) for value in others)]


@pytest.fixture
def site():
    with UnwrapSite() as site, site.host.entered():
        yield site


def intercepting(action="redirect"):
    rule = f'{{from: {{users: ["*"]}}, transport: tcp, action: {action}, port: {PORT}}}'
    return host(f"proxy: {{users: [1337]}}\nrules: [{rule}]")


def drops(messages):
    return [message for message in messages if " stops the " in message]


def problems():
    return drops(unmet.problem for unmet in meshnet.status().unmet)


def listen_as_proxy(site):
    site.application("0.0.0.0", PORT).setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)


def connects(mark=0, family=4):
    with socket.socket(socket.AF_INET if family == 4 else socket.AF_INET6) as client:
        client.settimeout(0.5)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark)
        return client.connect_ex((SENDER[family], 443)) == 0


def run_post_up(site, messages):
    for command in re.findall("`PostUp = (.*?)`", " ".join(messages)):
        sh(site.host, command.replace("%i", "eth0"))


@pytest.mark.parametrize("backend", first_and_long(["iptables-nft", "nftables"]))
@pytest.mark.parametrize("name", first_and_long(GUARDS))
def test_a_drop_of_any_form_is_reported_until_it_is_fixed(site, name, backend):
    guard, fix = GUARDS[name]
    listen_as_proxy(site)
    sh(site.host, guard)
    (warning,) = drops(meshnet.apply(intercepting(), backend=backend).warnings)
    assert not connects()
    assert problems() == [warning]
    assert ("accept packets to 127.0.0.1" if "OUTPUT" in fix else "accept packets from lo") in warning
    sh(site.host, fix)
    assert connects()
    assert not problems()


@pytest.mark.parametrize("action", first_and_long(["redirect", "tproxy"]))
@pytest.mark.parametrize("name", first_and_long(HARMLESS))
def test_a_working_host_raises_no_alarm(site, name, action):
    listen_as_proxy(site)
    sh(site.host, HARMLESS[name])
    assert not drops(meshnet.apply(intercepting(action)).warnings)
    assert connects()
    assert not problems()
    assert not drops(meshnet.apply(host(NAMES)).warnings)


@pytest.mark.parametrize("has_vpn_route", [True, False])
def test_a_ban_of_the_default_route_is_reported_if_it_stops_the_names_in_a_vpn(site, has_vpn_route):
    sh(site.host, "ip link add wg0 up type veth peer name peer0; ip link set peer0 up")
    sh(site.host, "ip address add 10.8.0.2/24 dev wg0; iptables-nft -A OUTPUT -m owner --uid-owner 7 -o eth0 -j DROP")
    if has_vpn_route:
        sh(site.host, "ip route add 10.77.0.0/24 dev wg0")
    warnings = drops(meshnet.apply(host(NAMES)).warnings)
    assert len(warnings) == has_vpn_route
    assert all("accept packets to 127.0.0.1" in warning for warning in warnings)
    sh(site.host, "iptables-nft -I OUTPUT -d 127.0.0.1 -j ACCEPT")
    assert not problems()


@pytest.mark.long
@pytest.mark.parametrize(
    ("action", "setting", "rule"), [("redirect", "RFC3964_IPv4=no", "::/96"), ("tproxy", "IPv6_rpfilter=no", "fib")]
)
def test_firewallds_guards_for_ipv6_are_named_with_their_settings(site, action, setting, rule):
    site.application("::", PORT).setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
    sh(site.host, f"nft -f {FIREWALLS}/firewalld.nft")
    (warning,) = drops(meshnet.apply(intercepting(action)).warnings)
    assert setting in warning
    assert not connects(family=6)
    sh(site.host, f"nft delete table inet firewalld; grep -v {rule} {FIREWALLS}/firewalld.nft | nft -f -")
    assert connects(family=6)
    assert not problems()


def test_a_list_of_bogons_stops_synthetic_addresses(site):
    meshnet.apply(host(NAMES))
    sh(site.host, "iptables-nft -t raw -A PREROUTING -s 198.18.0.0/15,203.0.113.0/24 -j DROP")
    (problem,) = problems()
    assert "to 198.18.0.0/15" in problem


@pytest.mark.parametrize("backend", first_and_long(["iptables-nft", "nftables", "iptables-legacy"]))
def test_meshnets_own_drops_start_no_simulation(site, backend, monkeypatch):
    monkeypatch.setattr("meshnet.checks.looped_flows.find_blocked", lambda *_: pytest.fail("simulated"))
    meshnet.apply(host(NAMES), backend=backend)
    assert not problems()


@pytest.mark.long
def test_watch_and_verify_name_a_vpn_that_starts_later(site):
    meshnet.apply(intercepting(), backend="iptables-nft")
    watch = Watch()
    site.callback(watch.stop)
    watch.expect("watching")
    sh(site.host, WG_QUICK)
    watch.expect("warning", "PostUp")
    assert "wg-quick-eth0 preraw" in meshnet.verify().answer
    run_post_up(site, problems())
    assert meshnet.verify()


def test_an_interception_beside_wg_quick_gets_two_remedies(site, tmp_path):
    spec = tmp_path / "pod.yaml"
    spec.write_text("apiVersion: meshnet/v1\nkind: Interception\n")
    sh(site.host, f"{WG_QUICK}\n{NATIVE_NAT}")
    listen_as_proxy(site)
    warnings = meshnet.apply(spec).warnings
    assert not connects()
    assert ["local programs" in problem for problem in problems()] == [True, True]
    run_post_up(site, warnings)
    assert connects(WG_QUICK_MARK)  # only the proxy listens
    (exemption,) = re.findall(r"`outbound\.(.*?)`", " ".join(warnings))
    spec.write_text(f"{spec.read_text()}outbound: {{{exemption}}}")
    assert not any("tunnel" in warning for warning in meshnet.apply(spec).warnings)
    assert not connects(WG_QUICK_MARK)
    site.application(SENDER[4], 443, namespace=site.sender)
    assert connects(WG_QUICK_MARK)


@pytest.mark.parametrize("family", first_and_long([4, 6]))
def test_unwrap_is_unhealthy_only_if_no_client_gets_through(site, family):
    sh(site.host, WG_QUICK)
    application = site.application(HOST[family], 25)
    target = HOST[4] if family == 4 else f"[{HOST[6]}]"
    unwrap = site.unwrap(f"--listen {HOST[4]}:9000 --to {target}:25")
    (problem,) = problems()
    wait_until(lambda: problem in unwrap.stderr)
    run_post_up(site, [problem])
    rule = f"{'iptables' if family == 4 else 'ip6tables'}-nft -A INPUT -p tcp --dport 25"
    sh(site.host, f"{rule} -s {CLIENT[family]} -j ACCEPT; {rule} -j DROP")
    assert not problems()
    assert site.talk(site.connect(HOST[4], 9000), v2(CLIENT[family], 4000), application)[0] == CLIENT[family]
