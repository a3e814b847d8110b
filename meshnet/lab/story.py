"""From captured packets to what a person is shown: who said what to whom, by which interface, and what went wrong.

Who answered is known by the segment size that each listener of the sidecar announces; who called, by the addresses
that are in the packet and by what the sidecar was told to do.
"""

from __future__ import annotations

from meshnet.lab.packets import parse_frame
from meshnet.lab.topology import ADDRESSES
from meshnet.model.value import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.lab.capture import Frame
    from meshnet.lab.packets import Segment

CLIENT, ETH0, SIDECAR, LO, APPLICATION = LANES = ("client", "eth0", "sidecar", "lo", "application")
SHOWN_KINDS = ("SYN", "SYN-ACK", "RST", "data", "datagram")
"""Kinds of packets that tell a story; acknowledgements and the orderly end don't."""

STEP = "step"
HEAD_ARROWS, TAIL_ARROWS = 22, 4
"""Arrows of one picture: the first ones, and the last few."""

INBOUND_PORTS, OUTBOUND_PORT = range(15006, 15010), 15001


@value
class Arrow:
    """One packet between two lanes, by an interface. ``wrong`` is why it should not be, empty when it should."""

    at: float
    source: str
    target: str
    interface: str
    kind: str
    text: str
    problem: str = ""

    @property
    def data(self) -> dict[str, object]:
        ends = {"at": round(self.at, 3), "from": self.source, "to": self.target, "interface": self.interface}
        return ends | {"kind": self.kind, "text": self.text, "problem": self.problem}


@value
class SidecarTraits:
    """What the story needs to know of the row: the sidecar's ``segment_sizes``, and whether it dials loopback."""

    segment_sizes: tuple[int, ...]
    connects_to_loopback: bool = False
    has_sidecar: bool = True


def build_arrows(
    frames: Iterable[Frame], told: SidecarTraits, steps: Iterable[tuple[int, str]] = ()
) -> tuple[list[Arrow], int]:
    """The arrows of a picture, and how many more there were between the first and the last ones.

    ``steps`` are their beginnings in nanoseconds and their names; each stands ahead of what it sent, as an arrow of
    kind ``step`` that leads nowhere.
    """
    segments = [segment for frame in frames if (segment := parse_frame(frame)) is not None]
    arrows = _Conversation(segments, told).arrows()
    start = segments[0].frame.at if segments else 0
    begun = [Arrow((at - start) / 1e6, CLIENT, CLIENT, "", STEP, label) for at, label in steps]
    arrows = sorted([*begun, *arrows], key=lambda arrow: arrow.at) if len(begun) > 1 else arrows
    omitted = max(0, len(arrows) - HEAD_ARROWS - TAIL_ARROWS)
    return (arrows if not omitted else [*arrows[:HEAD_ARROWS], *arrows[-TAIL_ARROWS:]]), omitted


class _Conversation:
    def __init__(self, segments: list[Segment], told: SidecarTraits) -> None:
        self._segments = segments
        self._told = told
        self._answers: dict[tuple[str, int], Segment] = {}
        self._calls: dict[tuple[str, int], Segment] = {}
        for segment in segments:
            if segment.kind == "SYN":
                self._calls.setdefault((segment.source, segment.source_port), segment)
            if segment.kind == "SYN-ACK":
                self._answers.setdefault((segment.destination, segment.destination_port), segment)
        self._ended = {
            (item.destination, item.destination_port) for item in segments if item.kind in ("SYN-ACK", "RST")
        }
        self._captures_outbound = any(segment.destination_port == OUTBOUND_PORT for segment in segments)

    def arrows(self) -> list[Arrow]:
        start = self._segments[0].frame.at if self._segments else 0
        made = []
        seen: set[tuple[object, ...]] = set()
        for segment in self._segments:
            if segment.kind not in SHOWN_KINDS:
                continue
            again = (segment.flow, segment.kind, segment.sequence, segment.frame.interface)
            repeated = segment.transport != 17 and again in seen
            seen.add(again)
            made.append(self._arrow(segment, (segment.frame.at - start) / 1e6, repeated))
        return made

    def _arrow(self, segment: Segment, at: float, repeated: bool) -> Arrow:
        caller = (segment.source, segment.source_port) in self._calls and segment.kind != "SYN-ACK"
        forward = caller or (segment.destination, segment.destination_port) not in self._calls
        ends = (segment.source, segment.source_port) if forward else (segment.destination, segment.destination_port)
        call = self._calls.get(ends, segment)
        initiator, responder = self._initiator(call), self._responder(call)
        source, target = (initiator, responder) if forward else (responder, initiator)
        interface = segment.frame.interface
        if interface != "lo":  # what passes a network card has one end outside
            source, target = (source, CLIENT) if segment.frame.out else (CLIENT, target)
            if segment.frame.out and source == CLIENT:
                source = APPLICATION
            if not segment.frame.out and target == CLIENT:
                target = SIDECAR
        words = f"{segment.kind}{' (retransmitted)' if repeated else ''} {_end(segment.source, segment.source_port)} → "
        words += _end(segment.destination, segment.destination_port)
        return Arrow(
            at, source, target, interface, segment.kind, words, self._wrong(segment, call, initiator, responder)
        )

    def _wrong(self, segment: Segment, call: Segment, initiator: str, responder: str) -> str:
        if call.frame.interface == "lo" and segment.frame.interface != "lo":
            if segment.kind == "SYN-ACK" and segment.frame.out:
                return f"the reply leaves via {segment.frame.interface} instead of returning to the sidecar"
            if segment.kind == "RST" and not segment.frame.out:
                return "the client never opened this connection and resets it"
        if segment.kind == "SYN" and segment.frame.interface == "lo":
            itself = ["the sidecar connects to itself"] if initiator == responder == SIDECAR else []
            nobody = ["there is no reply"] if (segment.source, segment.source_port) not in self._ended else []
            return ", and ".join((*itself, *nobody))
        if segment.kind == "RST" and segment.frame.out:
            return "the pod resets the connection"
        return ""

    def _responder(self, call: Segment) -> str:
        answer = self._answers.get((call.source, call.source_port))
        sizes = self._told.segment_sizes
        if answer is not None and answer.segment_size in sizes:
            return SIDECAR
        if call.destination_port in (*INBOUND_PORTS, OUTBOUND_PORT) and self._told.has_sidecar:
            return SIDECAR
        if call.frame.interface != "lo" and call.frame.out:
            return CLIENT
        return APPLICATION

    def _initiator(self, call: Segment) -> str:
        if call.frame.interface != "lo":
            if not call.frame.out:
                return CLIENT
            return SIDECAR if self._captures_outbound else APPLICATION
        if call.destination_port == OUTBOUND_PORT or not self._told.has_sidecar:
            return APPLICATION
        own = (*ADDRESSES["pod"].values(), *(() if self._told.connects_to_loopback else ADDRESSES["loopback"].values()))
        return APPLICATION if call.source in own and not self._chained(call) else SIDECAR

    def _chained(self, call: Segment) -> bool:
        """Whether the sidecar took a call from this very address before: it then keeps the pod's own as a source."""
        earlier = (item for item in self._segments if item.kind == "SYN" and item.frame.at < call.frame.at)
        return any(
            item.source == call.source and item.frame.interface == "lo" and self._responder(item) == SIDECAR
            for item in earlier
            if item is not call and item.destination_port != OUTBOUND_PORT
        )


def _end(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
