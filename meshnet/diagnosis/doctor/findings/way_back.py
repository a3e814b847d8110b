"""Explain a missing reply by the way in which the next hop is assumed to answer."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from meshnet.core.model.observed.network import is_tailscale
from meshnet.diagnosis.conversations.answers import Answer, answer
from meshnet.diagnosis.conversations.capture_rules import destination_nat, source_nat
from meshnet.diagnosis.conversations.peers import WayBack, departure, is_private, next_hop, server_side, way_back
from meshnet.diagnosis.conversations.system import System
from meshnet.diagnosis.doctor.findings import near_miss
from meshnet.diagnosis.doctor.findings.causes import Cause
from meshnet.diagnosis.doctor.findings.route_choice import request_choice
from meshnet.diagnosis.doctor.fixes import commands
from meshnet.diagnosis.doctor.fixes.commands import Clause, Edit
from meshnet.diagnosis.doctor.fixes.scope import singles_out
from meshnet.diagnosis.doctor.report import NO_SOURCE_NAT

MASQUERADE = Clause("-j MASQUERADE", "masquerade")


def assumption(system: System, entry: Answer) -> Iterator[str]:
    """Yield what a working conversation takes for granted about its next hop, or that it was followed there."""
    request = entry.last_request
    if entry.result != "works" or not request.link or request.link in system.tun_owners:
        return
    peer = server_side(system, departure(entry))
    if peer and peer.answer.result != "unknown":
        yield f"in {peer.name}, it {peer.answer.first.reason}"
    elif way_back(system, request) is WayBack.BY_DEFAULT_ROUTE:
        hop = system.format(next_hop(request))
        yield f"assumed: {hop} answers {system.format(request.source)} by its default route, and that leads here"


def lost_on_way_back(system: System, entry: Answer) -> Cause | None:
    """Return why the reply would miss this host, or None if it is addressed to this host."""
    request = entry.first
    way = way_back(system, request)
    if way is WayBack.TO_THIS_HOST:
        return None
    source = system.format(request.source)
    details = tuple(request_choice(system, entry).unusual_decision())
    if hop := source_nat(request):
        summary = f"source NAT gives the request {source}, which is no address of {request.link}"
        advice = f"unless the next router sends that address here, masquerade what leaves by {request.link} instead"
        return Cause("attempt-failed", summary, details, advice, hop)
    if way is WayBack.TO_NEIGHBOUR:
        return missing_hairpin(system, entry)
    if needs_source_nat(system, entry) and (cause := missing_source_nat(system, entry)):
        return cause
    peer = server_side(system, departure(entry))
    if peer and peer.answer.result == "works":
        return None  # its routes are known, and lead here
    cause = by_default_route(system, request.source, request.destination, request.port, request.link)
    if hop := destination_nat(request):
        cause = replace(cause, advice=f"{cause.advice}. Also check that this rule names the right server", hop=hop)
    elif miss := near_miss.missed_source_nat(system, entry.flow, request):
        details += (f"it isn't masqueraded, because {miss}",)
    return replace(cause, details=(*details, *cause.details))


def by_default_route(system: System, client: int, server: int, port: int, link: str, *, can_hide: bool = True) -> Cause:
    """Return the cause for an unanswered request that has its client's address. ``can_hide``: nothing needs that."""
    source = system.format(client)
    summary = f"the reply from {system.endpoint(server, port)} to {source} doesn't come back here"
    details = ("the server is assumed to answer by its default route, which may lead to another gateway",)
    advice = "let the server route its replies through this host, as with routing.replyVia, and check its firewall"
    if any(device.name == link for device in system.snapshot.wireguard):
        advice = f"on the server, add {source} to this peer's AllowedIPs, and route its replies through this host"
    elif can_hide and (network := system.network_of(client)):
        advice = f"on the server, route {network} via {system.format(system.own_address(link))}, and check its firewall"
        if is_tailscale(link):
            advice = f"add {network} to this host's --advertise-routes, approve it, and give the server --accept-routes"
        advice += f". Or masquerade what leaves by {link}, which hides the clients"
    return Cause("lost-reply", summary, details, advice)


