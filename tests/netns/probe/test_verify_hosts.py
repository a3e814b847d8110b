"""verify on front proxies, backends, gateways, UDP pods and services: it passes, and notices what breaks them."""

import os
import socket
from pathlib import Path

import pytest

import meshnet
from meshnet.core.kernel import cgroups, links
from meshnet.core.kernel.netlink import conntrack
from meshnet.core.spec.load import load_data
from tests.examples import interception_path
from tests.netns.rigging.foreign import firewall
from tests.netns.rigging.neighbours import Neighbour
from tests.netns.rigging.shell import sh
from tests.netns.rigging.specs import host as host_spec

BACKENDS = ["iptables-nft", "iptables-legacy", "nftables"]


@pytest.fixture
def host(scratch):
    """A namespace whose lan0 is in use."""
    host, lan = scratch(), scratch()
    links.add_veth(host, "lan0", lan, "eth0")
    for namespace, interface, number in ((host, "lan0", 2), (lan, "eth0", 1)):
        links.add_address(namespace, interface, f"10.0.1.{number}/24")
        links.add_address(namespace, interface, f"fd00:1::{number}/64")
        links.bring_up(namespace, "lo", interface)
    return host, lan


def tracked(host):
    with host.entered():
        return [entry.original for family in (4, 6) for entry in conntrack.list_entries(family, (1, 6, 17, 58))]


def applied(host, name, backend="auto"):
    spec = meshnet.load(interception_path(name)) if isinstance(name, str) else load_data(name, "spec")
    meshnet.apply(spec, netns=host.ref.text, backend=backend)
    return spec


def failures(spec, host, **options):
    result = meshnet.verify(spec, netns=host.ref.text, **options)
    assert not result.not_probed
    return {(probe.name, probe.family): probe.observed for probe in result.probes if not probe.ok}


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize(
    ("example", "probe", "outcome"),
    [
        ("front-proxy", "return path: proxy to loopback, over TCP", "direct"),
        ("backend", "backend: reply from UDP port 8080 via 10.0.1.1", "direct"),
        ("gateway", "guest lan0: to outside", "outbound-proxy"),
        ("udp", "inbound UDP: listed port 443", "inbound-proxy"),
    ],
)
def test_examples(host, backend, example, probe, outcome):
    host, _ = host
    result = meshnet.verify(applied(host, example, backend), netns=host.ref.text)
    assert result.ok and not result.not_probed, result
    assert {entry.observed for entry in result.probes if entry.name == probe} == {outcome}
    assert links.interface_names(host) == ("lo", "lan0")
    assert tracked(host) == []


@pytest.mark.slow
def test_only_the_conntrack_entries_of_probes_are_deleted(host):
    host, _ = host
    spec = host_spec(
        "rules: [{from: {users: [1001]}, action: reject}, {from: {users: [1002]}, action: tproxy, port: 7000}]"
    )
    meshnet.apply(spec, netns=host.ref.text)
    sh(host, "bash -c 'echo >/dev/udp/10.0.1.1/9; echo >/dev/udp/127.0.0.1/9'")
    before = tracked(host)
    assert failures(spec, host) == {} and len(before) == 2
    assert sorted(tracked(host)) == sorted(before)


@pytest.mark.slow
def test_return_path_is_checked_beside_a_running_proxy(host):
    host, _ = host
    spec = applied(host, "front-proxy")
    with host.entered(), socket.create_server(("", 80)):
        assert failures(spec, host) == {}
        sh(host, "while ip rule del from 127.0.0.0/8; do :; done; ip -6 rule del fwmark 0x539/0xfff")
        lost = set(failures(spec, host))
    assert {name for name, family in lost if family == 4} == {
        f"return path: proxy to loopback, over {transport}" for transport in ("TCP", "UDP")
    }
    assert len(lost) == 2 + 6


@pytest.mark.slow
def test_source_nat_before_the_return_path_is_noticed(host):
    host, _ = host
    spec = applied(host, "front-proxy", "iptables-nft")
    sh(host, "iptables-nft -t nat -I POSTROUTING ! -o lo -j MASQUERADE")
    problems = {probe.problem for probe in meshnet.verify(spec, netns=host.ref.text).probes}
    assert problems >= {
        f"the SYN gets the source {address} from a NAT rule" for address in ("198.18.109.1", "10.0.1.2")
    }


@pytest.mark.slow
@pytest.mark.parametrize("macs", [[], ["02:00:00:00:00:01"]])
def test_backend_without_its_route(host, macs):
    host, _ = host
    spec = applied(host, {"routing": {"replyVia": ["fd00:1::1"], "replyPorts": [8080], "replyMacs": macs}})
    assert failures(spec, host) == {}
    sh(host, "ip -6 route flush table 134")
    assert set(failures(spec, host).values()) == {"lost-reply"}


