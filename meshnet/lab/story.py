"""Turn captured packets into the arrows of a sequence diagram, with lanes for client, sidecar and application.

Each sidecar listener announces a distinct MSS, so a SYN-ACK reveals who accepted a connection. Who opened it is
inferred from the packet's addresses and the sidecar's settings.
"""

from __future__ import annotations

from meshnet.lab.packets import UDP, parse_frame
from meshnet.lab.topology import ADDRESSES
from meshnet.model.value import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.lab.capture import Frame
    from meshnet.lab.packets import Segment

CLIENT, SIDECAR, APPLICATION = "client", "sidecar", "application"
SHOWN_KINDS = ("SYN", "SYN-ACK", "RST", "data", "datagram")
"""The packet kinds to draw. Plain ACKs and FINs are left out."""

STEP = "step"
HEAD_ARROWS, TAIL_ARROWS = 22, 4
"""A long diagram keeps only this many arrows from its start and its end."""

INBOUND_PORTS, OUTBOUND_PORT = range(15006, 15010), 15001


@value
class Arrow:
    """One packet in the diagram, drawn from the ``source`` lane to the ``target`` lane.

    ``at`` is in milliseconds since the first packet. ``problem`` describes what is wrong with the packet, if anything.
    """

    at: float
    source: str
    target: str
    interface: str
    kind: str
    text: str
    problem: str = ""

    @property
    def data(self) -> dict[str, object]:
        """The arrow as JSON-serialisable data."""
        position = {"at": round(self.at, 3), "from": self.source, "to": self.target, "interface": self.interface}
        return position | {"kind": self.kind, "text": self.text, "problem": self.problem}


@value
class SidecarTraits:
    """How to recognise the sidecar's packets. ``segment_sizes`` are the MSS values that its listeners announce."""

    segment_sizes: tuple[int, ...]
    connects_to_loopback: bool = False
    has_sidecar: bool = True


def build_arrows(
    frames: Iterable[Frame], traits: SidecarTraits, steps: Iterable[tuple[int, str]] = ()
) -> tuple[list[Arrow], int]:
    """Return the arrows for the captured frames, and how many were omitted from the middle of a long diagram.

    ``steps`` holds the (start time in nanoseconds, name) of each scenario step. If there are several, each becomes a
    heading: an Arrow of kind ``step``, placed before that step's packets.
    """
    segments = [segment for frame in frames if (segment := parse_frame(frame)) is not None]
    arrows = _ArrowBuilder(segments, traits).arrows()
    start = segments[0].frame.at if segments else 0
    headings = [Arrow((at - start) / 1e6, CLIENT, CLIENT, "", STEP, label) for at, label in steps]
    arrows = sorted([*headings, *arrows], key=lambda arrow: arrow.at) if len(headings) > 1 else arrows
    omitted = max(0, len(arrows) - HEAD_ARROWS - TAIL_ARROWS)
    return (arrows if not omitted else [*arrows[:HEAD_ARROWS], *arrows[-TAIL_ARROWS:]]), omitted


