"""Ask the kernel whether the application can serve a client, in a namespace that lacks the client's family.

Docker leaves ::1 in a container on an IPv4-only network, so having an address of that family proves nothing.
The answers are kept for a second, because the application may start or the network may change later.
"""

from __future__ import annotations

import enum
import functools
import time

from meshnet.core.kernel.netlink import rtnetlink
from meshnet.core.kernel.netlink.client import ROUTE, Netlink
from meshnet.core.kernel.netlink.sockets import SOCK_DIAG, find_listener
from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import MeshnetError
from meshnet.core.model.ports import Transport
from meshnet.proxy.original_destination import Endpoint

REMOTE_CLIENTS: dict[Family, int] = {4: 0xC6336401, 6: 0x20010DB8 << 96 | 1}
"""198.51.100.1 and 2001:db8::1, which only a default route should cover. Nothing is sent to them."""


class Binding(enum.Enum):
    """How the application listens on a target. Only a connection would tell for one on another host."""

    NONE = enum.auto()
    ADDRESS = enum.auto()
    WILDCARD = enum.auto()
    REMOTE = enum.auto()


class Reachability:
    """Finds out whether the application can serve a client in the client's IP family.

    Answers for the current network namespace. If the kernel can't be asked, the client keeps its own family.
    """

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._has_default_route = functools.lru_cache(maxsize=2)(self._read_default_route)
        self._binding = functools.lru_cache(maxsize=256)(self._read_binding)

    def has_default_route(self, family: Family) -> bool:
        try:
            return self._has_default_route(family, int(time.monotonic()))
        except (MeshnetError, OSError):
            return True

    def needs_other_family(self, client: Endpoint, own: Endpoint, other: Endpoint) -> bool:
        """Return whether the namespace lacks the client's family, and only the ``other`` target can serve it."""
        if self.has_default_route(own.family):
            return False
        second = int(time.monotonic())
        try:
            if self._binding(other, second) is Binding.NONE:
                return False
            return not self._can_serve(own, self._binding(own, second), client)
        except (MeshnetError, OSError):
            return False

    def _can_serve(self, target: Endpoint, binding: Binding, client: Endpoint) -> bool:
        if binding is Binding.NONE or not target.is_loopback:
            return binding is not Binding.NONE
        with Netlink(ROUTE, "routes") as netlink:
            if binding is Binding.WILDCARD and self._transport == "udp":  # most such servers leave the source open
                return rtnetlink.source_address_for(netlink, target.family, int.from_bytes(client.packed)) is not None
            return rtnetlink.has_route_from(netlink, target.family, target.packed, target.port, client.packed)

    def _read_default_route(self, family: Family, _second: int) -> bool:
        return rtnetlink.route_to(family, REMOTE_CLIENTS[family]) is not None

    def _read_binding(self, target: Endpoint, _second: int) -> Binding:
        route = rtnetlink.route_to(target.family, int.from_bytes(target.packed))
        if route is None:
            return Binding.NONE
        if route.kind != "local":
            return Binding.REMOTE
        with Netlink(SOCK_DIAG, "sockets") as netlink:
            listener = find_listener(netlink, self._transport, target.family, target.packed, target.port)
        if listener is None:
            return Binding.NONE
        return Binding.WILDCARD if listener.address is None else Binding.ADDRESS
