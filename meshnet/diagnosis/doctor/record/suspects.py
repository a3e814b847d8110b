"""Explain a recorded failure that the rules alone don't predict, because it depends on other hosts.

The model follows the recorded packet. How the attempt ended selects which of its decisions can be the cause.
"""

from __future__ import annotations

from collections.abc import Callable

from meshnet.core.model.observed.symptom import Symptom
from meshnet.core.rules.packet import ACK, TCP, Packet
from meshnet.core.rules.stops import Stop
from meshnet.diagnosis.conversations.answers import Answer, last_packet
from meshnet.diagnosis.conversations.capture_rules import destination_nat, source_nat
from meshnet.diagnosis.conversations.system import System
from meshnet.diagnosis.doctor.findings import near_miss
from meshnet.diagnosis.doctor.findings.causes import Cause
from meshnet.diagnosis.doctor.findings.evidence import misrouted_server
from meshnet.diagnosis.doctor.findings.route_choice import reply_choice, request_choice
from meshnet.diagnosis.doctor.fixes.keep_address import REPLY_INTERFACES
from meshnet.diagnosis.doctor.record.timeline import End
from meshnet.diagnosis.doctor.report import Finding

FAILED = "attempt-failed"
LOST_REPLY = "lost-reply"


def find_suspect(system: System, entry: Answer, end: End) -> Finding | None:
    """Return the likeliest cause of an end, for a conversation that works in the model."""
    causes = (check(system, entry) for check in CHECKS.get(end, ()) if entry.result == "works")
    if cause := next(filter(None, causes), None):
        return Finding(cause.kind, system.family, cause.summary, cause.details, cause.advice, system.locate(cause.hop))
    return None


def bypassed_proxy(system: System, client: int, leg: Symptom) -> Finding:
    """Return the cause for an unanswered connection that a proxy made from its client's address."""
    server = system.endpoint(leg.destination, leg.port)
    summary = f"the proxy connects from its client's address, and the reply from {server} doesn't come back here"
    details = (f"the server sends it to {system.format(client)} by its own routes",)
    fix = "let the server route its replies through this host, as with routing.replyVia, and check its firewall"
    return Finding(LOST_REPLY, system.family, summary, details, fix)


def _server(system: System, entry: Answer) -> str:
    return system.endpoint(entry.first.destination, entry.first.port)


def _hairpin(system: System, entry: Answer) -> Cause | None:
    flow, first = entry.flow, entry.first
    if not system.is_answered_directly(flow, first):
        return None
    client = system.format(flow.source)
    server = _server(system, entry)
    summary = f"{server} answers {client} directly, because both are on {first.link} and there is no hairpin NAT"
    details = [f"without source NAT, the reply doesn't come from {system.endpoint(flow.destination, flow.port)}"]
    details += [str(miss)] if (miss := near_miss.missed_source_nat(system, flow, first)) else []
    advice = f"masquerade the connections from {client} that DNAT sends to {server}"
    return Cause(LOST_REPLY, summary, tuple(details), advice, destination_nat(first))


def _foreign_source(system: System, entry: Answer) -> Cause | None:
    first = entry.first
    link = system.network.link(first.link)
    hop = source_nat(first)
    if not (link and hop) or any(address.number == first.source for address in link.addresses):
        return None
    summary = f"source NAT gives the request {system.format(first.source)}, which is no address of {link.name}"
    advice = f"unless the next router sends that address here, masquerade what leaves by {link.name} instead"
    return Cause(FAILED, summary, tuple(request_choice(system, entry).unusual_decision()), advice, hop)


def _dead_next_hop(system: System, entry: Answer) -> Cause | None:
    first = entry.first
    choice = request_choice(system, entry)
    if not first.link:
        return None
    if first.gateway is not None:
        gateway = system.format(first.gateway)
        summary = f"the route to {system.format(first.destination)} uses the gateway {gateway}, which doesn't answer"
        return Cause(FAILED, summary, tuple(choice.decision()), f"correct that route, or bring {gateway} up")
    server = system.format(first.destination)
    hop = destination_nat(first)
    summary = f"{'DNAT' if hop else 'the route'} expects {server} on {first.link}, where no host has that address"
    advice = f"bring {server} up, or correct {'the address in this rule' if hop else 'the address or the route'}"
    return Cause(FAILED, summary, tuple(choice.decision()), advice, hop)


