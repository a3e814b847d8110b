"""Attacks from the pod's network: reaching private services through the sidecar, and locking out other clients."""

from __future__ import annotations

import contextlib
import itertools
import socket
import time
from typing import TYPE_CHECKING

import pytest

from meshnet.core.model.spec import port
from meshnet.lab.testbed.process import start_application, start_sidecar
from meshnet.proxy.settings import Settings
from tests.netns.rigging.proxied import CLIENT, OUTSIDE, POD, Pod, rules
from tests.netns.rigging.proxied import pod as pod
from tests.netns.rigging.sidecars import wait_for_stats

if TYPE_CHECKING:
    from collections.abc import Iterator

LOOPBACK = {4: "127.0.0.1", 6: "::1"}
FAMILIES = pytest.mark.parametrize("family", [4, 6])
MODES = pytest.mark.parametrize("mode", ["redirect", "tproxy"])


@pytest.mark.slow
@FAMILIES
@MODES
@pytest.mark.parametrize("original_source", [True, False], ids=["original_source", "hidden"])
def test_a_service_on_localhost_is_reached_only_if_its_port_is_listed(
    pod: Pod, family: int, mode: str, original_source: bool
) -> None:
    pod.load(family, rules(family, mode))
    pod.route_localnet(1)
    settings = Settings(
        inbound_mode=mode, original_source=original_source, connect_to="loopback", loopback_ports=(port(8080),)
    )
    hosts = list(LOOPBACK.values())
    with (
        start_application(pod.pod, port=8080, hosts=hosts),
        start_application(pod.pod, port=6379, hosts=hosts),
        start_sidecar(settings, pod.pod),
    ):
        assert pod.get(family, port=8080) == (CLIENT if original_source else LOOPBACK)[family]
        assert pod.get(family, port=6379) == "reset"


def route_localhost_to_pod(pod: Pod) -> None:
    """Make the client send packets for 127.0.0.1 to the pod."""
    pod.client.run("ip", "addr", "del", "127.0.0.1/8", "dev", "lo")
    pod.client.run("ip", "route", "add", "127.0.0.1", "via", POD[4], "src", CLIENT[4])
    with pod.client.entered(), open("/proc/sys/net/ipv4/conf/eth0/route_localnet", "w") as file:
        file.write("1")


@pytest.mark.slow
@MODES
def test_a_packet_to_127_0_0_1_from_another_host_reaches_nothing(pod: Pod, mode: str) -> None:
    """With route_localnet on, the kernel accepts such packets and the rules redirect them to the sidecar."""
    pod.load(4, rules(4, mode))
    pod.route_localnet(1)
    route_localhost_to_pod(pod)
    with (
        start_application(pod.pod, port=6379, hosts=list(LOOPBACK.values())),
        start_sidecar(Settings(inbound_mode=mode, original_source=False), pod.pod) as sidecar,
    ):
        assert pod.get(4, port=6379, to="127.0.0.1") == "reset"
        assert sidecar.stats()["direct_refused"] == 1


@pytest.mark.quick_cases(1)
@FAMILIES
@MODES
def test_the_outbound_port_is_closed_to_other_hosts(pod: Pod, family: int, mode: str) -> None:
    with start_sidecar(Settings(inbound_mode=mode), pod.pod) as sidecar:
        assert pod.get(family, port=15001) == "reset"
        assert sidecar.stats()["accepted_outbound"] == 0


@contextlib.contextmanager
def idle_connections(pod: Pod, count: int, source: str = CLIENT[4]) -> Iterator[list[socket.socket]]:
    """Open ``count`` connections through the sidecar and leave them idle."""
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(pod.client.socket(4)) for _ in range(count)]
        for sock in sockets:
            sock.bind((source, 0))
            sock.connect((POD[4], 80))
        yield sockets


@pytest.mark.slow
def test_idle_connections_do_not_lock_out_other_clients(pod: Pod) -> None:
    pod.load(4, rules(4, "redirect"))
    pod.client.run("ip", "addr", "add", "10.99.0.2", "dev", "lo")
    settings = Settings(inbound_mode="redirect", max_connections=10, max_per_client=8)
    with start_application(pod.pod), start_sidecar(settings, pod.pod) as sidecar, idle_connections(pod, 10):
        assert pod.get(4) == "reset"  # this client has reached its limit of 8
        assert pod.get(4, source=OUTSIDE[4]) == OUTSIDE[4]
        assert wait_for_stats(sidecar, 8)["open"] == 8
        with idle_connections(pod, 2, OUTSIDE[4]) as others:  # the pool is now full
            assert pod.get(4, source="10.99.0.2") == "10.99.0.2"
            others[0].sendall(b"GET /peer HTTP/1.1\r\n\r\n")
            assert others[0].recv(1000).endswith(OUTSIDE[4].encode())
        stats = sidecar.stats()
    assert (stats["limit_refused"], stats["evicted"]) == (3, 1)
    assert "limits: 10 connections, 8 per client" in sidecar.stderr
    assert sidecar.stderr.count(f"sidecar: evicted {CLIENT[4]}:") == 1
    assert 1 <= sidecar.stderr.count(f"sidecar: refused {CLIENT[4]}:") < 3


