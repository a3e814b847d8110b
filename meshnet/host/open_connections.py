"""Find the open connections that don't follow the specs, and end them.

Rules judge a connection once, so a change leaves older ones as they were: direct, or with a proxy.

Conntrack and the sockets can't be read at the same moment, and connections open and close in between. What is missing
from one reading therefore proves nothing, and a second reading confirms each result.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cache, cached_property
from typing import Literal

from meshnet.core.compiler.intent.real_addresses import with_admitted
from meshnet.core.compiler.meaning import predict_intent
from meshnet.core.kernel import cgroups, links
from meshnet.core.kernel.netfilter.admitted_sets import read_admitted
from meshnet.core.kernel.netlink import conntrack, conntrack_create, sender_routes, sockets
from meshnet.core.kernel.netlink.conntrack import TCP, UDP, Ends, Entry
from meshnet.core.kernel.netlink.neighbours import sender_mac
from meshnet.core.kernel.netlink.rtnetlink import InterfaceAddress, route_to
from meshnet.core.model import labels
from meshnet.core.model.cidr import LOOPBACK, Family
from meshnet.core.model.flow import Flow, Prediction
from meshnet.core.model.intent import Intent
from meshnet.core.model.names import ZONE_UPSTREAM
from meshnet.core.model.observed.sockets import Connection, ListeningSocket, Process
from meshnet.core.model.plan import Plan
from meshnet.core.model.value import replace, value
from meshnet.core.reconciler.conntrack.affected import SEEN_REPLY, ConnectionMatcher, connection_matcher
from meshnet.core.reconciler.session import Session

PROXIES = ("inbound-proxy", "outbound-proxy", "dns-proxy")
PROTOCOLS = {"tcp": TCP, "udp": UDP}
NO_SPEC = Prediction("direct", "rules")
OWNER_SEARCH_SECONDS = 5.0
ACCEPT_QUEUE_STATES = (sockets.SocketState.ESTABLISHED, sockets.SocketState.CLOSE_WAIT)

SocketKey = tuple[Family, int, Ends]
"""The family, the protocol, and a socket's own end and its peer."""


@value
class Straggler:
    """An open connection that goes one ``way``, although a new one would get the ``verdict``.

    ``inodes`` are its sockets on this host, and ``entry`` is None if conntrack doesn't know it.
    """

    way: Literal["direct", "proxied"]
    verdict: Prediction
    entry: Entry | None
    inodes: tuple[int, ...]