@pytest.mark.slow
@pytest.mark.parametrize("through_peer", [False, True])
def test_gateway_is_probed_on_its_real_interface(host, through_peer):
    host, lan = host
    spec = applied(host, "gateway", "iptables-nft")
    options = {"peer": lan.ref.text} if through_peer else {}
    assert failures(spec, host, **options) == {}
    sh(host, "ip6tables-nft -t mangle -I PREROUTING -i lan0 -j ACCEPT")
    assert ("guest lan0: to outside", 6) in failures(spec, host, **options)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["tproxy", "redirect"])
def test_return_path_beside_inbound_interception(host, mode):
    host, _ = host
    assert failures(applied(host, {"routing": {"returnPath": True}, "inbound": {"mode": mode}}), host) == {}


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("clients", ["{interfaces: [lan0]}", "{interfaces: [lan+]}", "{cidrs: [10.0.1.0/24]}"])
def test_a_gateway_whose_clients_are_on_its_uplink(host, backend, clients):
    host, _ = host
    sh(host, "ip route add default via 10.0.1.1; ip route add default via fd00:1::1")
    rule = f"{{from: {clients}, to: {{ports: [80]}}, action: tproxy, port: 12346}}"
    spec = host_spec(f"routing: {{returnPath: true}}\nrules: [{rule}]")
    meshnet.apply(spec, netns=host.ref.text, backend=backend)
    assert failures(spec, host) == {}


@pytest.mark.slow
@pytest.mark.needs("br_netfilter")
@pytest.mark.parametrize("data", [{}, {"outbound": {"mode": "tproxy"}, "interfaces": {"guest": ["br0"]}}])
def test_br_netfilter_fails(host, data):
    host, _ = host
    sh(host, "ip link add br0 up type bridge; ip link set lan0 master br0; ip addr add 10.0.2.1/24 dev br0")
    spec = applied(host, data)
    for enabled, expected in ((1, {("settings of br0", 4)}), (0, set())):
        links.write_sysctl(host, "net/bridge/bridge-nf-call-iptables", enabled)
        links.write_sysctl(host, "net/bridge/bridge-nf-call-ip6tables", 0)
        assert set(failures(spec, host)) == expected


@pytest.mark.slow
def test_strict_rp_filter_is_not_mistaken_for_a_fault(host):
    host, _ = host
    links.write_sysctl(host, "net/ipv4/conf/lan0/rp_filter", 1)
    result = meshnet.verify(applied(host, "gateway"), netns=host.ref.text)
    assert result.ok and "rp_filter" in result.not_probed[0].reason


@pytest.mark.slow
@pytest.mark.needs("cgroup v2")
@pytest.mark.parametrize("backend", BACKENDS)
def test_recreated_cgroup(host, backend):
    host, _ = host
    path = f"meshnet-verify-{os.getpid()}.slice"
    directory = Path(cgroups.directory(path))
    directory.mkdir()
    try:
        outbound = {"cgroups": [path], "users": ["nobody"]}
        spec = applied(host, {"inbound": {"mode": "none"}, "outbound": outbound}, backend)
        assert failures(spec, host) == {}
        directory.rmdir()  # this would fail if verify had left something in it
        directory.mkdir()
        assert failures(spec, host)["outbound: application to outside", 4] == "direct"
        meshnet.apply(spec, netns=host.ref.text, backend=backend)
        assert failures(spec, host) == {}
    finally:
        directory.rmdir()


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("server_address", ["::1", "fd00:1::2"])
def test_return_path_is_not_for_unprivileged_sockets(host, backend, server_address):
    """Any user can send from a foreign IPv6 address with IP_FREEBIND, but must not get the replies."""
    host, _ = host
    links.add_route(host, "::/0", via="fd00:1::1")
    applied(host, "front-proxy", backend)

    def connects(option):
        with host.entered(), socket.create_server((server_address, 0), family=socket.AF_INET6) as server:
            client = socket.socket(socket.AF_INET6)
            with client:
                client.setsockopt(socket.SOL_IP, option, 1)
                client.bind(("2001:db8::7", 0))
                client.settimeout(5 if option == socket.IP_TRANSPARENT else 0.3)
                return client.connect_ex(server.getsockname()) == 0

    ip_freebind = 15
    assert (connects(socket.IP_TRANSPARENT), connects(ip_freebind)) == (True, False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("backend", "tool", "target"),
    [("iptables-legacy", "legacy", "REJECT"), pytest.param("nftables", "nft", "DROP", marks=pytest.mark.long)],
)
def test_closed_ports_are_the_firewalls_business(host, backend, tool, target):
    host, _ = host
    spec = applied(host, "front-proxy", backend)
    firewall(host, tool, f"-A INPUT ! -i lo -p tcp --syn -j {target}")
    result = meshnet.verify(spec, netns=host.ref.text)
    assert result.ok, result
    assert "blocked by the firewall in filter INPUT: 10 of the probes" in str(result)