@pytest.mark.slow
def test_inbound_connections_do_not_use_up_the_outbound_limit(pod: Pod) -> None:
    pod.load(4, rules(4, "redirect"))
    settings = Settings(inbound_mode="redirect", max_connections=3, max_per_client=3)
    with (
        start_application(pod.pod),
        start_application(pod.client),
        start_sidecar(settings, pod.pod),
        idle_connections(pod, 3),
    ):
        assert pod.get(4, namespace=pod.pod, to=OUTSIDE[4]) == POD[4]


@pytest.mark.slow
@pytest.mark.parametrize("half_closed", [False, True], ids=["idle", "half-closed"])
def test_idle_connections_are_reset(pod: Pod, half_closed: bool) -> None:
    pod.load(4, rules(4, "redirect"))
    timeouts = {"idle_seconds": 100 if half_closed else 0.5, "half_closed_seconds": 0.5 if half_closed else 100}
    settings = Settings(inbound_mode="redirect", **timeouts)
    with pod.pod.socket(4) as listener, start_sidecar(settings, pod.pod) as sidecar:
        listener.bind(("0.0.0.0", 80))
        listener.listen()
        with idle_connections(pod, 1) as (client,):
            application, _ = listener.accept()
            if half_closed:
                client.shutdown(socket.SHUT_WR)
                assert application.recv(10) == b""
            for side in (client,) if half_closed else (client, application):
                with pytest.raises(ConnectionResetError):
                    side.recv(10)
            application.close()
        stats = wait_for_stats(sidecar)
    assert (stats["expired"], stats["open"]) == (1, 0)


@pytest.mark.slow
@pytest.mark.parametrize("direction", ["download", "upload"])
@pytest.mark.parametrize(("read_first", "limit"), [(0, 700_000), (16 << 20, 4 << 20), (48 << 20, 8 << 20)])
def test_a_stalled_transfer_uses_little_memory(pod: Pod, direction: str, read_first: int, limit: int) -> None:
    """Reading quickly at first makes the kernel grow the buffers. Both ends hold up to 128 KiB themselves."""
    pod.load(4, rules(4, "redirect"))
    sent = received = 0
    with (
        pod.pod.socket(4) as listener,
        pod.client.socket(4) as client,
        start_sidecar(Settings(inbound_mode="redirect"), pod.pod),
    ):
        for sock, option in itertools.product((listener, client), (socket.SO_SNDBUF, socket.SO_RCVBUF)):
            sock.setsockopt(socket.SOL_SOCKET, option, 64 << 10)
        listener.bind(("0.0.0.0", 80))
        listener.listen()
        client.connect((POD[4], 80))
        with listener.accept()[0] as application, contextlib.suppress(TimeoutError):
            sender, receiver = (application, client) if direction == "download" else (client, application)
            sender.settimeout(0.3)
            while True:
                sent += sender.send(bytes(1 << 16))
                if received < read_first:
                    received += len(receiver.recv(1 << 20))
    assert 0 < sent - received < limit


@pytest.mark.slow
@FAMILIES
@pytest.mark.parametrize("reader", ["reading", "paused"])
def test_a_client_that_vanishes_in_mid_download_is_dropped(pod: Pod, family: int, reader: str) -> None:
    """The client's host stops answering, with data in flight or with a full window."""
    pod.load(family, rules(family, "tproxy"))
    with (
        pod.pod.socket(family) as listener,
        pod.client.socket(family) as client,
        start_sidecar(Settings(silence_seconds=0.3), pod.pod) as sidecar,
    ):
        listener.bind(("", 80))
        listener.listen()
        client.connect((POD[family], 80))
        with listener.accept()[0] as application:
            if reader == "paused":
                application.settimeout(0.2)
                with contextlib.suppress(TimeoutError):
                    application.sendall(bytes(64 << 20))
                time.sleep(1)
                assert sidecar.stats()["open"] == 1
            pod.client.run("ip", "route", "add", "blackhole", POD[family])
            application.settimeout(60)
            with pytest.raises(ConnectionError):
                application.sendall(bytes(64 << 20))
        assert wait_for_stats(sidecar)["broken"] == 1
