"""The interface for opening upstream connections. Implement it to filter connections or to use another proxy."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from meshnet.model.errors import NotAllowed as NotAllowed

if TYPE_CHECKING:
    import socket

    from meshnet.sidecar.connections import Connection


class Connector(Protocol):
    """Opens the upstream side of each connection that the proxy has accepted."""

    async def connect(self, connection: Connection) -> socket.socket:
        """Return a TCP socket connected to the destination. The proxy makes it non-blocking and closes it later.

        An implementation must forward any bytes that it reads from the client, and must not consume any from the
        destination. It can refuse the client by raising NotAllowed, OSError or TimeoutError. The call is cancelled
        after ``Settings.connect_seconds``, or if the connection is evicted.
        """
