"""Explain real traffic that contradicts the prediction. The evidence is a conntrack entry or a recording."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from enum import Enum, auto

from meshnet.core.model.observed.traffic import Attempt
from meshnet.core.rules.packet import ACK, TCP, Packet
from meshnet.core.rules.stops import Stop
from meshnet.diagnosis.conversations.answers import Answer, last_packet
from meshnet.diagnosis.conversations.capture_rules import destination_nat, source_nat
from meshnet.diagnosis.conversations.peers import next_hop
from meshnet.diagnosis.conversations.questions import FIRST_EPHEMERAL_PORT
from meshnet.diagnosis.conversations.symptoms import outdated_entries
from meshnet.diagnosis.conversations.system import System
from meshnet.diagnosis.doctor.findings import near_miss
from meshnet.diagnosis.doctor.findings.causes import Cause
from meshnet.diagnosis.doctor.findings.evidence import misrouted_server
from meshnet.diagnosis.doctor.findings.prerequisites import blocked_too_big, oversized_segments
from meshnet.diagnosis.doctor.findings.route_choice import reply_choice, request_choice
from meshnet.diagnosis.doctor.findings.way_back import lost_on_way_back, missing_hairpin
from meshnet.diagnosis.doctor.fixes.keep_address import REPLY_INTERFACES
from meshnet.diagnosis.doctor.report import Finding

FAILED = "attempt-failed"
LOST_REPLY = "lost-reply"
OLD_ENTRY = "old-nat-entry"
DNS_PORT = 53


class Loss(Enum):
    """Where a real connection stopped."""

    NEXT_HOP = auto()  # it doesn't answer ARP or neighbour discovery
    REFUSED = auto()  # by another host
    NO_REPLY = auto()
    REPLY = auto()  # there was one, but the client never got it
    DATA = auto()  # after the handshake
    LARGE_DATA = auto()


def explain_loss(system: System, entry: Answer, loss: Loss) -> Cause | None:
    """Return the decision of this host that led a connection, which works in the model, to where it stopped."""
    if loss is Loss.REPLY:
        return missing_hairpin(system, entry) or reply_route(system, entry)
    if proxy := system.tun_proxies.get(entry.first.link):
        summary = f"the request goes into {entry.first.link}, and {proxy} doesn't answer it"
        return Cause(FAILED, summary, (), f"read the log of {proxy.name}") if loss is Loss.NO_REPLY else None
    if loss is Loss.LARGE_DATA:
        return _later_packet(system, entry) or oversized_segments(system, entry) or blocked_too_big(system, entry)
    if not entry.first.link:
        return _captured_service(system, entry)
    if loss is Loss.DATA:
        return _later_packet(system, entry)
    if loss is not Loss.REFUSED and (detour := misrouted_server(system, entry)):
        return detour
    way_out = _way_out(system, entry, loss)
    way_back = lost_on_way_back(system, entry) if loss is Loss.NO_REPLY else None
    if way_back and way_out:
        return replace(way_back, details=tuple(dict.fromkeys((*way_back.details, *way_out.details))))
    return way_back or way_out


def loss_of(system: System, entry: Answer, attempt: Attempt) -> Loss:
    """Return where a connection stopped that conntrack shows as failed."""
    if attempt.progress == "half-open":
        return Loss.REPLY
    return Loss.NEXT_HOP if _is_silent(system, next_hop(entry.first)) else Loss.NO_REPLY


def _is_silent(system: System, address: int) -> bool:
    snapshot = system.snapshot
    silent = snapshot.recording.silent_neighbours if snapshot.recording else snapshot.silent_neighbours
    return any((neighbour.family, neighbour.address) == (system.family, address) for neighbour in silent)


def _way_out(system: System, entry: Answer, loss: Loss) -> Cause | None:
    """Name the DNAT rule or the route that chose the request's way. Without a choice, the fault is on another host."""
    first = entry.first
    choice = request_choice(system, entry)
    hop = destination_nat(first)
    server = system.endpoint(first.destination, first.port)
    if loss is Loss.NEXT_HOP:
        return replace(_dead_next_hop(system, entry), details=tuple(choice.decision()))
    if hop:
        outcome = "which refuses it" if loss is Loss.REFUSED else "which doesn't answer"
        advice = f"correct this rule, or let the server listen on {server} and open its firewall"
        summary = f"DNAT sends the connection to {server}, {outcome}"
        return Cause(FAILED, summary, tuple(choice.unusual_decision()), advice, hop)
    alternatives = choice.alternatives()
    is_from_proxy = any(proxy.uid == entry.flow.uid for proxy in system.proxies)
    if not (system.mesh or is_from_proxy) and (miss := near_miss.missed_capture(system, entry.flow, first)):
        alternatives.append(f"it isn't intercepted, because {miss}")
    if loss is Loss.REFUSED or not (alternatives or any(choice.unusual_decision())):
        return None
    summary = f"the request is routed by {first.link}, and {server} isn't reached that way"
    advice = f"if it should go another way, correct the rule or route above; otherwise look beyond {first.link}"
    return Cause(FAILED, summary, tuple(dict.fromkeys((*choice.decision(), *alternatives))), advice)


