"""What doctor observes in a namespace, and that a saved snapshot gives the same answers."""

import contextlib
import json
import os
import socket
from unittest.mock import Mock

import pytest

import meshnet
from meshnet.core.kernel.netlink import proc_sockets
from meshnet.core.kernel.netlink.sockets import TRANSPORTS
from meshnet.core.model.cidr import parse_address
from meshnet.core.model.value import replace
from meshnet.diagnosis.observe import processes
from meshnet.diagnosis.observe.namespace import observe_namespace
from meshnet.diagnosis.observe.processes import read_programs
from meshnet.diagnosis.observe.saved.file import format_snapshot, parse_snapshot
from meshnet.lab.testbed.network import Network
from tests.netns.diagnosis.faults.hosts import FaultSite
from tests.netns.diagnosis.faults.setups import BOX, CLIENT, FAR, SETUPS
from tests.netns.rigging.shell import sh


@pytest.fixture
def site(request, tmp_path, monkeypatch):
    monkeypatch.setenv("PASSWORD", "hunter2")
    setup = SETUPS[request.param]()
    with Network() as network, contextlib.closing(FaultSite(network, setup, tmp_path)) as site:
        site.load(setup)
        site.dial()
        site.answers(patience=1000)
        yield site


@pytest.mark.slow
@pytest.mark.parametrize("site", ["ambient", "gateway_nftables"], indirect=True)
def test_file_gives_the_same_answers(site, tmp_path):
    site.run("ip rule del pref 1000")
    live = meshnet.doctor(netns=site.name, save=(path := tmp_path / "box.json"))
    assert live.with_severity("error")
    assert meshnet.doctor(path) == live
    inbound = meshnet.Packet(direction="in", src=CLIENT[6], dst=BOX[6], dport=8080)
    for packet in (
        inbound,
        meshnet.Packet(direction="out", dst=FAR[4], dport=80),
        meshnet.Packet(direction="out", dst="127.0.0.1", dport=1),
    ):
        assert str(meshnet.explain(path, packet)) == str(meshnet.explain(packet=packet, netns=site.name))


def test_whole_network_is_saved(namespace):
    script = """
        ip link add br0 up type bridge; ip link add v0 up master br0 type veth peer name v1; ip link set v1 up
        ip addr add 10.0.0.1/24 dev br0; ip addr add 169.254.1.1/16 dev v1 scope link; ip route add throw 10.9.0.0/16
        ip route add 10.8.0.0/16 nexthop via 10.0.0.2 nexthop via 10.0.0.3
        ip route add 10.7.0.0/16 via inet6 fe80::1 dev v1 src 10.0.0.1 metric 5
        ip rule add not from 10.0.0.0/8 fwmark 3/1 iif v0 uidrange 1-2 ipproto tcp dport 80 goto 32766
        ip rule add lookup main suppress_prefixlength 0; ip rule add tun_id 5 prohibit
        ipset create s hash:net,port; ipset add s 10.0.0.0/8,udp:53
        nft 'add table netdev t; add chain netdev t c { type filter hook ingress device v1 priority 0; }'
        nft 'add table arp t; add chain arp t c { type filter hook output priority 0; }'
    """
    sh(namespace, script)
    live = observe_namespace(namespace)
    saved = parse_snapshot(format_snapshot(live), "file")
    routing = {
        name: tuple(replace(entry, message=b"") for entry in getattr(live.network, name))
        for name in ("routes", "policy_rules")
    }
    assert saved.network == replace(live.network, **routing)
    assert saved.dumps.nft_tables == live.dumps.nft_tables


@pytest.mark.slow
@pytest.mark.needs("envoy")
@pytest.mark.parametrize("site", ["istio_tproxy"], indirect=True)
def test_evidence_about_envoy_without_secrets(site, tmp_path):
    observation = observe_namespace(site.box)
    programs = observation.programs
    (spoofed,) = (sock for sock in programs.connections if (sock.family, sock.address) == parse_address(CLIENT[4]))
    assert (spoofed.outgoing, spoofed.transparent, spoofed.mark, spoofed.peer_port) == (True, True, 1337, 8080)
    assert (spoofed.process.name, spoofed.process.gid, spoofed.process.net_admin) == ("envoy", 1337, True)
    assert {(one.port, one.mark, one.passthrough) for one in programs.envoy_listeners} == {
        (15001, 0, True),
        (15006, 1337, True),
    }
    assert programs.unseen == ()
    config = json.loads((path := tmp_path / "envoy.json").read_text())
    config["static_resources"]["listeners"][0]["filter_chains"][0]["transport_socket"] = {"private_key": "hunter2"}
    path.write_text(json.dumps(config))
    text = format_snapshot(observation) + format_snapshot(observe_namespace(site.box, path))
    assert [word for word in ("hunter2", "concurrency", str(tmp_path)) if word in text] == []


def test_owner_outside_the_namespace(namespace, monkeypatch):
    with namespace.entered():
        server = socket.create_server(("::ffff:127.0.0.1", 80), family=socket.AF_INET6, dualstack_ipv6=True)
    with server:
        monkeypatch.setattr(processes, "OWNER_SEARCH_SECONDS", 600)
        (listener,) = read_programs(namespace).sockets
        assert (str(listener), listener.process.pid) == ("127.0.0.1:80", os.getpid())
        monkeypatch.setattr(processes, "OWNER_SEARCH_SECONDS", -1)
        assert [gap.kind for gap in read_programs(namespace).unseen] == ["processes"]


@pytest.mark.slow
@pytest.mark.parametrize("site", ["linkerd"], indirect=True)
def test_unreadable_sockets_are_not_a_missing_proxy(site, monkeypatch):
    monkeypatch.setitem(TRANSPORTS, "udp", (253, 1))  # no diag module exists for this protocol
    monkeypatch.setattr(proc_sockets, "dump", Mock(side_effect=PermissionError))
    diagnosis = meshnet.doctor(netns=site.name)
    assert "sockets" in [gap.kind for gap in diagnosis.unseen]
    assert not diagnosis.with_severity("error")


@pytest.mark.slow
@pytest.mark.needs("haproxy")
@pytest.mark.parametrize("site", ["gateway_haproxy"], indirect=True)
def test_configuration_of_a_running_haproxy(site, tmp_path):
    (listener,) = observe_namespace(site.box).programs.envoy_listeners
    assert (listener.port, listener.original_source, listener.passthrough) == (3129, True, True)
    (tmp_path / "haproxy").unlink()
    os.mkfifo(tmp_path / "haproxy")
    assert [gap.kind for gap in observe_namespace(site.box).programs.unseen] == ["haproxy"]
