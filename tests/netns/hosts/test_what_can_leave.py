"""The lines of "What can leave" in SECURITY.md, judged by a packet socket on the server's link."""

import contextlib
import itertools
import os
import signal
import socket
from pathlib import Path

import pytest

import meshnet
from meshnet.core.kernel import cgroups
from meshnet.lab.testbed.network import Network
from tests.leaks import packets
from tests.leaks.programs import Loaded, start_tracking
from tests.leaks.sites import ETHERTYPES
from tests.leaks.traffic import Sender, Traffic
from tests.netns.rigging import commands
from tests.netns.rigging.confined import (
    DIRECT,
    FAMILIES,
    PROXY_PORTS,
    PROXY_USER,
    REDIRECTED,
    REJECTED,
    SELECTED,
    SENDERS,
    TPROXIED,
    USER,
    confinement,
    port_of,
    send,
)
from tests.netns.rigging.confined import wire as wire
from tests.netns.rigging.landing import socket_owner
from tests.netns.rigging.shell import run
from tests.netns.rigging.sites import HOST, SERVER, UPLINK, every_backend
from tests.netns.rigging.sites import site as site
from tests.netns.rigging.sockets import TCP, UDP
from tests.netns.rigging.specs import host, spec

LOCAL = {flow for flow in SELECTED if flow[0] == "local"}
POD = f"inbound: {{mode: none}}\noutbound: {{excludePorts: [{DIRECT}], otherwise: %s}}\n"


def connections(wire, port, namespace, listening_port):
    listeners = {family: wire.listen(namespace, family, listening_port) for family in FAMILIES}
    ends = [wire.connect(sender, family, port, listeners[family]) for sender in SENDERS for family in FAMILIES]
    return ends, list(listeners.values())


def proxied_connections(wire):
    """Return the clients' sockets, and all of the proxy's."""
    clients, proxy = [], []
    for port, proxy_port in PROXY_PORTS.items():
        ends, listeners = connections(wire, port, wire.site.host, proxy_port)
        clients += [near for near, _ in ends]
        proxy += [*listeners, *(far for _, far in ends)]
    return clients, proxy


@pytest.mark.slow
def test_before_the_rules(wire):
    assert wire.leaving() == SELECTED
    wire.apply()
    assert wire.leaving() == set()


@pytest.mark.slow
@every_backend
def test_only_direct_traffic(wire):
    wire.apply()
    clients, _ = proxied_connections(wire)
    for client in clients:
        client.send(b"secret")
    assert wire.arrivals() == []
    direct = set(itertools.product(SENDERS, FAMILIES, (TCP, UDP), [DIRECT]))
    assert wire.leaving(SELECTED | direct) == direct
    assert wire.leaving(LOCAL, uid=0) == LOCAL


@pytest.mark.slow
def test_the_proxys_own_traffic(wire):
    wire.apply()
    assert (wire.leaving(LOCAL, uid=PROXY_USER), wire.leaving(LOCAL)) == (LOCAL, set())


@pytest.mark.slow
def test_older_connections(wire):
    start_tracking(wire.site.host)
    ends, _ = connections(wire, REJECTED, wire.site.server, REJECTED)
    assert wire.apply().connections_left == len(ends)
    for near, far in ends:
        near.send(b"old")
        assert far.recv(9) == b"old"
    assert wire.apply(reset_connections=True).connections_reset == len(ends)
    wire.arrivals()
    for near, _ in ends:
        with pytest.raises(ConnectionError):
            near.send(b"secret")
            near.recv(1)
    assert [arrival for arrival in wire.arrivals() if "with 0 bytes" not in arrival.text] == []


@pytest.mark.slow
@pytest.mark.parametrize("sender", SENDERS)
def test_replies(wire, sender):
    wire.apply()
    for family in FAMILIES:
        listener = wire.socket(sender, family, TCP)
        listener.listen()
        outside = wire.site.socket(wire.site.server, SERVER[family], REJECTED, TCP)
        outside.connect(listener.getsockname())
        with listener.accept()[0] as inside:
            inside.send(b"reply")
            assert outside.recv(9) == b"reply"
        assert wire.source_ports() == {port_of(listener)}


@pytest.mark.slow
def test_a_reused_udp_entry(wire):
    wire.apply()
    for family in FAMILIES:
        server = wire.site.socket(wire.site.server, SERVER[family], REJECTED)
        with wire.socket("local", family, UDP, uid=0) as allowed:
            port = port_of(allowed)
            allowed.sendto(b"request", server.getsockname())
            server.sendto(b"reply", server.recvfrom(9)[1])
            assert allowed.recv(9) == b"reply"
        wire.arrivals()
        for source_port in (port, None):
            send(wire.socket("local", family, UDP, port=source_port), server.getsockname())
        assert wire.source_ports() == {port}


