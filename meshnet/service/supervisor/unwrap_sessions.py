"""Tell a starting ``meshnet unwrap --udp`` which of the senders' sockets are already in use, and by whom."""

from __future__ import annotations

import contextlib
import os
import socket
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import BinaryIO

from meshnet.core.kernel import debug, netns_life
from meshnet.core.kernel.netlink.sockets import read_connections
from meshnet.core.kernel.netns import Namespace
from meshnet.host import store
from meshnet.proxy.unwrap.framing import Framing
from meshnet.proxy.unwrap.lost_links import MAX_LINKS, Link
from meshnet.proxy.unwrap.settings import Unwrap, to_endpoint
from meshnet.service.supervisor.unwrap_rules import spec_name

DIRECTORY = store.DIRECTORY.with_name("unwrap")
KEEP_SECONDS = 3600


@contextlib.contextmanager
def carried_over(
    unwrap: Unwrap, namespace: Namespace, listeners: Sequence[socket.socket], sessions: BinaryIO
) -> Iterator[None]:
    """Fill the workers' file ``sessions`` with what is known, and save it for the next start afterwards.

    ``listeners`` must be bound already, so that a socket which is opened later has its first datagram received.
    """
    if unwrap.transport != "udp" or unwrap.udp_headers == "every":
        yield
        return
    identity = f"{namespace.inode}.{netns_life.cookie(namespace)}"
    path = DIRECTORY / f"{identity}.{spec_name(unwrap)}.json"
    earlier = b""
    with contextlib.suppress(OSError):  # there is none
        earlier = _take(path)
    fill_sessions(unwrap, namespace, listeners, sessions, earlier)
    try:
        yield
    finally:
        sessions.seek(0)
        with contextlib.suppress(OSError):  # unwrap works without a writable /run
            _save(path, sessions.read())


def fill_sessions(
    unwrap: Unwrap, namespace: Namespace, listeners: Sequence[socket.socket], sessions: BinaryIO, earlier: bytes = b""
) -> None:
    """Replace the content of ``sessions`` with the ``earlier`` ones, and the senders' sockets that are open now."""
    framing = Framing(unwrap.udp_headers, 2 * MAX_LINKS)
    now = time.monotonic()
    if earlier:
        with debug.suppress(ValueError):
            framing.load(earlier, now)
    if unwrap.udp_headers == "first":  # in the other modes, one socket may serve all clients for ever
        for link in _local_links(namespace, listeners):
            framing.lose(link, now)
    sessions.seek(0)
    sessions.write(framing.dump(now))
    sessions.truncate()


def _local_links(namespace: Namespace, listeners: Sequence[socket.socket]) -> Iterator[Link]:
    """Yield the sockets in the namespace that are connected to a listener's port."""
    ports = {listener.getsockname()[1] for listener in listeners}
    for connection in read_connections(namespace, ()).values():
        if connection.transport == "udp" and connection.peer_port in ports:
            yield (
                to_endpoint(connection.family, connection.address, connection.port),
                to_endpoint(connection.family, connection.peer_address, connection.peer_port),
            )


def _take(path: Path) -> bytes:
    """Read the file and delete it, because it is out of date as soon as a datagram arrives."""
    if not store.is_private(DIRECTORY):
        raise FileNotFoundError(path)
    data = path.read_bytes()
    path.unlink()
    return data


def _save(path: Path, data: bytes) -> None:
    if store.is_private(DIRECTORY.parent):
        DIRECTORY.mkdir(0o700, exist_ok=True)
    if not store.is_private(DIRECTORY):
        return
    for other in DIRECTORY.iterdir():
        if time.time() - other.stat().st_mtime > KEEP_SECONDS:
            other.unlink(missing_ok=True)
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        file.write(data)
