"""Open a proxy's new ports before the rules lead to them, and pass the listeners to its supervisor.

A change often runs in another process than the supervisor, which may be busy. So that process opens the listeners
itself, and sends them to the supervisor's inbox, a Unix socket. They stay open while they wait there, and so do their
first connections and datagrams.

Rarely, a port passes to other clients. The workers then stop serving it first, or those clients would have the
previous ones' rules until the new plan arrives.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import socket
import time
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import MeshnetError, SpecError, ToolError
from meshnet.host import store
from meshnet.host.applied_specs import Update, use_own_proxy
from meshnet.host.locks import is_claimed
from meshnet.host.stored_facts import stored_policy
from meshnet.proxy.listener import IP_FREEBIND, LOOPBACK, create_listener
from meshnet.proxy.udp import sockets

FAMILIES: tuple[Family, ...] = (4, 6)
SOCKETS_PER_PORT = 2 * len(FAMILIES)
PORTS_PER_MESSAGE = 50
KEEP_SECONDS = 60.0
"""How long an unused listener stays open after a failed reload."""


class Port(NamedTuple):
    """A port for a proxy to listen on. ``is_local``: only this host's processes are sent there."""

    number: int
    is_local: bool


def open_port(port: Port) -> list[socket.socket]:
    """Return the TCP and UDP listeners of a port, in each family that the kernel has. Raises ToolError."""
    with contextlib.ExitStack() as stack:
        listeners = []
        for family in FAMILIES:
            host = LOOPBACK[family] if port.is_local else ""  # REDIRECT sends arriving traffic to its interface
            try:
                listeners.append(stack.enter_context(create_listener(family, port.number, host, free_bind=True)))
                udp = stack.enter_context(sockets.create_socket(family, None))
                udp.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, 1)  # ::1 may not exist yet
                sockets.enlarge_buffers(udp)
                sockets.report_destinations(udp)
                udp.bind((host, port.number))
                listeners.append(udp)
            except OSError as error:
                if error.errno != errno.EAFNOSUPPORT:
                    remedy = "stop the program that `ss -lntup` shows there, or set proxy.ports in the spec"
                    raise ToolError(f"cannot listen on port {port.number}: {error.strerror}; {remedy}") from error
        stack.pop_all()
        return listeners


def listen_early(update: Update) -> None:
    """Send each running supervisor the listeners that it lacks for an update. It opens itself what fails here."""
    if not use_own_proxy(update.specs):
        return
    namespace = update.session.namespace
    _suspend_reassigned_ports(update)
    files = {entry.name: entry.path for entry in update.kept} | {spec.name: spec.source.file for spec in update.new}
    for name, proxy in update.combined.policy.proxies.items():
        owners: list[str | Path] = [name]
        if files.get(name):
            owners.append(Path(files[name]).parent)
        ports = [Port(number, is_local) for number, is_local in proxy.ports().items()]
        with contextlib.suppress(OSError), _datagram_socket() as sender:
            if store.is_private(store.DIRECTORY.parent) and any(_connect(sender, namespace, owner) for owner in owners):
                for start in range(0, len(ports), PORTS_PER_MESSAGE):
                    _send_ports(sender, namespace, ports[start : start + PORTS_PER_MESSAGE])


def _suspend_reassigned_ports(update: Update) -> None:
    namespace = update.session.namespace
    proxies = update.combined.policy.proxies
    if not any(entry.name in proxies and is_claimed(namespace, entry.name) for entry in update.before.specs):
        return
    try:
        previous = stored_policy(namespace, update.before.specs).proxies
    except SpecError:  # no proxy can have a plan for them
        return
    for name in proxies.keys() & previous.keys():
        old_names = previous[name].listeners.names
        new_names = proxies[name].listeners.names
        if ports := [port for port in new_names.keys() & old_names.keys() if new_names[port] != old_names[port]]:
            from meshnet.host.relayed_connections import suspend_ports

            suspend_ports(namespace, name, ports)


