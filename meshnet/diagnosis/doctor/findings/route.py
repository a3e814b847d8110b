"""Explain how the connection in question is routed and translated, where the verdict alone doesn't show it."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from meshnet.core.rules.extensions.addresses import Address
from meshnet.core.rules.extensions.ipset import InSet
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.stops import Stop
from meshnet.core.rules.trace import Hop
from meshnet.diagnosis.conversations.answers import Answer
from meshnet.diagnosis.conversations.capture_rules import (
    describe_hop,
    destination_nat,
    of_kind,
    position,
    source_nat,
    targets,
)
from meshnet.diagnosis.conversations.roles import is_known_proxy, is_only_redirected
from meshnet.diagnosis.conversations.system import System
from meshnet.diagnosis.doctor.findings import near_miss
from meshnet.diagnosis.doctor.findings.causes import as_finding
from meshnet.diagnosis.doctor.findings.near_miss import NearMiss
from meshnet.diagnosis.doctor.findings.prerequisites import find_bottleneck
from meshnet.diagnosis.doctor.findings.route_choice import reply_choice, request_choice
from meshnet.diagnosis.doctor.findings.way_back import assumption, missing_source_nat, needs_source_nat
from meshnet.diagnosis.doctor.fixes.owners import ChainOwner, chain_owner
from meshnet.diagnosis.doctor.report import Finding


def describe_route(system: System, entry: Answer) -> Iterator[str]:
    """Yield a line for each decision: DNAT, the mark, the policy route, source NAT, and a rule that just misses."""
    trace, flow = entry.first, entry.flow
    if trace.link:
        yield from _way_out(system, entry)
    reply = reply_choice(system, entry)
    if reply and reply.result and (reply.is_by_policy or reply.result.link != flow.interface):
        yield from reply.decision()
    if entry.onward and not is_only_redirected(system, entry) and (hop := source_nat(entry.last_request)):
        yield f"the proxy's source becomes {system.format(entry.last_request.source)} in {describe_hop(hop)}"
    if not (trace.redirected or entry.is_intercepted or trace.link in system.tun_proxies):
        yield from _near_misses(system, entry)
    if not system.snapshot.recording:
        yield from _taken_for_granted(system, entry)


def _near_misses(system: System, entry: Answer) -> Iterator[str]:
    trace, flow = entry.first, entry.flow
    if entry.question.listener and (miss := near_miss.missed_forward(system, flow, trace)):
        yield f"it isn't forwarded, because {miss}"
    if not (entry.question.is_for_host or system.mesh) and (miss := near_miss.missed_capture(system, flow, trace)):
        yield f"it isn't intercepted, because {miss}"


def _taken_for_granted(system: System, entry: Answer) -> Iterator[str]:
    if entry.result == "works" and entry.question.hop and is_only_redirected(system, entry):
        yield f"it is redirected in {describe_hop(entry.question.hop)}"
        yield "nothing shows that this program is a proxy; if it isn't, limit the rule to this host's own addresses"
    elif entry.proxy and entry.rests_on_guess and not is_known_proxy(system, entry.proxy):
        yield f"assumed: {entry.owner or 'the listener'} is a proxy, only because a rule sends it this connection"
    if not entry.proxy or entry.question.upstream:
        yield from assumption(system, entry)
    if bottleneck := find_bottleneck(system, entry):
        yield f'{bottleneck}, so large packets depend on ICMP "packet too big"'


def _way_out(system: System, entry: Answer) -> Iterator[str]:
    trace = entry.first
    flow = entry.flow
    choice = request_choice(system, entry)
    if (hop := destination_nat(trace)) and not _is_in_timeline(system, hop):
        yield f"its destination becomes {system.endpoint(trace.destination, trace.port)} in {describe_hop(hop)}"
    yield from choice.unusual_decision()
    yield from choice.empty_tables() if trace.redirected or choice.is_by_policy else choice.alternatives()
    if hop := source_nat(trace):
        if not _is_in_timeline(system, hop):
            yield f"its source becomes {system.format(trace.source)} in {describe_hop(hop)}"
        if trace.redirected and flow.direction == "in" and trace.link not in (flow.interface, system.uplink):
            change = "exempt it from source NAT"
            if chain_owner(hop.table, hop.chain) is ChainOwner.TAILSCALE:
                change = "run `tailscale set --snat-subnet-routes=false`"
            yield f"to keep the client's address, {change}; the server must reply through this host"
    elif system.is_answered_directly(flow, trace):
        yield "the server is the client's neighbour, so without hairpin NAT its reply has the wrong source address"


def _is_in_timeline(system: System, hop: Hop) -> bool:
    recording = system.snapshot.recording
    if not recording:
        return False
    hits = (hit for packet in recording.sightings for hit in packet.rules)
    return position(hop) in ((hit.table, hit.chain, hit.number) for hit in hits)


def routing_evidence(system: System, failure: Answer) -> tuple[str, ...]:
    """Return the decisions that led a request or its reply to the place where it is lost."""
    last, blocker = failure.last, failure.blocker
    is_after_routing = blocker is not None and blocker.hook in ("FORWARD", "POSTROUTING")
    if failure.onward or not (is_after_routing or last.stop in (Stop.NO_ROUTE, Stop.KERNEL, Stop.SOURCE_CHECK)):
        return ()
    choice = request_choice(system, failure)
    lines = list(choice.unusual_decision())
    if (hop := destination_nat(failure.first)) and last is failure.first:
        server = system.endpoint(failure.first.destination, failure.first.port)
        lines.insert(0, f"its destination becomes {server} in {describe_hop(hop)}")
    if last is failure.first:
        lines += choice.empty_tables()
    elif reply := reply_choice(system, failure):
        lines += (*reply.unusual_decision(), *reply.empty_tables())
    return tuple(lines)


def check_source_nat(system: System, entry: Answer) -> Iterator[Finding]:
    """Note a private address that leaves for a public one. A recording shows whether replies come back anyway."""
    if needs_source_nat(system, entry) and (cause := missing_source_nat(system, entry)):
        yield as_finding(system, replace(cause, severity="note", candidates=()))


def forward_advice(system: System, entry: Answer, miss: NearMiss) -> str:
    """Say how a forwarded port can serve a client that its rule misses."""
    flow = entry.flow
    target = of_kind(targets(miss.capture.last.rule), Translate)[0]
    if miss.condition is None and flow.direction == "in":
        return "exempt this connection from the earlier rule"
    # A copy for the whole interface would drop the rule's limit on clients.
    is_limited = any(isinstance(match, InSet) for match in miss.capture.matches)
    is_limited |= any(match.side == "source" for match in of_kind(miss.capture.matches, Address))
    origin = system.format(flow.source) if is_limited else flow.interface
    clients = f"from {origin}" if flow.direction == "in" else "in OUTPUT"
    advice = f"add the same DNAT for {flow.transport} {clients} to {system.endpoint(flow.destination, flow.port)}"
    if target.addresses and flow.direction == "in" and system.egress(target.addresses[0]) == flow.interface:
        server = system.format(target.addresses[0])
        advice += f", and masquerade those connections (hairpin NAT), because {server} would answer the client directly"
    if flow.direction == "in" and not is_limited:
        advice += f"; that opens the port to every client on {origin}"
    return advice
