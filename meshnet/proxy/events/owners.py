"""Find the user and the program behind a local client's socket."""

from __future__ import annotations

from collections.abc import Callable

from meshnet.core.kernel import debug
from meshnet.core.kernel.netlink.client import Netlink
from meshnet.core.kernel.netlink.sockets import SOCK_DIAG, find_socket
from meshnet.core.model.errors import MeshnetError
from meshnet.core.model.observed.sockets import Process
from meshnet.core.model.ports import Transport
from meshnet.proxy.events.event import Event
from meshnet.proxy.local_addresses import is_local


class Owners:
    """Finds the user and the program that own a local client's socket. ``find_program`` takes a socket's inode."""

    def __init__(self, find_program: Callable[[int], Process | None] | None = None) -> None:
        self._find_program = find_program
        self._netlink: Netlink | None = None

    def identify(self, event: Event) -> None:
        """Set the event's ``uid`` and ``process``, unless its socket is closed or on another host."""
        client, server = event.client, event.destination
        transport: Transport = "udp" if event.protocol == "udp" else "tcp"
        with debug.suppress(OSError, MeshnetError):
            if not is_local(client.host):  # a local socket may have the same port
                return
            self._netlink = self._netlink or Netlink(SOCK_DIAG, "sockets")
            ends = (client.packed, client.port), (server.packed, server.port)
            inode, owner = find_socket(self._netlink, transport, client.family, *ends)
            if inode and owner:
                event.uid = owner.uid
                event.process = self._find_program(inode) if self._find_program else None