def missing_hairpin(system: System, entry: Answer) -> Cause | None:
    """Find DNAT to the client's own neighbour, whose direct reply isn't translated back."""
    flow, first = entry.flow, entry.first
    if not system.is_answered_directly(flow, first):
        return None
    client = system.format(flow.source)
    server = system.endpoint(first.destination, first.port)
    summary = f"{server} answers {client} directly, because both are on {first.link} and there is no hairpin NAT"
    details = [f"without source NAT, the reply doesn't come from {system.endpoint(flow.destination, flow.port)}"]
    if miss := near_miss.missed_source_nat(system, flow, first):
        details.append(str(miss))
    advice = f"masquerade the connections from {system.network_of(flow.source) or client} that DNAT sends to {server}"
    service = [
        commands.address_clause(system, "d", first.destination),
        commands.port_clause(flow.transport, first.port),
    ]
    edits = _masquerading(system, entry, [*service, commands.REDIRECTED], advice)
    return Cause("lost-reply", summary, tuple(details), advice, destination_nat(first), edits)


def needs_source_nat(system: System, entry: Answer) -> bool:
    """Return whether a private address leaves for a distant public server, and no such server has answered it."""
    trace = entry.first
    client = entry.flow.source
    if not is_private(system, client) or is_private(system, trace.destination):
        return False
    if system.is_on_link(trace.destination, trace.link) and trace.link != system.uplink:
        return False
    answered = (
        attempt.destination
        for attempt in system.snapshot.traffic
        if (attempt.family, attempt.source, attempt.seen_as) == (system.family, client, client)
        if attempt.is_answered and not attempt.is_redirected
    )
    return not any(system.is_external(server) and not is_private(system, server) for server in answered)


def missing_source_nat(system: System, entry: Answer) -> Cause | None:
    """Return the cause for a private address that is routed to another network unchanged."""
    trace, flow = entry.first, entry.flow
    is_routed = trace.end == "forwarded" and trace.link != flow.interface and not trace.redirected
    is_routed &= trace.link not in system.tun_proxies
    if not is_routed or trace.source != flow.source or not is_private(system, flow.source):
        return None
    client = system.format(flow.source)
    summary = f"the private address {client} leaves by {trace.link} without source NAT"
    purpose = f"masquerade traffic from {system.network_of(flow.source) or client} that leaves by {trace.link}"
    details = tuple(request_choice(system, entry).unusual_decision())
    cause = Cause(NO_SOURCE_NAT, summary, details, f"{purpose}, or give the next router a route back to it")
    if miss := near_miss.missed_source_nat(system, flow, trace):
        cause = replace(cause, details=(f"this rule {miss.reason}", *details), hop=miss.hop)
    if not commands.PLAIN_NAME.fullmatch(trace.link) or (miss and _leaves_out_on_purpose(system, flow.source, miss)):
        return cause
    return replace(cause, candidates=_masquerading(system, entry, [commands.leaving_clause(trace.link)], purpose))


def _leaves_out_on_purpose(system: System, client: int, miss: near_miss.NearMiss) -> bool:
    """Return whether a rule for source NAT selects only some clients of the client's network."""
    network = system.network_of(client)
    return network is not None and any(singles_out(match, network) for match in miss.capture.matches)


def _masquerading(system: System, entry: Answer, selector: list[Clause], purpose: str) -> Iterator[Edit]:
    """Yield a rule that masquerades the client's whole network, if the reply then comes back."""
    if network := system.network_of(entry.flow.source):
        clauses = [commands.network_clause("s", network), *selector, MASQUERADE]
        edit = commands.add_at_hook(system, "nat", "POSTROUTING", clauses, purpose)
        after = answer(edit.system, entry.question)
        if after.result == "works" and way_back(system, after.first) is WayBack.TO_THIS_HOST:
            yield edit
