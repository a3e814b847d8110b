"""Say what the connections to a real destination prove. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from meshnet.core.kernel.packet_headers import Segment
from meshnet.core.model.errors import describe_error
from meshnet.core.model.flow import Flow
from meshnet.core.rules.packet import ACK, RST, SYN
from meshnet.probe.connect.answers import ACCESS_DENIED, Answer, Kind, Opening, StatusClass, is_worse
from meshnet.probe.stage_results import Status
from meshnet.proxy.wire.proxy_header import V1_SIGNATURE, V2_SIGNATURE

MTU_FIX = "lower the MTU of the pod's interface to that of the path, or let ICMP's errors about size through"


@dataclass(frozen=True, slots=True)
class Passage:
    """What the pod's packets show about one connection.

    ``is_intercepted``, ``has_left``: its own SYN was seen on lo, or on another interface.
    ``is_passed_on``: the server has accepted another connection, or got our request on one.
    ``may_be_passed_on``: another host has accepted a connection meanwhile, or the capture has lost packets.
    ``is_cut_off``: our request was sent to the server, which then reset that connection.
    """

    is_intercepted: bool = False
    has_left: bool = False
    is_passed_on: bool = False
    may_be_passed_on: bool = False
    has_proxy_header: bool = False
    is_cut_off: bool = False


@dataclass(frozen=True, slots=True)
class Call:
    """One connection to a destination. ``error`` says why its handshake failed.

    ``is_unacknowledged``: some bytes that the client sent were never acknowledged.
    ``has_gap``: the client got later bytes of the answer, but is still waiting for earlier ones.
    ``needs_small_packets``: the answer arrived only when the client asked for small segments.
    """

    opening: Opening = Opening.HTTP
    answer: Answer = Answer()
    error: OSError | None = None
    is_unacknowledged: bool = False
    has_gap: bool = False
    passage: Passage = Passage()
    needs_small_packets: bool = False

    @property
    def is_stalled(self) -> bool:
        """Whether the server has our request, and its answer is still awaited."""
        return not (self.error or self.is_unacknowledged or self.has_gap or self.answer.is_final)

    @property
    def is_served(self) -> bool:
        """Whether the answer is none with which a proxy reports an error or a refusal."""
        if self.answer.status:
            return self.answer.status_class > StatusClass.SERVER_ERROR and self.answer.status not in ACCESS_DENIED
        return self.answer.is_useful


class Verdict(NamedTuple):
    status: Status
    problem: str = ""
    fix: str = ""


PASSED = Verdict(Status.PASSED)


def follow(packets: Iterable[tuple[str, Segment]], flow: Flow, token: bytes, *, is_complete: bool) -> Passage:
    """Return what became of a flow's connection. Each packet comes with its interface."""
    server = flow.destination, flow.port
    own_interfaces = set()
    accepting_servers = set()
    payloads = []
    asking_ports = set()
    reset_ports = set()
    for interface, segment in packets:
        if segment.transport != "tcp":
            continue
        handshake = segment.flag_bits & (SYN | ACK)
        if handshake == SYN and segment.source_port == flow.source_port:
            own_interfaces.add(interface)
        elif handshake == SYN | ACK and interface != "lo" and segment.port != flow.source_port:
            accepting_servers.add((segment.source, segment.source_port))
        elif interface != "lo" and (segment.destination, segment.port) == server:
            payloads.append(segment.payload)
            if token in segment.payload:
                asking_ports.add(segment.source_port)
        elif interface != "lo" and (segment.source, segment.source_port) == server and segment.flag_bits & RST:
            reset_ports.add(segment.port)
    return Passage(
        is_intercepted="lo" in own_interfaces,
        has_left=bool(own_interfaces - {"lo"}),
        is_passed_on=server in accepting_servers or bool(asking_ports),
        may_be_passed_on=bool(accepting_servers) or not is_complete,
        has_proxy_header=any(payload.startswith((V1_SIGNATURE, V2_SIGNATURE)) for payload in payloads),
        is_cut_off=bool(asking_ports & reset_ports),
    )


