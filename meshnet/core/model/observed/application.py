"""A server that ``unwrap`` connects to."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from meshnet.core.model.cidr import Family
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.model.ports import Transport

PORT_RELAYS = ("docker-proxy", "rootlesskit", "rootlessport")
"""They open their own connection to the container. DNAT rules take the other addresses' connections first."""

PORT_HOLDERS = (*PORT_RELAYS, "dockerd", "conmon", "podman")


class Application(NamedTuple):
    transport: Transport
    family: Family
    address: int
    port: int

    def program(self, listeners: Iterable[ListeningSocket]) -> str:
        """Return the program that listens for it, assuming that the address is local, or "" if none is visible."""
        for sock in listeners:
            has_address = self.family in sock.families and sock.address in (None, self.address)
            if sock.process and has_address and (sock.transport, sock.port) == (self.transport, self.port):
                return sock.process.name
        return ""