@pytest.mark.parametrize(("to", "is_open"), [("", True), ("to: {cidrs: [any, host, link]}, ", False)])
def test_host_and_link_local_addresses(wire, to, is_open):
    for namespace, number in ((wire.site.host, 1), (wire.site.server, 2)):
        run(namespace, "ip", "address", "add", f"169.254.7.{number}/24", "dev", "wan0")
    direct = f"{{to: {{ports: [{DIRECT}]}}, action: direct}}"
    wire.apply(host(f"rules: [{direct}, {{from: {{users: [{USER}]}}, {to}action: reject}}]"))
    assert wire.leaving(LOCAL) == set()
    for namespace, address in ((wire.site.server, "169.254.7.2"), (wire.site.host, HOST[4])):
        receiver = wire.site.socket(namespace, address, REJECTED)
        send(wire.socket("local", 4, UDP), (address, REJECTED))
        wire.socket("local", 4, UDP, uid=0).sendto(b"control", (address, REJECTED))
        assert receiver.recv(9) == (b"secret" if is_open else b"control")


def stray_segment(family, port):
    traffic = Traffic(Sender("", UPLINK[4], UPLINK[6]), "tcp", SERVER[family], REDIRECTED)
    return packets.tcp_segment(traffic, port, packets.FIN | packets.ACK, 1, 1, b"secret")


def send_raw(wire, family, port):
    with wire.site.host.entered(), socket_owner(USER, USER):
        sock = socket.socket(packets.INET[family], socket.SOCK_RAW, socket.IPPROTO_RAW)
    with sock, contextlib.suppress(PermissionError):
        sock.sendto(stray_segment(family, port), (SERVER[family], 0))


@pytest.mark.slow
def test_packet_sockets(wire):
    """The same segment is stopped if it comes from a raw IP socket, which netfilter sees."""
    wire.apply()
    with wire.site.host.entered(), socket_owner(USER, USER):
        sock = wire.site.stack.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM))
    for family, ethertype in zip(FAMILIES, ETHERTYPES, strict=True):
        send_raw(wire, family, 1001)
        sock.sendto(stray_segment(family, 1002), ("wan0", ethertype, 0, 0, b"\xff" * 6))
        assert wire.source_ports() == {1002}


@pytest.mark.slow
def test_bridged_traffic(wire):
    """A second machine shares a bridge with the server, and the spec rejects all that arrives."""
    site, address = wire.site, "10.2.0.9"
    network = site.stack.enter_context(Network())
    machine = network.add_host()
    network.connect("port0", (machine, {4: address, 6: "fd00:3::9"}), (site.host, {4: "10.3.0.1", 6: "fd00:3::1"}))
    script = f"""
        ip link add br0 type bridge; ip link set br0 up; ip address flush port0
        for port in port0 wan0; do ip link set $port master br0; done
        for file in /proc/sys/net/bridge/bridge-nf-call-ip*tables; do test ! -e $file || echo 0 >$file; done
        ip address flush wan0; ip address add {UPLINK[4]}/24 dev br0
    """
    run(site.host, "sh", "-ec", script)
    wire.apply(host("rules: [{from: {interfaces: [br0, port0]}, to: {cidrs: [any, host]}, action: reject}]"))
    listener = wire.listen(site.server, 4, REJECTED)
    site.socket(machine, address, kind=TCP).connect((SERVER[4], REJECTED))
    with listener.accept()[0] as accepted:
        assert accepted.getpeername()[0] == address
    wire.listen(site.host, 4, REJECTED)
    with pytest.raises(ConnectionRefusedError):
        site.socket(machine, address, kind=TCP).connect((UPLINK[4], REJECTED))


@pytest.mark.slow
@pytest.mark.parametrize(("otherwise", "ports"), [("direct", {1004, 1006}), ("reject", set())])
def test_an_ordinary_pod(wire, otherwise, ports):
    wire.apply(spec(POD % otherwise))
    assert wire.leaving({flow for flow in LOCAL if flow[2] == TCP}) == set()
    for family in FAMILIES:
        send_raw(wire, family, 1000 + family)
    assert wire.source_ports() == ports


@pytest.mark.slow
@every_backend
def test_proxy_down(wire):
    wire.apply()
    clients, proxy = proxied_connections(wire)
    for sock in proxy:
        sock.close()
    for client in clients:
        client.send(b"secret")
        client.close()
    assert wire.arrivals() == []
    assert wire.leaving() == set()


