"""Run a third-party transparent proxy, such as mitmproxy, for ``meshnet run --with``.

Traffic flows from the user's command to the transparent proxy, and from there to meshnet's built-in proxy. The
transparent proxy has a separate network namespace, so the rules need no mark or uid to recognise its connections.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import time
from collections.abc import Callable
from typing import NoReturn

from meshnet.core.kernel import debug, libc
from meshnet.core.kernel.netlink.sockets import listening_sockets
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.errors import MeshnetError, ToolError
from meshnet.core.model.ports import PortRange
from meshnet.core.model.spec import Inbound, Spec, port
from meshnet.core.model.value import replace
from meshnet.proxy.runtime.privilege import die_with_parent
from meshnet.sandbox.notices import print_notice

START_TIMEOUT_SECONDS = 60.0
CA_TIMEOUT_SECONDS = 10.0
"""How long to wait for the proxy's CA certificate. On its first run, mitmproxy starts listening before writing it."""

REPARENT_TIMEOUT_SECONDS = 1.0
NOTICE_DELAY_SECONDS = 2.0
POLL_SECONDS = 0.05

DNS_PORT = 53
NON_DNS_PORTS = (PortRange(1, DNS_PORT - 1), PortRange(DNS_PORT + 1, 65535))


def command_spec(spec: Spec) -> Spec:
    """Return the spec for the command's namespace, which redirects only DNS.

    Other TCP traffic needs no redirect here, because ordinary routing takes it to the transparent proxy's namespace.
    """
    return replace(spec, outbound=replace(spec.outbound, exclude_ports=NON_DNS_PORTS, udp_port=None))


def proxy_spec(spec: Spec, listener_port: int) -> Spec:
    """Return the spec to apply in the proxy's namespace. Inbound connections are redirected to ``listener_port``."""
    inbound = Inbound(
        mode="redirect",
        port=port(listener_port),
        exclude_ports=(),
        tunnel_port=None,
        original_source=False,
        own_pod=False,
    )
    return replace(spec, inbound=inbound)


def start(argv: tuple[str, ...], namespace: Namespace, prepare: Callable[[], None]) -> int:
    """Start the proxy in ``namespace`` and return its pid. ``prepare`` is called in the new process before exec.

    The caller later execs the user's command, which should not inherit the proxy as a child. The proxy is therefore
    double-forked, and becomes a child of the main meshnet process, which is a subreaper.
    """
    read_fd, write_fd = os.pipe()
    pid = os.fork()
    if pid == 0:
        os.close(read_fd)
        grandchild_pid = os.fork()
        if grandchild_pid == 0:
            _execute(argv, namespace, prepare)
        os.write(write_fd, str(grandchild_pid).encode())
        os._exit(0)
    os.close(write_fd)
    os.waitpid(pid, 0)
    with open(read_fd, "rb") as pipe:
        return int(pipe.read())


def _execute(argv: tuple[str, ...], namespace: Namespace, prepare: Callable[[], None]) -> NoReturn:
    """Enter ``namespace``, call ``prepare`` and exec the proxy. Exit with status 127 on failure."""
    try:
        namespace.entered().__enter__()
        prepare()
        os.setsid()  # Ctrl-C should reach only the user's command
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(2, 1)  # redirect stdout to stderr, to keep it out of the command's output
        for signum in (signal.SIGPIPE, signal.SIGXFSZ):
            signal.signal(signum, signal.SIG_DFL)
        debug.log_program(argv)
        os.execvp(argv[0], argv)  # noqa: S606
    except OSError as error:
        os.write(2, f"meshnet: cannot run {argv[0]}: {error.strerror}\n".encode(errors="backslashreplace"))
    finally:
        os._exit(127)


def exit_with_parent(parent_pid: int) -> None:
    """Make the kernel kill this process when ``parent_pid`` exits. Raises MeshnetError if the parent is gone."""
    deadline = time.monotonic() + REPARENT_TIMEOUT_SECONDS
    # This process was started with a double fork. Wait until ``parent_pid``, a subreaper, has adopted it.
    while os.getppid() != parent_pid:
        if time.monotonic() > deadline:
            raise MeshnetError("cannot start the command: the parent meshnet process exited unexpectedly")
        time.sleep(0.001)
    die_with_parent()


def wait_for_listener(pid: int, namespace: Namespace, program: str) -> int:
    """Wait until a TCP socket in ``namespace`` listens on all addresses, and return the lowest such port.

    Raises ToolError, naming ``program``, if process ``pid`` exits first or the wait times out.
    """
    exit_poll = select.poll()
    pidfd = libc.pidfd_open(pid)
    exit_poll.register(pidfd, select.POLLIN)
    started = time.monotonic()
    notice_printed = False
    try:
        while time.monotonic() < started + START_TIMEOUT_SECONDS:
            ports = {
                sock.port for sock in listening_sockets(namespace) if sock.transport == "tcp" and sock.address is None
            }
            if ports:
                return min(ports)
            if exit_poll.poll(POLL_SECONDS * 1000):
                raise ToolError(
                    f"the proxy {program} exited before it started listening",
                    hint="check its output above, and the command passed to --with",
                )
            if not notice_printed and time.monotonic() > started + NOTICE_DELAY_SECONDS:
                print_notice(f"waiting for {program} to start listening")
                notice_printed = True
    finally:
        os.close(pidfd)
    raise ToolError(
        f"timed out after {START_TIMEOUT_SECONDS:g} s waiting for the proxy {program} to listen on 0.0.0.0 or [::]",
        hint="configure it to open a TCP port on all addresses, not only on localhost",
    )


def stop(pid: int, timeout: float = 5.0) -> None:
    """Stop the proxy with SIGTERM so that it can flush its files, or with SIGKILL after ``timeout`` seconds."""
    with contextlib.suppress(ProcessLookupError, ChildProcessError):
        pidfd = libc.pidfd_open(pid)
        try:
            os.kill(pid, signal.SIGTERM)
            poll = select.poll()
            poll.register(pidfd, select.POLLIN)
            if not poll.poll(timeout * 1000):
                os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
        finally:
            os.close(pidfd)
