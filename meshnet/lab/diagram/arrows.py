"""Turn captured packets into the arrows of a sequence diagram, with lanes for client, sidecar and application.

Each sidecar listener announces a distinct MSS, so a SYN-ACK reveals who accepted a connection. Who opened it is
inferred from the packet's addresses and the sidecar's settings.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import groupby

from meshnet.lab.diagram.packets import UDP, Segment, parse_frames
from meshnet.lab.testbed.capture import Frame
from meshnet.lab.testbed.topology import ADDRESSES

CLIENT = "client"
SIDECAR = "sidecar"
APPLICATION = "application"
SHOWN_KINDS = ("SYN", "SYN-ACK", "RST", "data", "datagram")
"""The packet kinds to draw. Plain ACKs and FINs are left out."""

STEP = "step"

# A long diagram keeps only this many arrows from its start and its end.
ARROWS_BEFORE_GAP = 22
ARROWS_AFTER_GAP = 4

INBOUND_PORTS = range(15006, 15010)
OUTBOUND_PORT = 15001
DNS_PORT = 15053
MIN_LOOP_CONNECTIONS = 20
"""No step opens this many outbound connections in a row by itself."""


@dataclass(frozen=True, slots=True)
class Arrow:
    """One packet in the diagram, drawn from the ``source`` lane to the ``target`` lane.

    ``time_ms`` counts from the first packet. ``problem`` describes what is wrong with the packet, if anything.
    """

    time_ms: float
    source: str
    target: str
    interface: str
    kind: str
    text: str
    problem: str = ""

    @property
    def data(self) -> dict[str, object]:
        """The arrow as JSON-serialisable data."""
        return {
            "time_ms": round(self.time_ms, 3),
            "from": self.source,
            "to": self.target,
            "interface": self.interface,
            "kind": self.kind,
            "text": self.text,
            "problem": self.problem,
        }


@dataclass(frozen=True, slots=True)
class SidecarTraits:
    """How to recognise the sidecar's packets. ``segment_sizes`` are the MSS values that its listeners announce."""

    segment_sizes: tuple[int, ...]
    connects_to_loopback: bool = False
    has_sidecar: bool = True


def build_arrows(
    frames: Iterable[Frame], traits: SidecarTraits, steps: Iterable[tuple[int, str]] = ()
) -> tuple[list[Arrow], int]:
    """Return the arrows for the captured frames, and how many were omitted from the middle of a long diagram.

    ``steps`` lists the scenario's steps as (start time in nanoseconds, name). With two or more steps, a heading is
    inserted before each step's packets. Headings are also stored as Arrow objects.
    """
    segments = parse_frames(frames)
    arrows = _ArrowBuilder(segments, traits).arrows()
    start = segments[0].frame.timestamp_ns if segments else 0
    headings = [
        Arrow((step_start - start) / 1e6, CLIENT, CLIENT, interface="", kind=STEP, text=name)
        for step_start, name in steps
    ]
    if len(headings) > 1:
        arrows = sorted([*headings, *arrows], key=lambda arrow: arrow.time_ms)
    return shorten(arrows)


def shorten(arrows: list[Arrow]) -> tuple[list[Arrow], int]:
    """Cut the middle out of a long diagram. Return the remaining arrows and the number of omitted ones."""
    omitted = max(0, len(arrows) - ARROWS_BEFORE_GAP - ARROWS_AFTER_GAP)
    if omitted:
        arrows = arrows[:ARROWS_BEFORE_GAP] + arrows[-ARROWS_AFTER_GAP:]
    return arrows, omitted