class OpenConnections:
    """One reading of a session's connections. ``intent`` is None if no spec is left.

    ``installed`` returns the rules that the connections may have met. Raises MeshnetError or OSError.
    """

    def __init__(self, session: Session, intent: Intent | None, installed: Callable[[], Plan]) -> None:
        self._session = session
        self._installed = installed
        self._entries = session.kernel.connections()
        self._intent = intent and with_admitted(intent, read_admitted)
        self._route_to = cache(route_to)
        self._sender_mac = cache(sender_mac)
        self._has_sidecar = intent is not None and intent.sidecar.intercepts_anything
        specs = intent.captures if intent else ()
        self._selectors = [capture.selector for spec in specs for capture in (*spec.proxy, *spec.captures)]

    @property
    def entry_count(self) -> int:
        return len(self._entries)

    def stragglers(self, limit: int | None = None) -> list[Straggler]:
        """Return the connections that don't follow the specs. ``limit`` is the most conntrack entries to look at."""
        is_complete = limit is None or self.entry_count <= limit
        stragglers = list(self._tracked(self._entries[:limit]))
        if is_complete:
            stragglers += self._untracked()
        return self._still_open(stragglers)

    def unanswered_captures(self) -> list[Entry]:
        """Return the entries without a reply that the seal would stop for as long as their sender keeps trying."""

        def is_stuck(entry: Entry) -> bool:
            if entry.status & SEEN_REPLY or entry.has_label(labels.TPROXY) or _is_admitted(entry):
                return False
            if entry.has_label(labels.SEALED):
                return not self._is_redirected(entry)
            return not self._is_redirected(entry) and _is_captured(self._predict(*_key(entry)))

        return list(filter(is_stuck, self._entries))

    def end(self, stragglers: list[Straggler]) -> int:
        """Reset the connections, and return how many of them ended."""
        inodes = {n for straggler in stragglers for n in straggler.inodes}
        destroyed = sockets.destroy_sockets(self._session.namespace, inodes)
        return sum(
            bool(destroyed.intersection(straggler.inodes)) or self._end_entry(straggler) for straggler in stragglers
        )

    def _end_entry(self, straggler: Straggler) -> bool:
        entry = straggler.entry
        if entry is None:
            return False
        # A server that keeps sending would reopen a rejected flow from its side.
        if entry.protocol == UDP and straggler.verdict.disposition != "rejected":
            conntrack.delete_entries([entry])
            return True
        (client, _), _ = entry.original
        route = self._route_to(entry.family, client)
        own = (
            address
            for address in self._addresses
            if address.family == entry.family and route and address.link == route.device
        )
        address = client if self._is_own(entry.family, client) else next((address.number for address in own), None)
        can_translate = self._intent is not None  # NAT goes off with the last rule
        return can_translate and address is not None and conntrack_create.send_to_closed_port(entry, address)

    def _still_open(self, stragglers: list[Straggler]) -> list[Straggler]:
        """Leave out the connections whose sockets have closed meanwhile. The search for their owners has failed."""
        if not any(straggler.inodes for straggler in stragglers):
            return stragglers
        inodes = sockets.read_connections(self._session.namespace, ()).keys()
        return [straggler for straggler in stragglers if not straggler.inodes or inodes & straggler.inodes]

    def _tracked(self, entries: tuple[Entry, ...]) -> Iterator[Straggler]:
        for entry in entries:
            is_open = entry.open if entry.protocol == TCP else bool(entry.status & SEEN_REPLY)
            has_ended = entry.translated and entry.reply_port == conntrack_create.CLOSED_PORT != entry.port
            if not is_open or has_ended:
                continue
            key = _key(entry)
            client = self._sockets.get(key)
            server = self._sockets.get((entry.family, entry.protocol, entry.reply))
            if client and client[1].transparent:  # a proxy's connection in its client's name
                continue
            if entry.protocol == TCP and entry.original_zone == ZONE_UPSTREAM:  # the same, after its socket has closed
                continue
            is_proxied = self._is_proxied(entry, server[1] if server else None)
            if self._has_sidecar and not self._can_judge_in_pod(entry, is_proxied=is_proxied):
                continue
            inodes = tuple(side[0] for side in (client, server) if side and entry.protocol == TCP)
            if is_proxied and (inodes or entry.protocol == UDP):
                if entry.protocol == UDP and self._has_closed_sender(key):
                    continue
                verdict = self._predict(*key)
                if not _goes_to(entry, verdict):
                    yield Straggler("proxied", verdict, entry, inodes)
            elif not is_proxied and not entry.has_label(labels.SEALED) and _is_captured(verdict := self._predict(*key)):
                yield Straggler("direct", verdict, entry, inodes)

    def _can_judge_in_pod(self, entry: Entry, *, is_proxied: bool) -> bool:
        """Return whether the sockets show who has opened a connection, and who has accepted it.

        Only they tell the sidecar from the application. One that is missing is in its handshake, or has closed.
        """
        key = _key(entry)
        (source, source_port), (destination, _) = entry.original
        if entry.protocol == UDP:
            return not self._has_closed_sender(key)
        is_from_server = (TCP, source_port) in self._listeners  # conntrack has picked it up from a reply
        if self._is_own(entry.family, source) and key not in self._sockets:
            return is_from_server and key in self._queued_for_application
        if is_proxied or not self._is_own(entry.family, destination):
            return True
        assert self._intent is not None
        sidecar = self._intent.sidecar
        if sidecar.marks.inbound_mark.matches(entry.mark):
            return False  # the sidecar's connection in its client's name
        if sidecar.profile != "istio":  # whose rules don't mark what TPROXY takes
            return not sidecar.marks.outbound_mark.matches(entry.mark)
        server_key = (entry.family, TCP, entry.reply)
        is_forwarded = not self._is_own(entry.family, entry.reply[0][0])
        return is_forwarded or server_key in self._sockets or server_key in self._queued_for_application

    def _sockets_without_entry(self) -> list[SocketKey]:
        """Return the TCP sockets that conntrack knows neither before nor after they were read."""
        known = _tracked_keys(self._entries)
        keys = [key for key in self._sockets if key[1] == TCP and key not in known]
        if keys:
            known = _tracked_keys(self._session.kernel.connections())
        return [key for key in keys if key not in known]

    def _untracked(self) -> Iterator[Straggler]:
        for key in self._sockets_without_entry():
            inode, connection = self._sockets[key]
            family, protocol, (own, peer) = key
            other = self._sockets.get((family, protocol, (peer, own)))
            is_proxied_client = other is not None and other[1].transparent
            meets_new_rules = connection.state == "syn-sent"  # with its next SYN
            if is_proxied_client or meets_new_rules:
                continue
            if not connection.transparent:
                if _is_captured(verdict := self._predict(*key)):
                    yield Straggler("direct", verdict, None, (inode,))
            elif not connection.outgoing and not self._is_own(family, own[0]):  # TPROXY has given it to a proxy
                verdict = self._predict(family, protocol, (peer, own))
                if verdict.disposition not in PROXIES:
                    yield Straggler("proxied", verdict, None, (inode, other[0]) if other else (inode,))

    def _has_closed_sender(self, key: SocketKey) -> bool:
        """Return whether a flow's local socket is gone, as after a lookup. Conntrack keeps the entry for a while."""
        family, protocol, ((address, port), _) = key
        return self._is_own(family, address) and key not in self._sockets and (protocol, port) not in self._listeners

    def _is_proxied(self, entry: Entry, server: Connection | None) -> bool:
        if entry.has_label(labels.TPROXY) or self._is_redirected(entry):
            return True
        return server is not None and server.transparent  # a connection mark has selected it

    def _is_redirected(self, entry: Entry) -> bool:
        if not entry.translated or not self._is_own(entry.family, entry.reply[0][0]):
            return False
        return entry.has_label(labels.SEALED) or entry.reply_port in self._matcher.ports

    def _predict(self, family: Family, protocol: int, ends: Ends) -> Prediction:
        if self._intent is None:
            return NO_SPEC
        source, destination = ends
        if protocol == TCP and self._is_own(family, source[0]) and (TCP, source[1]) in self._listeners:
            source, destination = destination, source  # conntrack has picked it up from a reply
        transport: Literal["tcp", "udp"] = "tcp" if protocol == TCP else "udp"
        is_local = self._is_own(family, source[0])
        is_for_host = self._is_own(family, destination[0])
        route = self._route_to(family, destination[0] if is_local else source[0])
        if is_local and is_for_host:
            interface = "lo"
        elif route:
            interface = route.device
        else:
            interface = ""
        server, port = destination
        flow = Flow("out" if is_local else "in", family, transport, source[0], server, port=port, interface=interface)
        if is_local:
            return predict_intent(self._intent, self._with_owner(flow, (family, protocol, (source, destination))))
        mac = self._sender_mac(family, source[0]) if any(selector.macs for selector in self._selectors) else None
        if any(selector.exits for selector in self._selectors):
            flow = replace(flow, exit=sender_routes.forwarding_interface(flow))
        return predict_intent(self._intent, replace(flow, forwarded=not is_for_host, mac=mac))

    def _with_owner(self, flow: Flow, key: SocketKey) -> Flow:
        _, protocol, ((_, port), _) = key
        found = self._sockets.get(key) or self._listeners.get((protocol, port))
        if found is None:
            return flow
        inode, sock = found
        flow = replace(flow, uid=sock.uid, mark=sock.mark)
        process = self._owners.get(inode)
        return replace(flow, gid=process.gid, cgroup=cgroups.of_process(process.pid)) if process else flow

    def _is_own(self, family: Family, address: int) -> bool:
        return (family, address) in self._own or LOOPBACK[family].contains(family, address)

    @cached_property
    def _addresses(self) -> list[InterfaceAddress]:
        return sorted(links.addresses(self._session.namespace), key=lambda address: not address.is_global)

    @cached_property
    def _own(self) -> set[tuple[Family, int]]:
        return {(address.family, address.number) for address in self._addresses}

    @cached_property
    def _matcher(self) -> ConnectionMatcher:
        return connection_matcher(self._installed())

    @cached_property
    def _listeners(self) -> dict[tuple[int, int], tuple[int, ListeningSocket]]:
        """The listeners and unconnected UDP sockets with their inodes, by protocol and port."""
        found = sockets.read_listeners(self._session.namespace)
        return {(PROTOCOLS[listener.transport], listener.port): (inode, listener) for inode, listener in found.items()}

    @cached_property
    def _sockets(self) -> dict[SocketKey, tuple[int, Connection]]:
        listeners = (listener for _, listener in self._listeners.values())
        found = sockets.read_connections(self._session.namespace, listeners)
        by_key: dict[SocketKey, tuple[int, Connection]] = {}
        for inode, sock in found.items():
            ends = ((sock.address, sock.port), (sock.peer_address, sock.peer_port))
            by_key[sock.family, PROTOCOLS[sock.transport], ends] = (inode, sock)
        return by_key

    @cached_property
    def _queued_for_application(self) -> set[SocketKey]:
        """The established sockets that aren't transparent. Unlike ``_sockets``, it has those that wait for accept()."""
        with self._session.namespace.entered():
            tcp_sockets = sockets.read_tcp_sockets()
        direct = (sock for sock in tcp_sockets if sock.state in ACCEPT_QUEUE_STATES and not sock.is_transparent)
        return {(sock.family, TCP, (sock.local, sock.peer)) for sock in direct}

    @cached_property
    def _owners(self) -> dict[int, Process]:
        """Only a process tells its group and cgroup. The search is slow, and most ``Host`` specs need neither."""
        if not self._has_sidecar and not any(selector.groups or selector.cgroups for selector in self._selectors):
            return {}
        inodes = {inode for inode, _ in (*self._sockets.values(), *self._listeners.values())}
        return sockets.find_all_owners(inodes, (), OWNER_SEARCH_SECONDS)


