"""Find out who a client is to the kernel's policy rules, and by which interface its own packets would leave.

Most hosts have no rule that tells a sender from the proxy. Then nothing is asked for a connection.

Where the client's route differs from its own, the proxy binds its socket to that interface, and adds a policy rule for
the client's table. The rule has protocol 111, and matches only user 60909 with a mark from 0x5c0-0x5ff. Under a strict
``rp_filter``, a second rule routes root's packets from that interface's address the same way, so that replies pass the
filter. These rules are not drift, and are deleted with the last spec that needs the proxy.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from meshnet.core.kernel.netlink import rtnetlink, sender_routes
from meshnet.core.kernel.netlink.client import ROUTE, Netlink
from meshnet.core.kernel.netlink.neighbours import other_addresses
from meshnet.core.kernel.netlink.sender_routes import Origin
from meshnet.core.kernel.netlink.sockets import SOCK_DIAG, TRANSPORTS, find_client_socket
from meshnet.core.model.cidr import Cidr, Family
from meshnet.core.model.errors import MeshnetError
from meshnet.core.model.name_policy import FAMILIES, SenderGroup
from meshnet.core.model.names import matches_interface
from meshnet.core.model.own_proxy import PROXY_ID
from meshnet.core.model.ports import Transport
from meshnet.core.model.routing import PolicyRule, Route
from meshnet.core.model.spec import MAX_ID
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.route_changes import RouteChanges

MAX_REMEMBERED = 4096
DUMMY_SOURCE: dict[Family, int] = {4: 0xC0000008, 6: 0x100 << 112 | 8}
"""192.0.0.8 (RFC 7600) and 100::8 (RFC 6666), which no host has."""


class Sender(NamedTuple):
    """A client as the kernel's policy rules see it. ``family`` is that of the origin's source address."""

    origin: Origin
    family: Family


class Exit(NamedTuple):
    """The interface by which a sender's own packets would leave.

    ``mark`` is 0 if the proxy's own route leads there. ``ifindex`` tells an interface from an earlier namesake.
    """

    device: str
    ifindex: int
    mark: int = 0


class SenderRouting:
    """Identifies senders, and finds the interface by which their own packets would leave.

    Needs CAP_NET_ADMIN. Methods raise OSError.
    """

    def __init__(self) -> None:
        self._netlink = Netlink(ROUTE, "routes")
        self._sockets = Netlink(SOCK_DIAG, "sockets")
        self._changes = RouteChanges()
        self._rules: Sequence[PolicyRule] | None = None
        self._version = 0
        self._exits: dict[tuple[Sender | None, Endpoint, Transport], Exit] = {}

    def identify(self, group: SenderGroup, client: Endpoint, original: Endpoint, transport: Transport) -> Sender | None:
        """Return the client that connected to ``original``, or None if it is routed like the proxy."""
        # A sandbox's sockets are in another namespace, where this one's policy rules don't apply.
        if group.is_sandbox or not (rules := self._selective_rules()):
            return None
        with _as_os_error():
            if group.is_local:
                origin = self._local_origin(rules, group, client, original, transport)
                return None if origin == Origin() else Sender(origin, client.family)
            if not any(map(_selects_beyond_marks, rules)):
                return None
            return Sender(Origin(0, self._arrival(group, client), _number(client)), client.family)

    def exit(self, sender: Sender | None, destination: Endpoint, transport: Transport) -> Exit:
        """Return where the sender's packet would leave, and make sure that a socket with that exit does too."""
        self._selective_rules()
        key = sender, destination, transport
        if key not in self._exits:
            if len(self._exits) >= MAX_REMEMBERED:
                self._exits.clear()
            with _as_os_error():
                self._exits[key] = self._find_exit(*key)
        return self._exits[key]

    def version(self) -> int:
        """Return a number that changes with the routes and the policy rules."""
        self._selective_rules()
        return self._version

    def _selective_rules(self) -> Sequence[PolicyRule]:
        """Return the rules that depend on the sender."""
        version = self._changes.version()
        if version != self._version:
            self._rules = None
            self._version = version
            self._exits.clear()
        if self._rules is None:
            with _as_os_error():
                self._rules = [rule for family in FAMILIES for rule in rtnetlink.policy_rules(family) if _selects(rule)]
        return self._rules

    def _local_origin(
        self, rules: Sequence[PolicyRule], group: SenderGroup, client: Endpoint, original: Endpoint, kind: Transport
    ) -> Origin:
        uid = _common_uid(rules, group)
        mark = 0
        if uid is None or any(rule.mark for rule in rules):
            ends = (client.packed, client.port), (original.packed, original.port)
            if owner := find_client_socket(self._sockets, kind, client.family, *ends):
                uid = owner.uid if uid is None else uid
                mark = owner.mark
        if uid is None:
            raise OSError("its socket is already closed, and policy rules route its possible users differently")
        origin = Origin(uid, mark=mark)
        source = _number(client)
        if not any(cidr.contains(client.family, source) for cidr in _sources(rules)):
            return origin
        with contextlib.suppress(OSError):
            if self._route(origin, original, kind).source == source:  # the kernel chose it, not the client
                return origin
        return origin._replace(source=source)

    def _arrival(self, group: SenderGroup, client: Endpoint) -> str:
        patterns = {name for selector in group.selectors for name in selector.interfaces or ("+",)}
        if len(patterns) == 1 and not (name := min(patterns)).endswith("+"):
            return name
        back = socket.if_indextoname(client.scope) if client.scope else self._route(Origin(0), client, "tcp").device
        if not matches_interface(patterns, back):
            raise OSError(f"cannot tell its interface, because the route back to it leads through {back}")
        return back

    def _find_exit(self, sender: Sender | None, destination: Endpoint, transport: Transport) -> Exit:
        own = None
        with contextlib.suppress(OSError):
            own = self._route(Origin(), destination, transport)
        origin = self._in_family(sender, destination.family) if sender else Origin()
        if origin.arrival and not _needs_forwarding(origin.arrival, own, destination.family):
            origin = Origin()
        route = self._route(origin, destination, transport)
        way = Exit(route.device, socket.if_nametoindex(route.device))
        if own is not None and (own.device, own.gateway) == (route.device, route.gateway):
            return way
        return way._replace(mark=self._steer(route, destination, transport))

    def _steer(self, route: Route, destination: Endpoint, transport: Transport) -> int:
        """Return the mark with which a socket that is bound to the route's interface takes that route."""
        family = destination.family
        bound = Origin(mark=sender_routes.mark_for(family, route), device=route.device)
        sender_routes.add_proxy_rule(self._netlink, family, route, bound.mark)
        steered = self._route(bound, destination, transport)
        if (steered.table, steered.device) != (route.table, route.device):
            raise OSError(f"a policy rule of priority 0 keeps the proxy from the client's table {route.table}")
        if family == 4 and steered.source and _has_strict_rp_filter(route.device):
            sender_routes.add_reverse_rule(self._netlink, route.table, steered.source)
        return bound.mark

    def _in_family(self, sender: Sender, family: Family) -> Origin:
        """Return the sender with its address in another family, as for an IPv6 client of an IPv4 upstream."""
        origin = sender.origin
        if sender.family == family or origin.source is None:
            return origin
        sources = _sources(self._rules or ())
        twins = other_addresses(sender.family, origin.source, family) if origin.arrival else []
        addresses = rtnetlink.addresses(family)
        subnets = [address.subnet for address in addresses if address.link == origin.arrival and address.is_global]
        candidates = twins or [subnet.last - step for subnet in subnets for step in (1, 2)]
        own = {address.number for address in rtnetlink.addresses(family)}
        candidates = [address for address in candidates if address not in own]
        selected = [address for address in candidates if any(cidr.contains(family, address) for cidr in sources)]
        if not (selected or twins) and any(cidr.contains(sender.family, origin.source) for cidr in sources):
            raise OSError(f"a policy rule routes it by its address, and its IPv{family} address is unknown")
        return origin._replace(source=(*selected, *candidates, DUMMY_SOURCE[family])[0] if origin.arrival else None)

    def _route(self, origin: Origin, to: Endpoint, transport: Transport) -> Route:
        protocol, _ = TRANSPORTS[transport]
        return sender_routes.find_route(self._netlink, origin, to.family, _number(to), protocol, to.port)