class _ArrowBuilder:
    """Works out who sent and received each packet. A connection is identified by its initiator's address and port."""

    def __init__(self, segments: list[Segment], traits: SidecarTraits) -> None:
        self._segments = segments
        self._traits = traits
        self._syn_acks: dict[tuple[str, int], list[Segment]] = {}
        self._syns: dict[tuple[str, int], Segment] = {}
        self._syns_by_interface: dict[tuple[str, str, int], Segment] = {}
        for segment in segments:
            # UDP has no SYN, so a DNS query counts as one.
            if segment.kind == "SYN" or (segment.transport == UDP and segment.destination_port in (53, DNS_PORT)):
                self._syns_by_interface.setdefault(
                    (segment.frame.interface, segment.source, segment.source_port), segment
                )
                self._syns.setdefault((segment.source, segment.source_port), segment)
            if segment.kind == "SYN-ACK":
                self._syn_acks.setdefault((segment.destination, segment.destination_port), []).append(segment)
        self._answered_connections = {
            (reply.destination, reply.destination_port) for reply in segments if reply.kind in ("SYN-ACK", "RST")
        }
        self._intercepts_outbound = any(segment.destination_port in (OUTBOUND_PORT, DNS_PORT) for segment in segments)
        self._looped_senders = _looped_senders(segments)

    def arrows(self) -> list[Arrow]:
        """Return one arrow per packet worth drawing, with TCP retransmissions labelled."""
        start = self._segments[0].frame.timestamp_ns if self._segments else 0
        arrows = []
        packet_keys: set[tuple[object, ...]] = set()
        for segment in self._segments:
            if segment.kind not in SHOWN_KINDS:
                continue
            key = (segment.flow, segment.kind, segment.sequence, segment.frame.interface)
            is_retransmission = segment.transport != UDP and key in packet_keys
            packet_keys.add(key)
            elapsed_ms = (segment.frame.timestamp_ns - start) / 1e6
            arrows.append(self._arrow(segment, elapsed_ms, is_retransmission))
        return arrows

    def _arrow(self, segment: Segment, time_ms: float, is_retransmission: bool) -> Arrow:
        """Build the arrow for one packet. ``time_ms`` is the time since the first packet."""
        sender = (segment.source, segment.source_port)
        receiver = (segment.destination, segment.destination_port)
        is_reply = receiver in self._syns and (segment.kind == "SYN-ACK" or sender not in self._syns)
        # Find the SYN that opened this packet's connection. If there are several, prefer one on the same interface.
        syn_source = receiver if is_reply else sender
        syn_on_interface = self._syns_by_interface.get((segment.frame.interface, *syn_source))
        syn = syn_on_interface or self._syns.get(syn_source, segment)
        initiator = self._initiator(syn)
        responder = self._responder(syn)
        from_lane, to_lane = (responder, initiator) if is_reply else (initiator, responder)
        interface = segment.frame.interface
        if interface != "lo":
            # The packet enters or leaves the pod, so exactly one end of the arrow must be in the client lane.
            if segment.frame.is_outgoing:
                from_lane = APPLICATION if from_lane == CLIENT else from_lane
                to_lane = CLIENT
            else:
                from_lane = CLIENT
                to_lane = SIDECAR if to_lane == CLIENT else to_lane
        label = f"{segment.kind} (retransmitted)" if is_retransmission else segment.kind
        text = f"{label} {_format_endpoint(*sender)} → {_format_endpoint(*receiver)}"
        return Arrow(
            time_ms,
            from_lane,
            to_lane,
            interface,
            segment.kind,
            text,
            self._describe_problem(segment, syn, initiator, responder),
        )

    def _describe_problem(self, segment: Segment, syn: Segment, initiator: str, responder: str) -> str:
        """Describe what is wrong with a packet, or return "". ``syn`` is the first packet of its connection."""
        if syn.frame.interface == "lo" and segment.frame.interface != "lo":
            if segment.kind == "SYN-ACK" and segment.frame.is_outgoing:
                return f"the reply leaves via {segment.frame.interface} instead of returning to the sidecar"
            if segment.kind == "RST" and not segment.frame.is_outgoing:
                return "the client never opened this connection and resets it"
        if segment.kind == "SYN" and segment.frame.interface == "lo":
            loop = ["the sidecar connects to itself"] if initiator == responder == SIDECAR else []
            unanswered = (
                ["there is no reply"] if (segment.source, segment.source_port) not in self._answered_connections else []
            )
            return ", and ".join((*loop, *unanswered))
        # Ignore resets on connections from the pod to the client host. The lab sends those on purpose.
        is_outbound_connection = syn.kind == "SYN" and responder == CLIENT
        if segment.kind == "RST" and segment.frame.is_outgoing and not is_outbound_connection:
            return "the pod resets the connection"
        return ""

    def _responder(self, syn: Segment) -> str:
        """Return who received ``syn``: CLIENT, SIDECAR or APPLICATION."""
        replies = self._syn_acks.get((syn.source, syn.source_port), [])
        syn_ack = next((reply for reply in replies if reply.frame.timestamp_ns >= syn.frame.timestamp_ns), None)
        sidecar_mss_values = self._traits.segment_sizes
        if syn_ack is not None and syn_ack.segment_size in sidecar_mss_values:
            return SIDECAR
        if syn.destination_port in (*INBOUND_PORTS, OUTBOUND_PORT, DNS_PORT) and self._traits.has_sidecar:
            return SIDECAR
        if syn.frame.interface != "lo" and syn.frame.is_outgoing:
            return CLIENT
        return APPLICATION

    def _initiator(self, syn: Segment) -> str:
        """Return who sent ``syn``: CLIENT, SIDECAR or APPLICATION."""
        if syn.frame.interface != "lo":
            if not syn.frame.is_outgoing:
                return CLIENT
            return SIDECAR if self._intercepts_outbound else APPLICATION
        if (syn.source, syn.source_port) in self._looped_senders:
            return SIDECAR
        if syn.destination_port == OUTBOUND_PORT or not self._traits.has_sidecar:
            return APPLICATION
        # Both the sidecar and the application send on lo, so tell them apart by source address.
        application_addresses = list(ADDRESSES["pod"].values())
        if not self._traits.connects_to_loopback:
            application_addresses += ADDRESSES["loopback"].values()
        if syn.source not in application_addresses:
            return SIDECAR
        return SIDECAR if self._is_proxied_for_local_client(syn) else APPLICATION

    def _is_proxied_for_local_client(self, syn: Segment) -> bool:
        """Return whether the sidecar sent ``syn`` on behalf of a client inside the pod, using that client's address.

        The evidence is an earlier SYN on lo from the same address, which the sidecar's inbound listener received.
        """
        earlier_syns = (
            other
            for other in self._segments
            if other.kind == "SYN" and other.frame.timestamp_ns < syn.frame.timestamp_ns
        )
        return any(
            other.source == syn.source and other.frame.interface == "lo" and self._responder(other) == SIDECAR
            for other in earlier_syns
            if other is not syn and other.destination_port != OUTBOUND_PORT
        )


def _looped_senders(segments: list[Segment]) -> set[tuple[str, int]]:
    """Return the sources of the sidecar's own connections that come back to its outbound listener.

    They have the application's address, so only their number shows them: a long series without any onward connection.
    """
    syns = [segment for segment in segments if segment.kind == "SYN"]
    looped: set[tuple[str, int]] = set()
    for port, series in groupby(syns, key=lambda syn: syn.destination_port):
        senders = list(dict.fromkeys((syn.source, syn.source_port) for syn in series))
        if port == OUTBOUND_PORT and len(senders) >= MIN_LOOP_CONNECTIONS:
            looped.update(senders[1:])
    return looped


def _format_endpoint(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