@pytest.mark.slow
@pytest.mark.parametrize("tool", ["legacy", pytest.param("nft", marks=pytest.mark.long)])
def test_gateway_behind_a_firewall_that_drops_by_default(host, tool):
    host, _ = host
    spec = applied(host, "gateway", f"iptables-{tool}")
    for rule in ("-P INPUT DROP", "-A INPUT -i lo -j ACCEPT", "-A INPUT -m state --state ESTABLISHED -j ACCEPT"):
        firewall(host, tool, rule)
    with host.entered(), socket.create_server(("", 80)):
        lost = failures(spec, host)
        assert lost["guest lan0: to outside", 4] == lost["guest lan0: to outside", 6] == "dropped"
        firewall(host, tool, "-A INPUT -m mark --mark 0x539/0xfff -j ACCEPT")
        assert failures(spec, host) == {}


@pytest.mark.slow
def test_a_firewall_in_another_backend_is_named(host):
    host, _ = host
    spec = applied(host, "front-proxy", "nftables")
    firewall(host, "legacy", "-A INPUT -p tcp --dport 15021 -j REJECT --reject-with tcp-reset")
    result = meshnet.verify(spec, netns=host.ref.text)
    assert result.ok and "blocked by the firewall in" in str(result)


@pytest.mark.slow
def test_firewall_on_an_excluded_port_of_a_pod_still_fails(host):
    host, _ = host
    spec = applied(host, {}, "iptables-nft")
    firewall(host, "nft", "-A INPUT -p tcp --dport 15021 -j REJECT --reject-with tcp-reset")
    assert set(failures(spec, host)) == {("inbound: excluded port 15021", family) for family in (4, 6)}


@pytest.mark.slow
@pytest.mark.parametrize("example", ["front-proxy", pytest.param("gateway", marks=pytest.mark.long)])
def test_masquerade_on_a_real_interface_is_noticed(host, example):
    host, lan = host
    spec = applied(host, example, "iptables-nft")
    chain = "chain post { type nat hook postrouting priority srcnat; oifname lan0 masquerade; }"
    sh(host, f"nft 'table inet router {{ {chain}; }}'")
    with lan.entered(), socket.socket(type=socket.SOCK_DGRAM) as neighbour:
        neighbour.bind(("", 80))
        assert failures(spec, host) == {
            (f"return path: proxy via lan0, over {transport}", family): "wrong-source"
            for transport in ("TCP", "UDP")
            for family in (4, 6)
        }
        assert failures(applied(host, example, "nftables"), host) == {}
        with pytest.raises(BlockingIOError):
            neighbour.recv(1, socket.MSG_DONTWAIT)
    sh(host, 'test -z "$(nft list tables | grep meshnet_probe)"')


@pytest.mark.slow
def test_backend_with_strict_rp_filter(host):
    host, lan = host
    links.add_veth(host, "wan0", lan, "eth1")
    sh(host, "ip link set wan0 up; ip route add default dev wan0")
    links.bring_up(lan, "eth1")
    spec = applied(host, "backend")
    for value, expected in ((1, {("settings of lan0", 4): "dropped: rp_filter"}), (2, {})):
        links.write_sysctl(host, "net/ipv4/conf/lan0/rp_filter", value)
        assert failures(spec, host) == expected


@pytest.mark.slow
@pytest.mark.parametrize(("guests", "text"), [(["lan9"], "lan9 does not exist"), ([], "interfaces.guest")])
def test_gateway_that_leaves_out_its_clients_gets_a_note(host, guests, text):
    host, _ = host
    links.write_sysctl(host, "net/ipv4/ip_forward", 1)
    spec = applied(host, {"inbound": {"mode": "none"}, "outbound": {"mode": "tproxy"}, "interfaces": {"guest": guests}})
    assert any(text in notice for notice in meshnet.verify(spec, netns=host.ref.text).notices)


@pytest.mark.needs("cgroup v2")
def test_a_spec_that_cannot_be_probed_fails(pod):
    desired = host_spec("rules: [{from: {cgroups: [mistyped.service]}, action: reject}]")
    meshnet.apply(desired, netns=pod.name)
    result = meshnet.verify(desired, netns=pod.name)
    assert not result.ok and "nothing was tested" in str(result)
    assert any("mistyped.service does not exist" in notice for notice in result.notices)


@pytest.mark.slow
def test_a_guard_of_the_address_that_local_clients_use_fails(host):
    host, _ = host
    sh(host, "ip route add default via 10.0.1.1; ip route add default via fd00:1::1")
    spec = host_spec("rules: [{from: {users: [1002]}, action: tproxy, port: 7000}]")
    meshnet.apply(spec, netns=host.ref.text, backend="iptables-nft")
    assert not failures(spec, host)
    for command in Neighbour("wg-quick", "lan0", ("10.0.1.2", "fd00:1::2")).firewall():
        sh(host, command)
    assert {(family, outcome) for (_, family), outcome in failures(spec, host).items()} == {
        (4, "lost-reply"),
        (6, "lost-reply"),
    }