def judge_network(direct: Call, sender: str) -> Verdict:
    """Judge a connection that goes past the proxy. ``sender`` names its user."""
    if isinstance(direct.error, TimeoutError):
        return _failed(f"the SYN of {sender} gets no answer")
    if direct.error:
        return _failed(f"{sender} cannot connect ({describe_error(direct.error)})")
    if direct.is_unacknowledged and direct.answer.is_closed:
        # A firewall that resets all data looks like one, or like a server, that only dislikes our protocol.
        return Verdict(Status.SKIPPED, f"{sender} can connect, but is cut off before its data is acknowledged")
    if direct.is_unacknowledged:
        return _failed(f"{sender} can connect, but its data is never acknowledged")
    if direct.has_gap:
        return _failed("a part of the server's answer never arrives, although a later part does")
    if direct.needs_small_packets:
        return _failed("the server's answer arrives in small packets, but not in those of the usual size", MTU_FIX)
    return PASSED


def judge_size(packet_bytes: int, *, is_lost: bool) -> Verdict:
    """Judge a packet of the largest size that the connection allows, after a small one has got through."""
    if is_lost:
        return _failed(f"small packets get through, but one with {packet_bytes} bytes of data is lost", MTU_FIX)
    return PASSED


def judge_proxy(direct: Call, relayed: Call, *, relays_anything: bool) -> Verdict:
    """Compare the application's connection with the direct one, which has worked."""
    answer = relayed.answer
    passage = relayed.passage
    if relayed.error:
        return _failed(f"the application cannot connect to the proxy ({describe_error(relayed.error)})")
    if passage.has_left and not passage.is_intercepted:
        return _failed("the application's connection bypasses the proxy")
    contrast = f"the application gets {answer}, but a direct connection gets {direct.answer}"
    if passage.has_proxy_header and relays_anything:
        problem = "the proxy sends a PROXY header to every server"
        return _failed(problem, "remove the PROXY protocol from the proxy's outbound cluster")
    is_elsewhere = passage.may_be_passed_on and not passage.is_passed_on
    if is_elsewhere and not relays_anything and direct.answer.is_tls and answer.kind is Kind.CLOSED:
        # With mutual TLS, the direct answer is that of the server's own proxy.
        return Verdict(Status.SKIPPED, f"{contrast}, perhaps from the server's own proxy")
    hangs_up = direct.answer.kind is Kind.DATA and direct.answer.is_closed
    if hangs_up and passage.is_cut_off and answer.kind is Kind.CLOSED:
        return PASSED  # the server hangs up on our request both times, and a proxy may drop what precedes a reset
    if _fares_worse(answer, direct.answer):
        return _failed(contrast)
    if passage.is_passed_on:
        return PASSED
    return _judge_unseen(direct, relayed, contrast, relays_anything=relays_anything)


def _fares_worse(answer: Answer, direct: Answer) -> bool:
    if answer.status in ACCESS_DENIED and direct.status:
        return direct.status not in ACCESS_DENIED and direct.status_class > StatusClass.SERVER_ERROR
    if direct.kind is Kind.SILENCE and answer.data and not answer.status:
        return False
    if answer.status and not direct.status:
        return answer.status_class <= StatusClass.SERVER_ERROR or answer.status in ACCESS_DENIED
    return is_worse(answer, direct)


def _judge_unseen(direct: Call, relayed: Call, contrast: str, *, relays_anything: bool) -> Verdict:
    """Judge an answer that is no worse, although the server wasn't seen to get the connection."""
    answer = relayed.answer
    if not relayed.passage.may_be_passed_on and (relays_anything or not answer.data):
        return _failed(f"the proxy does not pass the connection on, and the application gets {answer}")
    # A proxy may choose another of a Service's endpoints, or use a connection that is already open.
    is_same = answer.status == direct.answer.status if answer.status else answer.data == direct.answer.data
    if relayed.is_served and (is_same or relayed.passage.may_be_passed_on or not direct.is_served):
        return PASSED
    if answer.data and not is_same and direct.is_served:
        return _failed(contrast)
    return Verdict(Status.SKIPPED, f"the application gets {answer}, but the server was not seen to get the connection")


def other_opening(direct: Call, relayed: Call) -> Opening | None:
    """Return how to start again if our choice of protocol may be all that the proxy objects to."""
    if relayed.error:
        return None
    if direct.opening in (Opening.TLS, Opening.HTTP2):  # the proxy may add TLS itself, or translate HTTP
        return Opening.HTTP
    if direct.opening is Opening.HTTP and relayed.answer.status and not direct.answer.status:
        return Opening.LINE  # a proxy that detects protocols has taken the server for a web server
    return None


def _failed(problem: str, fix: str = "") -> Verdict:
    return Verdict(Status.FAILED, problem, fix)