class _ArrowBuilder:
    """Works out who sent and received each packet. A connection is identified by its initiator's address and port."""

    def __init__(self, segments: list[Segment], traits: SidecarTraits) -> None:
        self._segments = segments
        self._traits = traits
        self._syn_acks: dict[tuple[str, int], Segment] = {}
        self._syns: dict[tuple[str, int], Segment] = {}
        for segment in segments:
            if segment.kind == "SYN":
                self._syns.setdefault((segment.source, segment.source_port), segment)
            if segment.kind == "SYN-ACK":
                self._syn_acks.setdefault((segment.destination, segment.destination_port), segment)
        self._answered = {
            (item.destination, item.destination_port) for item in segments if item.kind in ("SYN-ACK", "RST")
        }
        self._intercepts_outbound = any(segment.destination_port == OUTBOUND_PORT for segment in segments)

    def arrows(self) -> list[Arrow]:
        """Return one arrow per packet worth drawing, with TCP retransmissions labelled."""
        start = self._segments[0].frame.at if self._segments else 0
        arrows = []
        packet_keys: set[tuple[object, ...]] = set()
        for segment in self._segments:
            if segment.kind not in SHOWN_KINDS:
                continue
            key = (segment.flow, segment.kind, segment.sequence, segment.frame.interface)
            is_retransmission = segment.transport != UDP and key in packet_keys
            packet_keys.add(key)
            arrows.append(self._arrow(segment, (segment.frame.at - start) / 1e6, is_retransmission))
        return arrows

    def _arrow(self, segment: Segment, at: float, is_retransmission: bool) -> Arrow:
        """Build the arrow for one packet, ``at`` milliseconds into the capture."""
        from_initiator = (segment.source, segment.source_port) in self._syns and segment.kind != "SYN-ACK"
        is_forward = from_initiator or (segment.destination, segment.destination_port) not in self._syns
        initiator_endpoint = (
            (segment.source, segment.source_port) if is_forward else (segment.destination, segment.destination_port)
        )
        syn = self._syns.get(initiator_endpoint, segment)
        initiator, responder = self._initiator(syn), self._responder(syn)
        source, target = (initiator, responder) if is_forward else (responder, initiator)
        interface = segment.frame.interface
        if interface != "lo":  # exactly one end is outside the pod, and that end is drawn in the client lane
            source, target = (source, CLIENT) if segment.frame.out else (CLIENT, target)
            if segment.frame.out and source == CLIENT:
                source = APPLICATION
            if not segment.frame.out and target == CLIENT:
                target = SIDECAR
        label = f"{segment.kind} (retransmitted)" if is_retransmission else segment.kind
        text = f"{label} {_format_endpoint(segment.source, segment.source_port)} → "
        text += _format_endpoint(segment.destination, segment.destination_port)
        return Arrow(
            at,
            source,
            target,
            interface,
            segment.kind,
            text,
            self._describe_problem(segment, syn, initiator, responder),
        )

    def _describe_problem(self, segment: Segment, syn: Segment, initiator: str, responder: str) -> str:
        """Describe what is wrong with a packet, or return "". ``syn`` is the first packet of its connection."""
        if syn.frame.interface == "lo" and segment.frame.interface != "lo":
            if segment.kind == "SYN-ACK" and segment.frame.out:
                return f"the reply leaves via {segment.frame.interface} instead of returning to the sidecar"
            if segment.kind == "RST" and not segment.frame.out:
                return "the client never opened this connection and resets it"
        if segment.kind == "SYN" and segment.frame.interface == "lo":
            loop = ["the sidecar connects to itself"] if initiator == responder == SIDECAR else []
            unanswered = ["there is no reply"] if (segment.source, segment.source_port) not in self._answered else []
            return ", and ".join((*loop, *unanswered))
        if segment.kind == "RST" and segment.frame.out:
            return "the pod resets the connection"
        return ""

    def _responder(self, syn: Segment) -> str:
        """Return the lane that received the connection that ``syn`` opened."""
        syn_ack = self._syn_acks.get((syn.source, syn.source_port))
        sizes = self._traits.segment_sizes
        if syn_ack is not None and syn_ack.segment_size in sizes:
            return SIDECAR
        if syn.destination_port in (*INBOUND_PORTS, OUTBOUND_PORT) and self._traits.has_sidecar:
            return SIDECAR
        if syn.frame.interface != "lo" and syn.frame.out:
            return CLIENT
        return APPLICATION

    def _initiator(self, syn: Segment) -> str:
        """Return the lane that sent ``syn``."""
        if syn.frame.interface != "lo":
            if not syn.frame.out:
                return CLIENT
            return SIDECAR if self._intercepts_outbound else APPLICATION
        if syn.destination_port == OUTBOUND_PORT or not self._traits.has_sidecar:
            return APPLICATION
        application_addresses = list(ADDRESSES["pod"].values())
        if not self._traits.connects_to_loopback:
            application_addresses += ADDRESSES["loopback"].values()
        return APPLICATION if syn.source in application_addresses and not self._is_forwarded(syn) else SIDECAR

    def _is_forwarded(self, syn: Segment) -> bool:
        """Return whether the sidecar already accepted an inbound connection on lo from the same source address.

        If so, ``syn`` is the sidecar forwarding that connection with its source address preserved.
        """
        earlier = (item for item in self._segments if item.kind == "SYN" and item.frame.at < syn.frame.at)
        return any(
            item.source == syn.source and item.frame.interface == "lo" and self._responder(item) == SIDECAR
            for item in earlier
            if item is not syn and item.destination_port != OUTBOUND_PORT
        )


def _format_endpoint(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
