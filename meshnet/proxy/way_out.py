"""Open the sockets by which the proxy connects onward for a sender."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass
from socket import SOCK_NONBLOCK

from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.tcp.tcp_socket import Socket

_NON_BLOCKING = int(SOCK_NONBLOCK)


@dataclass(frozen=True, slots=True)
class WayOut:
    """How a sender's traffic leaves this host."""

    def socket(self, kind: int, destination: Endpoint) -> Socket:
        """Return a non-blocking, unconnected socket for ``destination``. Raises OSError or NotAllowed."""
        return Socket(destination.address_family, kind | _NON_BLOCKING)

    def route_key(self, kind: int, destination: Endpoint) -> Hashable:
        """Return a value that is equal for destinations that may share one socket."""
        return self, kind, destination.family


OWN_WAY = WayOut()
"""The way that the proxy's own traffic takes."""