@pytest.mark.slow
@every_backend
def test_conntrack_flush(wire):
    wire.apply()
    clients, _ = proxied_connections(wire)
    wire.flush_conntrack()
    for client in clients:
        client.send(b"secret")
        client.close()
    assert wire.arrivals() == []
    assert wire.leaving() == set()


@pytest.mark.slow
@every_backend
def test_a_proxy_that_speaks_first_behind_an_early_accept(wire):
    wire.apply()
    clients, proxy = proxied_connections(wire)
    tool = "iptables-legacy" if wire.site.backend == "iptables-legacy" else "iptables-nft"
    Loaded("ACCEPT in mangle", tool, is_first=True).load(wire.site.host)
    wire.flush_conntrack()
    for sock in proxy:
        if not sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN) and sock.getsockname()[1] == TPROXIED:
            sock.send(b"first")
    for client in clients:
        client.send(b"secret")
    assert wire.arrivals() == []


@pytest.mark.slow
@pytest.mark.parametrize("sender", SENDERS)
def test_a_peer_that_speaks_first(wire, sender):
    start_tracking(wire.site.host)
    listeners = {family: wire.listen(wire.site.server, family, REJECTED) for family in FAMILIES}
    ends = [wire.connect(sender, family, REJECTED, listeners[family]) for family in FAMILIES for _ in range(2)]
    wire.apply()
    wire.flush_conntrack()
    wire.arrivals()
    for near, far in ends[::2]:
        far.send(b"first")
        assert near.recv(9) == b"first"
    for near, _ in ends:
        near.send(b"secret")
    assert wire.source_ports() == {port_of(near) for near, _ in ends[::2]}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["Host", "Interception"])
def test_rules_flushed(wire, kind):
    applied, flows = (confinement(), SELECTED) if kind == "Host" else (spec(POD % "reject"), LOCAL)
    wire.apply(applied)
    assert wire.leaving(flows) == set()
    wire.flush_rules()
    assert wire.leaving(flows) == flows
    assert not meshnet.status(netns=wire.netns).ok
    wire.apply(applied)
    assert wire.leaving(flows) == set()


@pytest.mark.slow
def test_rules_flushed_under_watch(wire):
    wire.apply()
    watch = wire.watch()
    watch.process.send_signal(signal.SIGSTOP)  # holds the gap open
    wire.flush_rules()
    assert wire.leaving() == SELECTED
    near, _ = wire.connect("local", 4, REJECTED, wire.listen(wire.site.server, 4, REJECTED))
    watch.process.send_signal(signal.SIGCONT)
    watch.expect("repaired")
    assert wire.leaving() == set()
    watch.expect("warning", "that passed while the rules were missing")
    with pytest.raises(ConnectionError):
        near.send(b"still open")


@pytest.mark.slow
def test_watch_killed(wire):
    wire.apply()
    assert wire.watch().stop(signal.SIGKILL) == -signal.SIGKILL
    assert wire.leaving() == set()
    wire.flush_rules()
    assert wire.leaving() == SELECTED
    wire.watch()
    assert wire.leaving() == set()


@pytest.mark.slow
@every_backend
def test_every_step_of_a_change(wire):
    """Kill a change before each of its steps. It makes each selected port take another action."""
    changed = confinement(redirected=TPROXIED, tproxied=REJECTED)
    for step in range(50):
        wire.apply()
        was_killed = wire.kill_apply(changed, step)
        assert wire.leaving() == set(), step
        if not was_killed:
            break
    assert step > 0 and not was_killed


@pytest.mark.slow
def test_a_killed_first_apply(wire):
    assert wire.kill_apply(confinement(), 1)
    assert wire.leaving() == SELECTED
    wire.apply()
    assert wire.leaving() == set()


@pytest.mark.slow
@pytest.mark.needs("cgroup v2")
def test_a_restarted_service(wire):
    path = f"meshnet-test-{os.getpid()}.service"
    directory = Path(cgroups.directory(path))

    def datagrams_that_leave():
        script = f"echo $$ >{directory}/cgroup.procs; echo secret >/dev/udp/{SERVER[4]}/{REJECTED} || true"
        run(wire.site.host, "bash", "-ec", script)
        return len(wire.arrivals())

    directory.mkdir()
    try:
        wire.apply(host(f"rules: [{{from: {{cgroups: [{path}]}}, action: reject}}]"))
        assert datagrams_that_leave() == 0
        directory.rmdir()
        directory.mkdir()
        assert datagrams_that_leave() == 1
        assert commands.meshnet("watch", "--once", "--netns", wire.netns).code == 0
        assert datagrams_that_leave() == 0
    finally:
        directory.rmdir()