def _send_ports(sender: socket.socket, namespace: Namespace, ports: Iterable[Port]) -> None:
    with contextlib.ExitStack() as stack, namespace.entered():
        fds: list[int] = []
        for port in ports:
            with contextlib.suppress(MeshnetError):  # usually, the supervisor has it already
                fds += [stack.enter_context(listener).fileno() for listener in open_port(port)]
        if fds:
            socket.send_fds(sender, [b"l"], fds)


class Inbox:
    """Receives a supervisor's listeners. If it can't be opened, the ports open after the rules have changed."""

    def __init__(self, namespace: Namespace) -> None:
        self._namespace = namespace
        self._sockets: dict[Path, socket.socket] = {}
        self._waiting: dict[Port, list[socket.socket]] = {}
        self._deadlines: dict[Port, float] = {}

    def open_for(self, owner: str | Path) -> None:
        """Receive for the spec of this name, or for those in this folder, unless another supervisor does."""
        path = _inbox_path(self._namespace, owner)
        if path in self._sockets or not store.is_private(path.parent):
            return
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            receiver = stack.enter_context(_datagram_socket())
            if not _connect(receiver, self._namespace, owner):
                path.unlink(missing_ok=True)  # its supervisor was killed
                receiver.bind(str(path))
                path.chmod(0o600)
                self._sockets[path] = receiver
                stack.pop_all()

    def close_for(self, owner: str | Path) -> None:
        self._close_socket(_inbox_path(self._namespace, owner))

    def _close_socket(self, path: Path) -> None:
        if receiver := self._sockets.pop(path, None):
            path.unlink(missing_ok=True)
            receiver.close()

    def take(self, port: Port) -> list[socket.socket]:
        """Return the listeners that have arrived for a port, which may be none."""
        self.collect()
        self._discard(Port(port.number, not port.is_local))  # they would be in the way
        return self._pop(port)

    def collect(self) -> None:
        """Receive what has arrived, and close what nobody has taken in time."""
        for receiver in self._sockets.values():
            with contextlib.suppress(OSError):  # until it is empty
                while True:
                    _, fds, flags, _ = socket.recv_fds(receiver, 1, PORTS_PER_MESSAGE * SOCKETS_PER_PORT)
                    self._keep(fds, flags)
        for port, deadline in list(self._deadlines.items()):
            if deadline < time.monotonic():
                self._discard(port)

    def _keep(self, fds: list[int], flags: int) -> None:
        for fd in fds:
            listener = socket.socket(fileno=fd)
            if flags & socket.MSG_CTRUNC:  # this process is out of descriptors, so a port may be incomplete
                listener.close()
                continue
            listener.set_inheritable(False)
            listener.setblocking(False)
            host, number = listener.getsockname()[:2]
            port = Port(number, host in LOOPBACK.values())
            self._waiting.setdefault(port, []).append(listener)
            self._deadlines.setdefault(port, time.monotonic() + KEEP_SECONDS)

    def _pop(self, port: Port) -> list[socket.socket]:
        self._deadlines.pop(port, None)
        return self._waiting.pop(port, [])

    def _discard(self, port: Port) -> None:
        for listener in self._pop(port):
            listener.close()

    def discard_all(self) -> None:
        self.collect()
        for port in list(self._waiting):
            self._discard(port)

    def close(self) -> None:
        for path in list(self._sockets):
            self._close_socket(path)
        self.discard_all()


def _datagram_socket() -> socket.socket:
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    sock.setblocking(False)
    return sock


def _connect(sock: socket.socket, namespace: Namespace, owner: str | Path) -> bool:
    return sock.connect_ex(str(_inbox_path(namespace, owner))) == 0


def _inbox_path(namespace: Namespace, owner: str | Path) -> Path:
    """Return the path of the inbox for a spec or a folder. It has a digest, because a socket's path must be short."""
    text = os.path.realpath(owner) if isinstance(owner, Path) else owner
    digest = hashlib.sha256(os.fsencode(text)).hexdigest()[:24]
    return store.DIRECTORY.with_name(f"inbox.{namespace.device}.{namespace.inode}.{digest}")