def _dead_next_hop(system: System, entry: Answer) -> Cause:
    first = entry.first
    server = system.format(first.destination)
    if first.gateway is not None:
        gateway = system.format(first.gateway)
        summary = f"the route to {server} uses the gateway {gateway}, which doesn't answer"
        return Cause(FAILED, summary, (), f"correct that route, or bring {gateway} up")
    hop = destination_nat(first)
    summary = f"{'DNAT' if hop else 'the route'} expects {server} on {first.link}, where no host has that address"
    advice = f"bring {server} up, or correct {'the address in this rule' if hop else 'the address or the route'}"
    return Cause(FAILED, summary, (), advice, hop)


def reply_route(system: System, entry: Answer) -> Cause | None:
    """Return the route that keeps a reply from its client: one by another interface, or by a dead gateway."""
    choice = reply_choice(system, entry)
    arrival = entry.flow.interface
    if choice is None or choice.result is None:
        return None
    gateway = choice.result.gateway
    if choice.result.link != arrival:
        summary = f"the reply is routed by {choice.result.link}, but the client's request came in on {arrival}"
        details = tuple(dict.fromkeys((*choice.decision(), *choice.alternatives(arrival))))
        advice = f"route these replies by {arrival}: correct the above, or {REPLY_INTERFACES.format(link=arrival)}"
        if any(route.device == arrival for route in system.reply_routes):
            details += (f"an applied spec has a route for replies by {arrival}, but this reply doesn't get to it",)
            advice = "apply that spec again, which puts its policy rule first; `meshnet watch` does that by itself"
        return Cause(LOST_REPLY, summary, details, advice)
    if gateway is None or not _is_silent(system, gateway):
        return None
    summary = f"the route back to the client uses the gateway {system.format(gateway)}, which doesn't answer"
    return Cause(LOST_REPLY, summary, tuple(choice.decision()), "correct that route, or bring the gateway up")


def _captured_service(system: System, entry: Answer) -> Cause | None:
    """Find a connection to a server on this host that a rule for other hosts' traffic gives to a proxy."""
    question = entry.question
    server = question.listener
    if not (server and entry.proxy and question.hop) or system.is_pod or server.process == entry.owner:
        return None
    owner = server.process or "a server"
    summary = f"{owner} listens on {server}, but this rule gives its clients to port {entry.proxy.port}"
    return Cause(FAILED, summary, (), "exempt this host's own addresses before this rule", question.hop)


def _later_packet(system: System, entry: Answer) -> Cause | None:
    """Follow the client's next packet, because a forwarded conversation ends with the first reply in the model."""
    flow = entry.flow
    if entry.first.end != "forwarded" or flow.transport != "tcp":
        return None
    last_packet(system, entry)  # fills conntrack
    packet = Packet(flow.family, TCP, flow.source, flow.source_port, flow.destination, flow.port, ACK)
    trace = system.pod.trace(system.pod.receive(packet, flow.interface))
    if trace.end == "undecided" or trace.link == entry.first.link:
        return None
    summary = f"the client's first packet leaves by {entry.first.link}, but its next one {trace.reason}"
    if trace.stop is Stop.RULE:
        return Cause("dropped", summary, (), "accept the established connection in both directions", trace.hops[-1])
    advice = "save the first packet's mark in the connection, and restore it on the later packets"
    return Cause("dropped", summary, tuple(request_choice(system, entry).decision()), advice)


def old_entries(system: System) -> Iterator[Finding]:
    """Report the UDP flows whose conntrack entry keeps a translation that today's rules wouldn't make."""
    symptom = system.snapshot.symptom
    for attempt, trace in outdated_entries(system):
        if symptom and not _is_asked_about(system, attempt):
            continue
        client = system.format(attempt.source)
        dialled = system.endpoint(attempt.destination, attempt.port)
        server = system.endpoint(attempt.server, attempt.server_port)
        details = (
            f"it sends them from {system.format(attempt.seen_as)} to {server}",
            f"the rules now say from {system.format(trace.source)} to {system.endpoint(trace.destination, trace.port)}",
            f"the entry lasts for as long as {client} keeps sending from port {attempt.source_port}",
        )
        # These select every client's entry that has the old translation, and none that has the new one.
        old = f"-d {system.format(attempt.destination)} --dport {attempt.port}"
        if (attempt.server, attempt.server_port) == (trace.destination, trace.port):
            old += f" --reply-dst {system.format(attempt.seen_as)}"
        else:
            old += f" --reply-src {system.format(attempt.server)} --reply-port-src {attempt.server_port}"
        fix = f"delete the old entries: {system.snapshot.command_prefix}conntrack -D -p udp {old}"
        # A client that chooses a new port for each request leaves its old entries behind.
        keeps_port = attempt.source_port < FIRST_EPHEMERAL_PORT or attempt.source_port == attempt.port
        may_last = attempt.port != DNS_PORT and (keeps_port or symptom is not None)
        is_recorded = symptom is not None and bool(symptom.source_port)
        yield Finding(
            OLD_ENTRY,
            system.family,
            f"an old conntrack entry keeps datagrams for {dialled} from following the NAT rules",
            details,
            fix,
            system.locate(destination_nat(trace) or source_nat(trace)),
            severity="warning" if may_last or is_recorded else "note",
            basis="observed",
        )


def _is_asked_about(system: System, attempt: Attempt) -> bool:
    symptom = system.snapshot.symptom
    assert symptom is not None
    if (symptom.transport, symptom.destination, symptom.port) != (attempt.transport, attempt.destination, attempt.port):
        return False
    is_client = symptom.source == attempt.source or (symptom.source is None and system.routing.is_local(attempt.source))
    return is_client and symptom.source_port in (0, attempt.source_port)
