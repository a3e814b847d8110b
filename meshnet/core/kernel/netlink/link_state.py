"""Wait until a new interface of the current namespace carries traffic.

The kernel finishes bringing it up in the background, up to a second later. A neighbour solicitation that is lost
meanwhile delays the first connection by a second.
"""

from __future__ import annotations

import struct
import time
from collections.abc import Callable

from meshnet.core.kernel.netlink import rtnetlink
from meshnet.core.kernel.netlink.client import ROUTE, Netlink, kernel_error, parse_attributes, text_attribute
from meshnet.core.model.errors import ToolError

# From linux/rtnetlink.h, linux/if_link.h and linux/if.h.
GET_LINK = 18
IFINFOMSG_SIZE = 16
IFLA_IFNAME = 3
IFF_RUNNING = 0x40
IFLA_OPERSTATE = 16
IFLA_CARRIER_CHANGES = 35
OPER_UNKNOWN = 0

TIMEOUT_SECONDS = 10.0


def wait_until_running(name: str) -> None:
    """Wait until the kernel has acted on the interface's carrier. Both ends of a veth pair must be up."""
    request = bytes(IFINFOMSG_SIZE) + text_attribute(IFLA_IFNAME, name)

    def is_running() -> bool:
        # Unlike a dump, a request for one link makes Linux 6.8 and later handle its pending event at once.
        with Netlink(ROUTE, f"the interface {name}") as netlink:
            error_number, reply = netlink.request(GET_LINK, 0, request)
        if error_number:
            raise kernel_error(error_number, f"reading the state of interface {name}")
        attributes = parse_attributes(reply, IFINFOMSG_SIZE)
        # Until its first event is handled, a link's state is unknown, which counts as running. Links such as lo have
        # no events, and stay in that state.
        has_pending_event = attributes[IFLA_OPERSTATE][0] == OPER_UNKNOWN and any(attributes[IFLA_CARRIER_CHANGES])
        return bool(struct.unpack_from("=8xI", reply)[0] & IFF_RUNNING) and not has_pending_event

    _wait(is_running, f"interface {name} has no carrier")


def wait_for_ipv6(name: str, *, link_local: bool) -> None:
    """Wait until the interface answers on its IPv6 addresses. A router also needs ``link_local`` to find neighbours."""

    def is_ready() -> bool:
        own = [address for address in rtnetlink.addresses(6) if address.link == name]
        if link_local and all(address.is_global for address in own):
            return False
        routes = (rtnetlink.route_to(6, address.number) for address in own if link_local or address.is_global)
        return all(route is not None and route.kind == "local" for route in routes)

    _wait(is_ready, f"interface {name} has no usable IPv6 address")


def _wait(is_done: Callable[[], bool], problem: str) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not is_done():
        if time.monotonic() > deadline:
            raise ToolError(f"{problem} after {TIMEOUT_SECONDS:g} seconds")
        time.sleep(0.001)
