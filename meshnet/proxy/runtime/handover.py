"""Let a new sidecar listen while the old one drains.

A draining sidecar keeps some listeners, for its application and because TPROXY would drop SYNs without one. It has an
abstract Unix socket for each of its ports. A successor connects there, and the connection ends once the ports are free.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import time
from collections.abc import Callable, Iterable, Iterator

from meshnet.core.kernel.abstract_sockets import CREDENTIALS, connect_abstract
from meshnet.core.kernel.process.readable import await_readable

PREFIX = "meshnet/draining/"
MAX_PORTS = 16
"""Two sidecars that share a port usually share their lowest ones."""

WAIT_SECONDS = 5.0


def take_ports(ports: Iterable[int]) -> None:
    """Ask the draining sidecars that have any of these ports to close their listeners, and wait for that."""
    deadline = time.monotonic() + WAIT_SECONDS
    for name in _names(ports):
        with contextlib.suppress(OSError), connect_abstract(name)[0] as sock:  # usually, none drains
            await_readable([sock.fileno()], deadline - time.monotonic())


@contextlib.contextmanager
def offer_ports(ports: Iterable[int], stop_listening: Callable[[], None]) -> Iterator[None]:
    """While the block runs, call ``stop_listening`` when a process of root or of this user asks for the ports."""
    loop = asyncio.get_running_loop()
    offers = contextlib.ExitStack()

    def answer(offer: socket.socket) -> None:
        try:
            client, _ = offer.accept()
        except OSError:  # out of descriptors, so a retry would busy-loop
            loop.remove_reader(offer)
            return
        with client:
            _, uid, _ = CREDENTIALS.unpack(client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size))
            if uid in (0, os.geteuid()):
                offers.close()  # the successor will need the names for its own drain
                stop_listening()

    with offers:
        for name in _names(ports):
            with contextlib.suppress(OSError):  # the drain works without it
                offer = offers.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
                offer.setblocking(False)
                offer.bind(f"\0{name}")
                offer.listen()
                loop.add_reader(offer, answer, offer)
                offers.callback(loop.remove_reader, offer)
        yield


def _names(ports: Iterable[int]) -> list[str]:
    return [f"{PREFIX}{port}" for port in sorted(ports)[:MAX_PORTS]]
