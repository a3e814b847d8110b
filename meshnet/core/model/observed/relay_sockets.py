"""Tell a relay's UDP sockets from services. The kernel lists every unconnected UDP socket as a listener."""

from __future__ import annotations

from meshnet.core.model.cidr import parse_address
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.model.own_proxy import PROXY_ID

PASSTHROUGH_ADDRESSES = (parse_address("127.0.0.6"), parse_address("::6"))


def is_relay_socket(socket: ListeningSocket) -> bool:
    """Return whether a proxy opened a socket to send its clients' datagrams on.

    meshnet's proxy opens its listeners before it changes to its own user. A sidecar sends from a passthrough address.
    """
    if socket.transport != "udp":
        return False
    return socket.uid == PROXY_ID or (socket.family, socket.address) in PASSTHROUGH_ADDRESSES
