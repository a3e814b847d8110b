"""Whether a proxy can use its client's port beside the client's address."""

from __future__ import annotations

import contextlib
import socket
import struct
from typing import TYPE_CHECKING

import pytest

from meshnet.kernel import links
from meshnet.kernel.netns import namespace_ref
from meshnet.lab.process import start_application, start_sidecar
from meshnet.probe.listen import make_transparent
from meshnet.reconciler.session import Session
from meshnet.sidecar.config import settings_of
from tests.netns.pods import CLIENT, INET, LENGTH, LOOPBACK, POD
from tests.netns.specs import pod_spec

if TYPE_CHECKING:
    from collections.abc import Iterator

    from meshnet.kernel.netns import Namespace
    from meshnet.model.spec import Spec
    from tests.netns.pods import Pod

PORT = 45555
MARK = struct.pack("=I", 0x539)


def spec_of(mode: str, connect_to: str) -> Spec:
    return pod_spec(mode, ports=f"[80], connectTo: {connect_to}")


def apply(pod: Pod, wanted: Spec) -> None:
    with Session(namespace_ref(pod.name), "iptables-legacy") as session:
        session.apply(wanted)


def listener(namespace: Namespace, family: int, host: str, port: int, *, transparent: bool = False) -> socket.socket:
    with namespace.entered():
        made = socket.socket(INET[family])
    made.settimeout(1)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    if transparent:
        make_transparent(made, family)  # type: ignore[arg-type]
    made.bind((host, port))
    made.listen()
    return made


@pytest.mark.parametrize("family", [4, 6])
@pytest.mark.parametrize("mode", ["redirect", "tproxy"])
@pytest.mark.parametrize("connect_to", ["original", "loopback"])
def test_one_four_tuple_has_one_connection(pod: Pod, mode: str, connect_to: str, family: int) -> None:
    """To the address that the client called, segments of the proxy and the client are taken for each other's."""
    apply(pod, spec_of(mode, connect_to))
    host = (POD if connect_to == "original" else LOOPBACK)[family]
    with contextlib.ExitStack() as stack:
        application = stack.enter_context(listener(pod.pod, family, host, 80))
        proxy = stack.enter_context(listener(pod.pod, family, "", 15006, transparent=mode == "tproxy"))
        with pod.client.entered():
            client = stack.enter_context(socket.socket(INET[family]))
        with pod.pod.entered():
            upstream = stack.enter_context(socket.socket(INET[family]))
        client.settimeout(1)
        upstream.settimeout(1)
        client.bind((CLIENT[family], PORT))
        client.connect((POD[family], 80))
        captured = stack.enter_context(proxy.accept()[0])
        make_transparent(upstream, family)  # type: ignore[arg-type]
        upstream.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, MARK)
        upstream.bind((CLIENT[family], PORT))
        works = connect_to == "loopback"
        with contextlib.nullcontext() if works else pytest.raises(OSError):
            upstream.connect((host, 80))
            accepted = stack.enter_context(application.accept()[0])
            for one, other in ((upstream, accepted), (accepted, upstream), (client, captured), (captured, client)):
                one.sendall(b"hello")
                other.settimeout(1)
                assert other.recv(5) == b"hello"
            assert accepted.getpeername()[:2] == (CLIENT[family], PORT)


def seen_port(
    pod: Pod, family: int, host: str, held: contextlib.ExitStack, port: int = PORT, *, last: bool = False
) -> int:
    """The port that the application sees of a client that calls from ``port``. ``last``: the application closes the
    connection."""
    with pod.client.entered():
        made = held.enter_context(socket.socket(INET[family]))
    made.settimeout(5)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    made.bind((CLIENT[family], port))
    made.connect((host, 80))
    made.sendall(f"GET /port HTTP/1.1\r\nHost: pod\r\nConnection: {'close' if last else 'keep-alive'}\r\n\r\n".encode())
    answer = b"".join(iter(lambda: made.recv(4096), b"")) if last else made.recv(4096)
    return int(answer.partition(b"\r\n\r\n")[2])


@contextlib.contextmanager
def served(pod: Pod, mode: str) -> Iterator[None]:
    """An application on localhost, behind the embedded proxy."""
    wanted = spec_of(mode, "loopback")
    apply(pod, wanted)
    application = start_application(pod.pod, uid=1000, hosts=list(LOOPBACK.values()))
    with application, start_sidecar(settings_of(wanted), pod.pod):
        yield


@pytest.mark.parametrize("family", [4, 6])
@pytest.mark.parametrize("mode", ["redirect", "tproxy"])
def test_a_port_that_is_taken_is_replaced(pod: Pod, mode: str, family: int) -> None:
    """A client calls two addresses of the pod from one port: at 127.0.0.1 only one of them can have it."""
    second = {4: "10.77.0.3", 6: "fd77::3"}[family]
    links.add_address(pod.pod, "eth0", f"{second}/{LENGTH[family]}")
    with served(pod, mode), contextlib.ExitStack() as held:
        assert seen_port(pod, family, POD[family], held) == PORT
        assert seen_port(pod, family, second, held) != PORT
        assert seen_port(pod, family, POD[family], held, 900) >= 1024  # the proxy lacks CAP_NET_BIND_SERVICE


@pytest.mark.parametrize("family", [4, 6])
@pytest.mark.parametrize("mode", ["redirect", "tproxy"])
def test_a_port_that_was_just_in_use(pod: Pod, mode: str, family: int) -> None:
    """The client calls again while the pod's sockets of its last connection are in TIME-WAIT."""
    with served(pod, mode):
        for _ in range(3):
            with contextlib.ExitStack() as held:
                assert seen_port(pod, family, POD[family], held, last=True) == PORT
