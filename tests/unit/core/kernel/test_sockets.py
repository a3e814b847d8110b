"""Listing real sockets and their owners in a scratch namespace."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest

from meshnet.core.kernel import links
from meshnet.core.kernel.netlink import sockets
from meshnet.core.kernel.netlink.sockets import SOCK_DIAG, ClientProcesses, listening_sockets
from tests.scratch import scratch as scratch

if TYPE_CHECKING:
    from collections.abc import Callable

    from meshnet.core.kernel.netns import Namespace

IP_TRANSPARENT = 19


def test_listening_sockets(scratch: Callable[[], Namespace]) -> None:
    namespace = scratch()
    with namespace.entered():
        kinds = (
            (socket.AF_INET, socket.SOCK_STREAM),
            (socket.AF_INET6, socket.SOCK_STREAM),
            (socket.AF_INET, socket.SOCK_DGRAM),
        )
        tcp, dual_stack, udp = (socket.socket(*kind) for kind in kinds)
    with tcp, dual_stack, udp:
        tcp.setsockopt(socket.SOL_IP, IP_TRANSPARENT, 1)
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, 0x539)
        dual_stack.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        tcp.bind(("127.0.0.1", 15006))
        dual_stack.bind(("::", 8080))
        udp.bind(("127.0.0.1", 53))
        tcp.listen()
        dual_stack.listen()
        listeners = listening_sockets(namespace)
        assert [(listener.transport, listener.families, listener.port) for listener in listeners] == [
            ("udp", (4,), 53),
            ("tcp", (4, 6), 8080),
            ("tcp", (4,), 15006),
        ]
        assert (listeners[2].address, listeners[2].mark, listeners[2].transparent) == (0x7F000001, 0x539, True)
        assert (listeners[1].address, listeners[1].mark, listeners[1].transparent) == (None, 0, False)
        assert {listener.uid for listener in listeners} == {os.geteuid()}
    assert listening_sockets(namespace) == ()


@pytest.mark.parametrize(("family", "host"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")])
def test_find_process_for_a_connection(
    scratch: Callable[[], Namespace], monkeypatch: pytest.MonkeyPatch, family: int, host: str
) -> None:
    namespace = scratch()
    links.bring_up(namespace, "lo")
    with namespace.entered():
        diag = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, SOCK_DIAG)
        server = socket.create_server((host, 0), family=family)
        command = "import socket, sys; sock = socket.create_connection(sys.argv[1:]); sys.stdin.read()"
        client = subprocess.Popen(
            [sys.executable, "-c", command, host, str(server.getsockname()[1])], stdin=subprocess.PIPE
        )
    with diag, server, client:
        accepted, source = server.accept()
        with accepted:
            processes = ClientProcesses(diag)
            flow = (source[0], source[1], 0), (host, server.getsockname()[1], 0)
            for _ in range(2):
                process = processes.find_process(*flow)
                assert process is not None and process.pid == client.pid
            assert processes.find_process(flow[0], (host, 1, 0)) is None
            # Simulate a very slow search, so that the next one exceeds the rate limit.
            monkeypatch.setattr(sockets, "SEARCH_TIME_FRACTION", 1e-9)
            assert [processes.find_process(*flow) is None for _ in range(2)] == [False, True]
            client.communicate()


def test_an_old_process_is_found_behind_more_processes_than_one_search_covers(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    read_inodes = sockets._socket_inodes

    def read_slowly(pid, deadline):
        clock.now += sockets.CLIENT_SEARCH_TIMEOUT_SECONDS / 9.5 * (pid != os.getpid())
        return read_inodes(pid, deadline)

    def find(sock):
        clock.now += 10
        start, process = clock.now, search.find_owner(os.fstat(sock.fileno()).st_ino)
        assert clock.now - start < 2.2 * sockets.CLIENT_SEARCH_TIMEOUT_SECONDS
        return process and process.pid

    monkeypatch.setattr(sockets, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(sockets, "_socket_inodes", read_slowly)
    # The owner's place varies, so that it also comes right after the end of a search.
    for newer in range(45):
        pids = [*range(1 << 23, (1 << 23) + newer), os.getpid()]
        monkeypatch.setattr(sockets, "_all_pids", pids.__iter__)
        search = sockets.ProcessSearch(None)
        with socket.socket() as sock:
            assert [find(sock) for _ in range(6)][-2:] == [os.getpid()] * 2, newer
