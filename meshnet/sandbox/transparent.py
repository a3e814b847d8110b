"""A transparent proxy between the command and the way out, such as ``mitmdump --mode transparent``.

It runs in a network namespace of its own, to which the command's one is connected. So its own connections need no mark
or user by which rules would know them.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import time

from meshnet.kernel.sockets import listening_sockets
from meshnet.model.errors import MeshnetError, ToolError
from meshnet.model.ports import PortRange
from meshnet.model.spec import Inbound, port
from meshnet.model.value import replace
from meshnet.sandbox.journal import tell
from meshnet.sidecar.privilege import die_with_parent

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import NoReturn

    from meshnet.kernel.netns import Namespace
    from meshnet.model.spec import Spec

START_SECONDS = 60.0
AUTHORITY_SECONDS = 10.0
"""Until the proxy has written its certificate authority. When mitmproxy is first started, it listens before that."""

ORPHAN_SECONDS = 1.0
NOTICE_SECONDS = 2.0
PAUSE_SECONDS = 0.05

DNS_SERVICE = 53
OTHER_TCP_PORTS = (PortRange(1, DNS_SERVICE - 1), PortRange(DNS_SERVICE + 1, 65535))


def command_spec(spec: Spec) -> Spec:
    """Return the rules for the command's namespace: TCP goes out to the proxy, DNS is answered as always."""
    return replace(spec, outbound=replace(spec.outbound, exclude_ports=OTHER_TCP_PORTS, udp_port=None))


def proxy_spec(spec: Spec, listener: int) -> Spec:
    """Return the rules for the proxy's namespace: what comes in from the command goes to the proxy's listener."""
    inbound = Inbound(
        mode="redirect", port=port(listener), exclude_ports=(), tunnel_port=None, original_source=False, own_pod=False
    )
    return replace(spec, inbound=inbound)


def start(command: tuple[str, ...], namespace: Namespace, prepare: Callable[[], None]) -> int:
    """Run a program in a namespace, as a child of this process's parent, and return its pid. OSError.

    The parent has to be a subreaper. This process becomes the user's command, which must not have children that it
    doesn't know.
    """
    reading, writing = os.pipe()
    pid = os.fork()
    if pid == 0:
        os.close(reading)
        child = os.fork()
        if child == 0:
            _execute(command, namespace, prepare)
        os.write(writing, str(child).encode())
        os._exit(0)
    os.close(writing)
    os.waitpid(pid, 0)
    with open(reading, "rb") as pipe:
        return int(pipe.read())


def _execute(command: tuple[str, ...], namespace: Namespace, prepare: Callable[[], None]) -> NoReturn:
    try:
        namespace.entered().__enter__()
        prepare()
        os.setsid()  # Ctrl-C is for the command
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(2, 1)  # standard output is the command's
        for number in (signal.SIGPIPE, signal.SIGXFSZ):
            signal.signal(number, signal.SIG_DFL)
        os.execvp(command[0], command)  # noqa: S606
    except OSError as error:
        os.write(2, f"meshnet: can't run {command[0]}: {error.strerror}\n".encode(errors="backslashreplace"))
    finally:
        os._exit(127)


def follow(parent: int) -> None:
    """End this process with another one that is its parent, or will be as soon as the one in between has ended.

    MeshnetError if the parent has ended already.
    """
    deadline = time.monotonic() + ORPHAN_SECONDS
    while os.getppid() != parent:
        if time.monotonic() > deadline:
            raise MeshnetError("the sandbox's proxy has ended")
        time.sleep(0.001)
    die_with_parent()


def wait_for_listener(pid: int, namespace: Namespace, name: str) -> int:
    """Return the TCP port on which a program listens for others' connections. ToolError if it ends or is late."""
    ended = select.poll()
    pidfd = os.pidfd_open(pid)
    ended.register(pidfd, select.POLLIN)
    started = time.monotonic()
    has_told = False
    try:
        while time.monotonic() < started + START_SECONDS:
            ports = {
                item.port for item in listening_sockets(namespace) if item.transport == "tcp" and item.address is None
            }
            if ports:
                return min(ports)
            if ended.poll(PAUSE_SECONDS * 1000):
                raise ToolError(f"{name} ended before it listened for connections")
            if not has_told and time.monotonic() > started + NOTICE_SECONDS:
                tell(f"waiting until {name} listens for connections")
                has_told = True
    finally:
        os.close(pidfd)
    raise ToolError(
        f"{name} doesn't listen on any TCP port after {START_SECONDS:g} s",
        hint="it has to listen on all addresses, like mitmdump --mode transparent",
    )


def stop(pid: int, patience: float = 5.0) -> None:
    """End a program that ``start`` has started, so that it can write its files; kill it if it takes too long."""
    with contextlib.suppress(ProcessLookupError, ChildProcessError):
        pidfd = os.pidfd_open(pid)
        try:
            os.kill(pid, signal.SIGTERM)
            poll = select.poll()
            poll.register(pidfd, select.POLLIN)
            if not poll.poll(patience * 1000):
                os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
        finally:
            os.close(pidfd)