def describe(stragglers: list[Straggler]) -> Iterator[str]:
    """Yield a notice for each kind of connection that a change has left."""
    states = {
        "direct": ("stays direct, although the rules take", "stay direct, although the rules take"),
        "proxied": ("may hang, because its proxy no longer gets", "may hang, because their proxy no longer gets"),
    }
    for way, (singular, plural) in states.items():
        if count := sum(straggler.way == way for straggler in stragglers):
            subject, them = (f"connection {singular}", "it") if count == 1 else (f"connections {plural}", "them")
            yield f"{count} open {subject} new ones. `--reset-connections` ends {them}"


def _key(entry: Entry) -> SocketKey:
    return entry.family, entry.protocol, entry.original


def _tracked_keys(entries: tuple[Entry, ...]) -> set[SocketKey]:
    return {(entry.family, entry.protocol, ends) for entry in entries for ends in (entry.original, entry.reply)}


def _is_admitted(entry: Entry) -> bool:
    """Return whether it is direct because of a name, which its address alone doesn't show."""
    return entry.has_label(labels.ADMITTED) and not entry.has_label(labels.SEALED)


def _is_captured(verdict: Prediction) -> bool:
    return verdict.disposition in (*PROXIES, "rejected")


def _goes_to(entry: Entry, verdict: Prediction) -> bool:
    """Return whether a proxied connection is with the proxy that a new one would get."""
    if verdict.disposition not in PROXIES:
        return False
    if verdict.port is None:
        return True
    if entry.has_label(labels.TPROXY):
        has_port = entry.labels >> labels.FIRST_PORT_LABEL  # not if conntrack has picked it up in mid-stream
        return not has_port or all(map(entry.has_label, labels.port_labels(verdict.port)))
    return not entry.translated or entry.reply_port == verdict.port