@contextlib.contextmanager
def _as_os_error() -> Iterator[None]:
    try:
        yield
    except MeshnetError as error:
        raise OSError(error.message) from error


def _selects(rule: PolicyRule) -> bool:
    return rule.protocol != sender_routes.PROTOCOL and (rule.mark is not None or _selects_beyond_marks(rule))


def _selects_beyond_marks(rule: PolicyRule) -> bool:
    return any((rule.uids, rule.incoming, rule.source, rule.unknown_attributes))


def _sources(rules: Sequence[PolicyRule]) -> list[Cidr]:
    return [rule.source for rule in rules if rule.source]


def _common_uid(rules: Sequence[PolicyRule], group: SenderGroup) -> int | None:
    """Return a uid that the rules treat like every user of the group, which is the proxy's if they allow."""
    selected = [rule.uids for rule in rules if rule.uids]
    users = [pair for selector in group.selectors for pair in selector.users or ((0, MAX_ID),)]
    users = users or [(0, MAX_ID)]
    edges = [edge for first, last in selected for edge in (first, last + 1)]
    samples = [uid for first, last in users for uid in (first, *edges) if first <= uid <= last]

    def matches(uid: int) -> list[bool]:
        return [first <= uid <= last for first, last in selected]

    for candidate in (PROXY_ID, samples[0]):
        if all(matches(sample) == matches(candidate) for sample in samples):
            return candidate
    return None


def _needs_forwarding(arrival: str, own: Route | None, family: Family) -> bool:
    """Return whether this host would route the sender's packet. Neighbours need no router."""
    is_neighbour = own is not None and own.device == arrival and not own.gateway
    return not is_neighbour and (family == 6 or _setting(arrival, "forwarding") != 0)


def _has_strict_rp_filter(device: str) -> bool:
    return max(_setting(device, "rp_filter"), _setting("all", "rp_filter")) == 1


def _setting(device: str, key: str) -> int:
    return int(Path("/proc/sys/net/ipv4/conf", device, key).read_text())


def _number(endpoint: Endpoint) -> int:
    return int.from_bytes(endpoint.packed)