def _refusing_target(system: System, entry: Answer) -> Cause | None:
    hop = destination_nat(entry.first)
    server = _server(system, entry)
    if not (hop and entry.first.link):
        return None
    advice = f"correct this rule, or let the server listen on {server} and open its firewall"
    details = tuple(request_choice(system, entry).unusual_decision())
    return Cause(FAILED, f"DNAT sends the connection to {server}, which refuses it", details, advice, hop)


def _silent_target(system: System, entry: Answer) -> Cause | None:
    first = entry.first
    server = _server(system, entry)
    hop = destination_nat(first)
    details = tuple(request_choice(system, entry).unusual_decision())
    if not (hop and first.link):
        return None
    summary = f"DNAT sends the connection to {server}, whose reply doesn't come back here"
    advice = f"check that this rule names the right server, and run doctor on {system.format(first.destination)}"
    if entry.flow.direction == "in" and first.source == entry.flow.source:
        client = system.format(first.source)
        details += (f"the server sees the client's address {client}, and may send its reply by another gateway",)
        advice = "let the server route its replies through this host, and check its firewall"
        if any(device.name == first.link for device in system.snapshot.wireguard):
            advice = f"on the server, add {client} to this peer's AllowedIPs, and route its replies through this host"
    return Cause(FAILED, summary, details, advice, hop)


def _other_way_out(system: System, entry: Answer) -> Cause | None:
    """Find a choice between several ways to the server. With only one, the fault is on another host."""
    first = entry.first
    choice = request_choice(system, entry)
    alternatives = choice.alternatives()
    is_from_proxy = any(proxy.uid == entry.flow.uid for proxy in system.proxies)
    if not (system.mesh or is_from_proxy) and (miss := near_miss.missed_capture(system, entry.flow, first)):
        alternatives.append(f"it isn't intercepted, because {miss}")
    if not first.link or not (alternatives or any(choice.unusual_decision())):
        return None
    summary = f"the request is routed by {first.link}, and {_server(system, entry)} isn't reached that way"
    advice = f"if it should go another way, correct the rule or route above; otherwise look beyond {first.link}"
    return Cause(FAILED, summary, tuple(dict.fromkeys((*choice.decision(), *alternatives))), advice)


def _reply_route(system: System, entry: Answer) -> Cause | None:
    choice = reply_choice(system, entry)
    arrival = entry.flow.interface
    if choice is None or choice.result is None or choice.result.link == arrival:
        return None
    summary = f"the reply is routed by {choice.result.link}, but the client's request came in on {arrival}"
    details = tuple(dict.fromkeys((*choice.decision(), *choice.alternatives(arrival))))
    advice = f"route these replies by {arrival}: correct the above, or {REPLY_INTERFACES.format(link=arrival)}"
    return Cause(LOST_REPLY, summary, details, advice)


def _dead_reply_gateway(system: System, entry: Answer) -> Cause | None:
    choice = reply_choice(system, entry)
    recording = system.snapshot.recording
    gateway = choice.result.gateway if choice and choice.result else None
    if not (choice and recording and gateway):
        return None
    if all(neighbour.address != gateway for neighbour in recording.silent_neighbours):
        return None
    summary = f"the route back to the client uses the gateway {system.format(gateway)}, which doesn't answer"
    return Cause(LOST_REPLY, summary, tuple(choice.decision()), "correct that route, or bring the gateway up")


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


CHECKS: dict[End, tuple[Callable[[System, Answer], Cause | None], ...]] = {
    "no-next-hop": (misrouted_server, _dead_next_hop),
    "no-reply": (_hairpin, misrouted_server, _foreign_source, _silent_target, _other_way_out),
    "refused-beyond": (_refusing_target,),
    "vanished": (_reply_route, _dead_reply_gateway),
    "reply-vanished": (_reply_route, _dead_reply_gateway),
    "reply-astray": (
        _hairpin,
        _reply_route,
    ),
    "data-vanished": (_later_packet,),
    "stalled": (_later_packet,),
    "no-answer": (_later_packet,),
}
"""For each end, the checks in order of how much they explain."""
