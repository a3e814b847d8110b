"""Turn captured packets into the arrows of a sequence diagram, with lanes for client, sidecar and application.

Each sidecar listener announces a distinct MSS, so a SYN-ACK reveals who accepted a connection. The order reveals who
opened one in the pod: a step makes one request, and once the sidecar has that, any further connection is the sidecar's.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterable
from dataclasses import dataclass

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
APPLICATION_ADDRESSES = {host for name in ("pod", "pod-second", "loopback") for host in ADDRESSES[name].values()}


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
    """How to recognise the sidecar's packets.

    It listens on ``ports``, and announces the MSS values in ``segment_sizes``. In the steps named in ``own_steps``, the
    application opens no connection.
    """

    segment_sizes: tuple[int, ...]
    has_sidecar: bool = True
    ports: tuple[int, ...] = (*INBOUND_PORTS, OUTBOUND_PORT, DNS_PORT)
    own_steps: tuple[str, ...] = ()


def build_arrows(
    frames: Iterable[Frame],
    traits: SidecarTraits,
    steps: Iterable[tuple[int, str]] = (),
    failed_steps: Collection[str] = (),
) -> tuple[list[Arrow], int]:
    """Return the arrows for the captured frames, and how many were omitted from the middle of a long diagram.

    ``steps`` lists the scenario's steps as (start time in nanoseconds, name). With two or more steps, a heading is
    inserted before each step's packets. Headings are also stored as Arrow objects. If the diagram is too long, it
    starts at the first of the ``failed_steps``.
    """
    segments = parse_frames(frames)
    steps = list(steps)
    arrows = _ArrowBuilder(segments, traits, steps or [(0, "")]).arrows()
    start = segments[0].frame.timestamp_ns if segments else 0
    headings = [
        Arrow((step_start - start) / 1e6, CLIENT, CLIENT, interface="", kind=STEP, text=name)
        for step_start, name in steps
    ]
    if len(headings) > 1:
        arrows = sorted([*headings, *arrows], key=lambda arrow: arrow.time_ms)
    if len(arrows) > ARROWS_BEFORE_GAP + ARROWS_AFTER_GAP:
        failures = (index for index, arrow in enumerate(arrows) if arrow.kind == STEP and arrow.text in failed_steps)
        arrows = arrows[next(failures, 0) :]
    return shorten(arrows)


def shorten(arrows: list[Arrow]) -> tuple[list[Arrow], int]:
    """Cut the middle out of a long diagram. Return the remaining arrows and the number of omitted ones."""
    omitted = max(0, len(arrows) - ARROWS_BEFORE_GAP - ARROWS_AFTER_GAP)
    if omitted:
        arrows = arrows[:ARROWS_BEFORE_GAP] + arrows[-ARROWS_AFTER_GAP:]
    return arrows, omitted


class _ArrowBuilder:
    """Works out who sent and received each packet. A connection is identified by its initiator's address and port."""

    def __init__(self, segments: list[Segment], traits: SidecarTraits, steps: list[tuple[int, str]]) -> None:
        self._segments = segments
        self._traits = traits
        self._steps = steps
        self._forwarded = _forwarded_flows(segments)
        self._syn_acks: dict[tuple[str, int], list[Segment]] = {}
        self._syns: dict[tuple[str, int], Segment] = {}
        self._syns_by_interface: dict[tuple[str, str, int], Segment] = {}
        self._syns_by_step: dict[str, list[Segment]] = {}
        for segment in segments:
            sender = (segment.source, segment.source_port)
            receiver = (segment.destination, segment.destination_port)
            # UDP has no SYN, so a datagram that answers no other counts as one.
            is_opening = segment.kind == "SYN" or (segment.transport == UDP and receiver not in self._syns)
            if is_opening and (segment.frame.interface, *sender) not in self._syns_by_interface:
                self._syns_by_interface[segment.frame.interface, *sender] = segment
                self._syns.setdefault(sender, segment)
                self._syns_by_step.setdefault(self._step_of(segment), []).append(segment)
            if segment.kind == "SYN-ACK":
                self._syn_acks.setdefault(receiver, []).append(segment)
        self._answered_connections = {
            (reply.destination, reply.destination_port) for reply in segments if reply.kind in ("SYN-ACK", "RST")
        }

    def _step_of(self, segment: Segment) -> str:
        """Return the name of the step during which a packet was sent."""
        started_count = bisect_right(self._steps, segment.frame.timestamp_ns, key=lambda step: step[0])
        _, name = self._steps[max(started_count - 1, 0)]
        return name

    def arrows(self) -> list[Arrow]:
        """Return one arrow per packet worth drawing, with TCP retransmissions labelled."""
        start = self._segments[0].frame.timestamp_ns if self._segments else 0
        arrows = []
        packet_keys: set[tuple[object, ...]] = set()
        for segment in self._segments:
            is_forwarded_copy = segment.frame.is_outgoing and segment.flow in self._forwarded
            if segment.kind not in SHOWN_KINDS or is_forwarded_copy:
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
        if segment.flow in self._forwarded:
            from_lane = to_lane = CLIENT
        elif interface != "lo":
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
        if syn.frame.interface != "lo" and syn.frame.is_outgoing:
            return CLIENT
        replies = self._syn_acks.get((syn.source, syn.source_port), [])
        syn_ack = next((reply for reply in replies if reply.frame.timestamp_ns >= syn.frame.timestamp_ns), None)
        sidecar_mss_values = self._traits.segment_sizes
        if syn_ack is not None and syn_ack.segment_size in sidecar_mss_values:
            return SIDECAR
        # UDP has no MSS. There, a second flow in the same step shows that the sidecar got the first.
        flows = self._syns_by_step.get(self._step_of(syn), [])
        is_relayed = syn.transport == UDP and len(flows) > 1 and flows[0] is syn
        if self._traits.has_sidecar and (is_relayed or syn.destination_port in self._traits.ports):
            return SIDECAR
        return APPLICATION

    def _initiator(self, syn: Segment) -> str:
        """Return who sent ``syn``: CLIENT, SIDECAR or APPLICATION."""
        if syn.frame.interface != "lo" and not syn.frame.is_outgoing:
            return CLIENT
        if not self._traits.has_sidecar:
            return APPLICATION
        step = self._step_of(syn)
        if step in self._traits.own_steps or syn.source not in APPLICATION_ADDRESSES:
            return SIDECAR
        request, *_ = self._syns_by_step.get(step, [syn])
        is_onward = request is not syn and self._responder(request) == SIDECAR
        return SIDECAR if is_onward else APPLICATION


def _forwarded_flows(segments: list[Segment]) -> set[tuple[str, int, str, int]]:
    """Return the flows that only pass through the pod, such as a guest's. Each packet arrives, and then leaves."""
    external = [segment for segment in segments if segment.frame.interface != "lo"]
    arriving = {(segment.flow, segment.sequence) for segment in external if not segment.frame.is_outgoing}
    leaving = {(segment.flow, segment.sequence) for segment in external if segment.frame.is_outgoing}
    return {flow for flow, _ in arriving & leaving}


def _format_endpoint(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
