"""The embedded proxy's UDP listeners, for REDIRECT and TPROXY in both directions.

If both peers send from fixed ports, the application sees the peer's own datagrams arrive from another port. Answers
still arrive from the port that it sent to, which needs CAP_NET_RAW unless outbound UDP is intercepted.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections.abc import Mapping, Sequence
from itertools import groupby

from meshnet.core.kernel.netns import missing_capabilities
from meshnet.core.model.cidr import Family
from meshnet.core.model.names import ZONE_INBOUND_UDP, ZONE_SIDECAR, ZONE_UPSTREAM
from meshnet.proxy.connection_log import error_text
from meshnet.proxy.events.stream import Report, as_stream
from meshnet.proxy.ledger import Direction, Ledger, Usage
from meshnet.proxy.limited_log import LimitedLog
from meshnet.proxy.listener import Binding
from meshnet.proxy.local_addresses import is_local, reaches_this_host
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.settings import Settings
from meshnet.proxy.tcp.server import DRAIN_POLL_SECONDS, DRAIN_QUIET_SECONDS
from meshnet.proxy.udp import sockets
from meshnet.proxy.udp.conntrack import Conntrack, Original, Timeouts, read_timeouts
from meshnet.proxy.udp.dial import choose_path, open_upstream, unconnected_calls
from meshnet.proxy.udp.flows import Flow
from meshnet.proxy.udp.listeners import open_udp_listener, udp_bindings
from meshnet.proxy.udp.relay import DatagramRelay

EARLY_DATAGRAMS = 8
MAX_REPEATS = 8
"""A datagram that returns through a router this often is in a loop. A client would have to guess that many ports."""

COUNTERS = (
    "accepted_inbound",
    "accepted_outbound",
    "loops_refused",
    "direct_refused",
    "evicted",
    "expired",
    "upstream_failures",
    "open",
    "last_failure",
)


class UdpProxy:
    """The embedded proxy's UDP listeners and their relays.

    Opens its sockets at once, in ``stack``. Raises OSError if that fails.
    """

    def __init__(
        self,
        settings: Settings,
        stack: contextlib.ExitStack,
        report: Report = None,
        inherited: Mapping[Binding, socket.socket] | None = None,
    ) -> None:
        self.settings = settings
        self.ledger = Ledger()
        self.log = LimitedLog()
        self.by_upstream: dict[tuple[Endpoint, Endpoint], Flow] = {}
        self._relays: dict[InterceptedRelay, list[socket.socket]] = {}
        self.raw: dict[Family, socket.socket] = {}
        self.conntrack: Conntrack | None = None
        if settings.udp_modes and not missing_capabilities(("CAP_NET_ADMIN",)):
            self.conntrack = Conntrack()
            if (settings.udp_listeners or "tproxy" in settings.udp_modes) and not missing_capabilities(
                ("CAP_NET_RAW",)
            ):
                for family in settings.families:
                    self.raw[family] = stack.enter_context(sockets.create_raw_socket(family, settings.outbound_mark))
        for direction, bindings in groupby(udp_bindings(settings), lambda binding: binding.direction):
            listeners = (
                inherited.get(binding) if inherited else open_udp_listener(settings, binding) for binding in bindings
            )
            opened = [stack.enter_context(listener) for listener in listeners if listener is not None]
            self._relays[InterceptedRelay(self, direction, report)] = opened

    async def serve(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            for relay, listeners in self._relays.items():
                tasks.create_task(relay.serve(listeners))

    def stop_admitting(self, direction: Direction) -> None:
        for relay in self._relays:
            if relay.direction == direction:
                relay.admits_flows = False

    def stop_listening(self) -> None:
        """Close the listeners and the flows, so that another process can take them over."""
        for relay, listeners in self._relays.items():
            relay.listen_on([])
            for flow in list(relay.table.by_key.values()):
                relay.close(flow)
            for listener in listeners:
                listener.close()

    async def drain(self) -> None:
        """Wait until every flow has fallen quiet, inbound ones first."""
        for relay in self._relays:
            relay.admits_flows = False
            flows = relay.table.by_key.values()
            while any(time.monotonic() - flow.last_used < DRAIN_QUIET_SECONDS for flow in flows):
                await asyncio.sleep(DRAIN_POLL_SECONDS)

    def close_looping(self, flows: Sequence[Flow]) -> None:
        for relay in self._relays:
            for flow in filter(relay.is_open, flows):
                flow.error = "its upstream addresses came back to the proxy"
                relay.close(flow)

    def usage(self) -> dict[Direction, Usage]:
        return {
            relay.direction: self.ledger.finished[relay.direction].with_open(
                [(flow.sent, flow.received) for flow in relay.table.by_key.values()]
            )
            for relay in self._relays
        }

    def stats(self) -> dict[str, int | str]:
        stats = self.ledger.stats()
        return {f"udp_{name}": stats[name] for name in COUNTERS} if self._relays else {}


class InterceptedRelay(DatagramRelay):
    def __init__(self, proxy: UdpProxy, direction: Direction, report: Report) -> None:
        settings = proxy.settings
        super().__init__(direction, settings.max_flows, proxy.ledger, as_stream(report, proxy.log))
        self._proxy = proxy
        self._settings = settings
        self._conntrack = proxy.conntrack
        self._is_inbound = direction == "inbound"
        self.has_tproxy = settings.udp_modes[0 if self._is_inbound else -1] == "tproxy"
        outbound = settings.outbound_listeners("udp")
        redirect_ports = {listener.port for listener in outbound if listener.is_redirect}
        self._redirect_ports = set() if self._is_inbound else redirect_ports
        self._zones = (ZONE_INBOUND_UDP, 0) if self._is_inbound else (0,)
        self._upstream_zones = (ZONE_UPSTREAM, ZONE_SIDECAR, 0) if redirect_ports else (ZONE_UPSTREAM, 0)
        self._has_own_zone = bool(self._redirect_ports) and not settings.host_listeners
        self._shares_zone = False  # with the clients, as under the rules of 0.2.0 or without a kernel module
        self._application_ports = dict(settings.udp_listeners)
        self._own_ports = settings.udp_listener_ports
        self.admits_flows = True

    def timeouts(self) -> Timeouts:
        return read_timeouts()

    def _is_tproxy(self, local: Endpoint) -> bool:
        """Return whether TPROXY brought a datagram. REDIRECT leaves it with the address of a listener."""
        return self.has_tproxy and not (local.port in self._redirect_ports and reaches_this_host(local.host))

    def find_original(self, sender: Endpoint, local: Endpoint) -> Original | None:
        is_tproxy = self._is_tproxy(local)
        if self._conntrack is None:  # with REDIRECT, each listener then serves one port
            port = local.port if is_tproxy else self._application_ports[local.port]
            return Original(sender, local._replace(port=port))
        entry = self._find_entry(self._conntrack, sender, local)
        if is_tproxy and (entry is None or entry.destination != local):
            return Original(sender, local)
        return entry  # even with TPROXY, NAT changes a client's port if an upstream flow has the same replies

    def is_tracked(self, flow: Flow) -> bool:
        if not self._is_tproxy(flow.local) or self._conntrack is None:
            return super().is_tracked(flow)
        entry = self._find_entry(self._conntrack, flow.sender, flow.local)
        return entry is not None and entry.source == flow.client

    def _find_entry(self, conntrack: Conntrack, sender: Endpoint, local: Endpoint) -> Original | None:
        return next(filter(None, (conntrack.find(local, sender, zone) for zone in self._zones)), None)

    def admit(self, flow: Flow, data: memoryview) -> bool:
        flow.first_digest = hash(bytes(data))
        earlier = self._proxy.by_upstream.get((flow.client, flow.destination))
        if reason := self._forbidden_addresses(flow):
            self.ledger.direct_refused += 1
        elif earlier is not None and self._is_loop(flow, earlier):
            self._proxy.close_looping(flow.ancestors or (earlier,))
            self.ledger.loops_refused += 1
            reason = "redirect loop"
        elif not self.admits_flows:
            reason = "the proxy is shutting down"
        else:
            return True
        flow.refusal_reason = reason
        self.report(flow)
        return False

    def _is_loop(self, flow: Flow, earlier: Flow) -> bool:
        """Return whether a new flow with the upstream addresses of ``earlier`` is that flow, and not a client's.

        If the rules track both as one, their answers can't be told apart either. Giving up ``earlier`` solves that too.
        """
        if (earlier.direction, flow.direction) == ("outbound", "inbound"):  # the pod's flow to itself
            return False
        if self._conntrack is None or is_local(flow.client.host):  # no client can have a local socket's port
            return True
        other_zones = [zone for zone in self._zones if zone != earlier.upstream_zone]
        if self._conntrack.zone_of(flow.client, flow.destination, other_zones) is None:
            return True
        # An entry of its own shows that it came from another host, but a router may have sent it back.
        if flow.first_digest == earlier.first_digest and not earlier.replies:
            flow.ancestors = (*earlier.ancestors, earlier)
        return len(flow.ancestors) >= MAX_REPEATS

    def evict(self, flow: Flow) -> None:
        limit = f"the limit of {self._settings.max_flows} {self.direction} UDP flows (--max-flows)"
        self._proxy.log.warn(f"evicted {self.direction}", f"closed the flow from {flow.client} at {limit}")
        super().evict(flow)

    def fail(self, flow: Flow, error: OSError) -> None:
        if not isinstance(error, ConnectionRefusedError):  # a closed port is not the proxy's problem
            text = f"lost a datagram between {flow.client} and {flow.destination}: {error_text(error)}"
            self._proxy.log.warn("lost", text)
        super().fail(flow, error)

    def _forbidden_addresses(self, flow: Flow) -> str:
        client, destination = flow.client, flow.destination
        is_untranslated = not self._is_tproxy(flow.local) and destination == flow.local
        if is_untranslated or (destination.port in self._own_ports and is_local(destination.host)):
            return "direct connection to the proxy"
        if destination.may_reach_loopback and not is_local(client.host):
            return "loopback address"
        if self._is_inbound and not is_local(destination.host):
            return "not an address of this host"
        # IPv6 accepts this host's own address as a source. Two local services would answer each other without end.
        if client.host in ("0.0.0.0", "::") or (self._is_inbound and is_local(client.host)):  # noqa: S104
            return "local source address"
        return ""

    def open(self, flow: Flow) -> None:
        path = choose_path(self._settings, flow)
        conntrack = None if self._has_own_zone else self._conntrack

        def is_free(source: Endpoint) -> bool:
            """Another flow's conntrack entry would decide where these datagrams go, or make NAT change their port."""
            if self.ledger.in_use((source, path.target)):
                return False
            return conntrack is None or not (conntrack.find(source, path.target) or conntrack.find(path.target, source))

        may_clash = path.is_transparent and self._shares_zone
        upstream, source = open_upstream(self._settings, path, is_free, may_clash=may_clash)
        flow.upstream_flow = (source, path.target)
        self._proxy.by_upstream[flow.upstream_flow] = flow
        self.ledger.add_upstream(self.direction, flow.upstream_flow)
        self.attach(flow, upstream)
        if path.is_transparent and self._is_inbound:
            # An application can now share the port. On a gateway, other users could take the flow's answers that way.
            upstream.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if not path.is_connected:
            flow.send, flow.receive = unconnected_calls(upstream, path)
        if self._is_tproxy(flow.local):
            flow.reply = sockets.sender_from_raw(self._proxy.raw[flow.local.family], flow.local, flow.sender)

    def send_reviewed(self, flow: Flow, data: memoryview) -> int:
        size = self._send_or_answer(flow, data)
        if flow.upstream_zone is None and flow.upstream_flow is not None and self._conntrack is not None:
            source, target = flow.upstream_flow
            flow.upstream_zone = self._conntrack.zone_of(source, target, self._upstream_zones)
            if source.host == flow.client.host and target == flow.destination and not is_local(source.host):
                self._shares_zone = flow.upstream_zone == 0 == self._conntrack.zone_of(flow.client, target, self._zones)
        return size

    def _send_or_answer(self, flow: Flow, data: memoryview) -> int:
        """Deliver an answer to the application's own datagram from the port that the application expects.

        The application sent it from an intercepted port, past the proxy. A socket can't be bound to the peer's port if
        the application has the same one, so this needs the raw socket.
        """
        if not (self._is_inbound and self._proxy.raw and self._conntrack):
            return self._send_request(flow, data)
        client, destination = flow.client, flow.destination
        outgoing = (destination, client)
        is_answer = self._conntrack.find(client, destination) == outgoing and not self.ledger.in_use(outgoing)
        flow.reviews += 1
        if is_answer or client.port == destination.port or flow.reviews < EARLY_DATAGRAMS:
            flow.review_at = 0.0
        if is_answer:
            return sockets.sender_from_raw(self._proxy.raw[client.family], client, destination)(data)
        return self._send_request(flow, data)

    def _send_request(self, flow: Flow, data: memoryview) -> int:
        if self._is_inbound and not flow.replies and flow.upstream_flow is not None:
            self.ledger.outcomes.await_reply(flow.upstream_flow[1])
        return flow.send(data)

    def close(self, flow: Flow) -> None:
        if flow.upstream_flow is not None:
            del self._proxy.by_upstream[flow.upstream_flow]
            if self._conntrack is not None and flow.upstream_zone is not None:
                # The client may use this port next. In a shared zone, its datagrams would pass for the proxy's.
                try:
                    self._conntrack.delete(*flow.upstream_flow, flow.upstream_zone)
                except OSError as error:
                    self.fail(flow, error)
        super().close(flow)
