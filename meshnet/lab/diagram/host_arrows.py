"""Sequence diagrams for front proxies, gateways and other uses where an interface doesn't tell who sent a packet.

A step's first connection is the client's, and any other is the proxy's. These two *legs* can have the same addresses
and ports, so TCP segments are told apart by their sequence numbers.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from meshnet.lab.diagram.arrows import APPLICATION, CLIENT, SIDECAR, STEP, Arrow, shorten
from meshnet.lab.diagram.packets import TCP, UDP, Segment, parse_frames
from meshnet.lab.testbed.capture import Frame
from meshnet.lab.testbed.proxies import endpoint

BACKEND_INTERFACE = "backend"
"""The name given to the backend's eth0, where only packets that bypass the proxy's host are kept."""

SHOWN_KINDS = ("SYN", "SYN-ACK", "RST", "datagram")
SEQUENCE_SPACE = 1 << 32
MAX_STREAM_BYTES = 65536


@dataclass(frozen=True, slots=True)
class StepStart:
    """The start of a scenario's step in a capture.

    ``is_proxied`` tells whether the proxy counted a client during the step.
    """

    time_ns: int
    name: str
    is_proxied: bool
    transport: int = TCP


def build_leg_arrows(frames: Sequence[Frame], steps: Sequence[StepStart]) -> tuple[list[Arrow], int]:
    """Return the arrows, and how many were omitted from the middle of a long diagram."""
    segments = parse_frames(frames)
    origin_ns = segments[0].frame.timestamp_ns if segments else 0
    arrows: list[Arrow] = []
    for step, following in zip(steps, [*steps[1:], None], strict=False):
        end_ns = following.time_ns if following else float("inf")
        if len(steps) > 1:
            arrows.append(Arrow((step.time_ns - origin_ns) / 1e6, CLIENT, CLIENT, "", STEP, step.name))
        own = [segment for segment in segments if step.time_ns <= segment.frame.timestamp_ns < end_ns]
        own = [segment for segment in own if segment.transport == step.transport]  # not Squid's DNS lookups
        arrows += _step_arrows(own, step.is_proxied, origin_ns)
    return shorten(arrows)


def _step_arrows(segments: list[Segment], is_proxied: bool, origin_ns: int) -> Iterator[Arrow]:
    packets = list(_assign_legs(segments))
    progress = {(leg, is_reply) for segment, leg, is_reply in packets if is_reply or segment.kind in ("ACK", "data")}
    drawn: set[tuple[int, str, str, str]] = set()
    for segment, leg, is_reply in packets:
        first_hop = SIDECAR if is_proxied else APPLICATION
        ends = (SIDECAR, APPLICATION) if leg else (CLIENT, first_hop)
        source, target = reversed(ends) if is_reply else ends
        problem = ""
        if leg and is_reply and segment.frame.is_outgoing:
            target = CLIENT
            problem = "the reply goes to the client instead of the proxy"
        elif leg and not is_reply and _comes_from_another_host(segment):
            source = CLIENT
            problem = "the client never opened this connection and resets it"
        elif segment.kind == "SYN-ACK" and (leg, False) not in progress:
            problem = "the reply is never delivered"
        elif segment.kind == "RST" and is_reply and (leg, False) not in progress:
            problem = "the connection is refused"
        elif segment.kind in ("SYN", "datagram") and (leg, True) not in progress:
            problem = "there is no reply"
        key = (leg, source, target, segment.kind)
        if segment.kind in SHOWN_KINDS and key not in drawn:  # neither forwarded copies nor retransmissions
            drawn.add(key)
            text = f"{segment.kind} {endpoint(*segment.flow[:2])} → {endpoint(*segment.flow[2:])}"
            time_ms = (segment.frame.timestamp_ns - origin_ns) / 1e6
            yield Arrow(time_ms, source, target, segment.frame.interface, segment.kind, text, problem)


def _assign_legs(segments: list[Segment]) -> Iterator[tuple[Segment, int, bool]]:
    """Yield each segment with the number of its leg, and whether it is a reply. Skip those of earlier steps."""
    first_packets: list[Segment] = []
    for segment in segments:
        if candidates := sorted(_possible_legs(first_packets, segment)):
            _, leg, is_reply = candidates[0]
            yield segment, leg, is_reply
        elif segment.kind in ("SYN", "datagram"):
            yield segment, len(first_packets), False
            first_packets.append(segment)


def _comes_from_another_host(segment: Segment) -> bool:
    return segment.kind == "RST" and segment.frame.interface != "lo" and not segment.frame.is_outgoing


def _possible_legs(first_packets: list[Segment], segment: Segment) -> Iterator[tuple[int, int, bool]]:
    """Yield (bytes into the stream, leg, is a reply) for each leg that the segment could belong to."""
    limit = 0 if segment.kind == "SYN" else MAX_STREAM_BYTES
    for leg, first in enumerate(first_packets):
        is_on_other_side = (segment.frame.interface == "lo") != (first.frame.interface == "lo")
        if segment.transport == UDP and is_on_other_side and segment.reverse_flow != first.flow:
            continue  # the proxy may keep its client's port
        for is_reply, port, number in (
            (False, segment.source_port, segment.sequence),
            (True, segment.destination_port, segment.acknowledged),
        ):
            distance = 0 if segment.transport == UDP else (number - first.sequence) % SEQUENCE_SPACE
            if port == first.source_port and distance <= limit:
                yield distance, leg, is_reply
