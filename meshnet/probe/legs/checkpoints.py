"""A temporary table that reports each packet of a leg before and after all other rules, and keeps it from its end."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import Enum

from meshnet.core.kernel.netfilter import tracing
from meshnet.core.kernel.netfilter.question_trace import TRACE_OUT_INTERFACE
from meshnet.core.kernel.netfilter.tracing import Event, Tracer
from meshnet.core.kernel.netlink.client import NFGENMSG_SIZE, parse_attributes, parse_messages
from meshnet.core.kernel.packet_headers import Segment, parse_packet
from meshnet.core.kernel.process.readable import await_readable
from meshnet.core.model.cidr import Family, format_address
from meshnet.core.model.errors import ToolError
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.ruleset import RuleSet
from meshnet.probe.outcomes import Stop, stop_at
from meshnet.probe.trace import find_target, matched_rules
from meshnet.probe.traffic import sink

LAST_PRIORITY = 2**31 - 2
"""Only conntrack comes later, to confirm a new entry."""

POLL_SECONDS = 0.02
MAX_READS = 2000


class Hook(Enum):
    """Where a packet is seen: as it enters PREROUTING or OUTPUT, or as it leaves INPUT or POSTROUTING."""

    PREROUTING = "prerouting"
    OUTPUT = "output"
    INPUT = "input"
    POSTROUTING = "postrouting"


HOOK_BY_CHAIN = {prefix + hook.value: hook for hook in Hook for prefix in ("", "tracked_")}


@dataclass(frozen=True, slots=True)
class Sighting:
    """A packet at a checkpoint. ``exit`` is the interface to which it is routed, if any."""

    hook: Hook
    segment: Segment
    mark: int
    exit: str

    @property
    def is_delivered(self) -> bool:
        return self.hook is Hook.INPUT

    @property
    def is_leaving(self) -> bool:
        return self.hook is Hook.POSTROUTING and self.exit != "lo"


def checkpoint_rules(family: Family, clients: Iterable[tuple[int, int]], outlet: str, *, spoils_udp: bool) -> str:
    """Return the table's body for the connections from each (address, port). Packets may leave only by ``outlet``.

    A datagram that is dropped in INPUT gets no conntrack entry, which its reply needs. ``spoils_udp`` lets it pass
    with an impossible length instead, so that UDP discards it.
    """
    ip = "ip" if family == 4 else "ip6"
    elements = ", ".join(f"{format_address(family, address)} . {port}" for address, port in clients)
    by_header = [
        f"meta l4proto {{ tcp, udp }} {ip} saddr . th sport @clients",
        f"meta l4proto {{ tcp, udp }} {ip} daddr . th dport @clients",
    ]
    # These find a packet whose source was translated, and the ICMP error that rejects one.
    by_entry = [
        f"ct original protocol {protocol} ct original {ip} saddr . ct original proto-src @clients"
        for protocol in (socket.IPPROTO_TCP, socket.IPPROTO_UDP)
    ]
    at_socket = ["tcp flags & (syn | rst) != 0 accept", "drop"]
    if spoils_udp:
        at_socket.insert(0, "iif != lo ct direction original udp length set 1 accept")

    def chain(name: str, priority: int, matches: list[str], action: str) -> str:
        rules = "; ".join(f"{match} {action}" for match in matches)
        return f"chain {name} {{ type filter hook {HOOK_BY_CHAIN[name].value} priority {priority}; {rules}; }}"

    trace = "meta nftrace set 1"
    timeout = f"flags timeout; timeout {sink.LIFETIME_SECONDS}s"
    lines = [
        f"set clients {{ type ipv{family}_addr . inet_service; {timeout}; elements = {{ {elements} }}; }}",
        f"chain at_socket {{ {'; '.join(at_socket)}; }}",
        f"chain at_link {{ oif {{ lo, {socket.if_nametoindex(outlet)} }} accept; drop; }}",
        chain("prerouting", tracing.TRACE_PRIORITY, by_header, trace),
        chain("output", tracing.TRACE_PRIORITY, by_header, trace),
        chain("tracked_prerouting", sink.AFTER_CONNTRACK, by_entry, trace),
        chain("tracked_output", sink.AFTER_CONNTRACK, by_entry, trace),
        chain("input", LAST_PRIORITY, by_header + by_entry, "goto at_socket"),
        chain("postrouting", LAST_PRIORITY, by_header + by_entry, "goto at_link"),
    ]
    return "\n".join(lines)


class Checkpoints:
    """Reads the trace of one leg at a time, in the current namespace. ``rules`` are the namespace's own.

    ``patience`` is how many seconds a packet may take before it counts as lost.
    """

    def __init__(self, tracer: Tracer, rules: RuleSet, patience: float) -> None:
        self.patience = patience
        self._tracer = tracer
        self._rules = rules
        self._sightings: list[Sighting] = []
        self._events: list[Event] = []
        self._sources: set[str] = set()

    def reset(self) -> None:
        """Forget all packets so far."""
        self._read()
        self._sightings.clear()
        self._events.clear()
        self._sources.clear()

    def has_packets(self) -> bool:
        """Return whether any packet of this leg has met the rules."""
        self._read()
        return bool(self._sightings)

    def follow(self, is_wanted: Callable[[Segment], bool]) -> list[Sighting]:
        """Return the sightings of a packet, once it has reached a socket or a link, or is lost."""
        waited = 0.0
        while True:
            start = time.monotonic()
            self._read()
            path = []
            for sighting in self._sightings:
                if is_wanted(sighting.segment):
                    path.append(sighting)
                    if sighting.is_delivered or sighting.is_leaving:
                        return path
            if waited >= self.patience or self.find_stop():
                return path
            await_readable([sock.fileno() for sock, _ in self._tracer.sources()], POLL_SECONDS)
            waited += min(time.monotonic() - start, POLL_SECONDS)  # a stall on a busy machine is no loss

    def find_stop(self) -> Stop | None:
        """Return the first rule or policy that has stopped a packet of this leg."""
        return next(filter(None, (stop_at(self._rules, event) for event in self._own_events())), None)

    def tproxy_port(self) -> int | None:
        """Return the port to which TPROXY has sent this leg. The headers don't show that."""
        for matched in matched_rules(self._own_events(), self._rules):
            target = find_target(self._rules, matched)
            if target and (ports := [part.port for part in target.parts() if isinstance(part, Tproxy)]):
                return ports[0]
        return None

    def _own_events(self) -> list[Event]:
        """Return the events without those that another program's TRACE rule causes."""
        packets = self._tracer.packets
        return [event for event in self._events if packets.get(event.packet, ("", ""))[0] in self._sources]

    def _read(self) -> None:
        sources = {sock.fileno(): (sock, parse) for sock, parse in self._tracer.sources()}
        for _ in range(MAX_READS):
            ready = await_readable(list(sources), 0)
            if not ready:
                return
            for sock, parse in map(sources.__getitem__, ready):
                try:
                    data = sock.recv(tracing.MAX_DATAGRAM_BYTES)
                except OSError as error:
                    raise ToolError(f"cannot read trace events: {error.strerror}") from error
                for _, message_type, _, body in parse_messages(data, "trace events"):
                    if event := parse(message_type, body):
                        self._record(event, body)

    def _record(self, event: Event, body: bytes) -> None:
        if not sink.is_own(event):
            self._events.append(event)
            return
        attributes = parse_attributes(body, NFGENMSG_SIZE)
        ip_header = attributes.get(tracing.TRACE_NETWORK_HEADER, b"")  # only the first event of a hook has headers
        transport_header = attributes.get(tracing.TRACE_TRANSPORT_HEADER, b"")
        segment = parse_packet(ip_header + transport_header)
        if segment is None or event.number == tracing.POLICY_NUMBER or event.chain not in HOOK_BY_CHAIN:
            return
        index = int.from_bytes(attributes.get(TRACE_OUT_INTERFACE, b""))
        interface = socket.if_indextoname(index) if index else ""
        self._sightings.append(Sighting(HOOK_BY_CHAIN[event.chain], segment, event.mark, interface))
        self._sources.add(tracing.parse_endpoints(ip_header, transport_header)[0])
