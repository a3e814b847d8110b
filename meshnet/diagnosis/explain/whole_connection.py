"""Explain a whole connection, with the models and the simulator that doctor uses."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace

from meshnet.core.model import value
from meshnet.core.model.cidr import format_address
from meshnet.core.model.errors import UsageError
from meshnet.core.model.routing import MAIN_TABLE
from meshnet.diagnosis.conversations.answers import Answer, answer, expected_tls
from meshnet.diagnosis.conversations.assumed_network import assume_systems, localnet_values
from meshnet.diagnosis.conversations.proxy_model import describe_proxy
from meshnet.diagnosis.conversations.questions import ask_about
from meshnet.diagnosis.conversations.system import System
from meshnet.diagnosis.explain.explanation import Explanation, explain
from meshnet.diagnosis.mesh import detect_mesh
from meshnet.diagnosis.packet import Packet
from meshnet.diagnosis.packet_path import describe_trace
from meshnet.diagnosis.pod import PodSettings
from meshnet.diagnosis.snapshot import Snapshot
from meshnet.diagnosis.source_address import FAILURES, SourceChange, find_connection_change, find_source_change
from meshnet.diagnosis.subject import LoadedRules

LACKS_CAPABILITY = "the proxy lacks CAP_NET_ADMIN, which it needs to connect from the client's address"


def explain_conversation(source: LoadedRules | Snapshot, packet: Packet, settings: PodSettings) -> Explanation:
    """Follow a connection until the reply reaches the client or a step fails.

    If the proxy's identity or route_localnet is unknown, the worst result is returned, which is what doctor reports.
    """
    if packet.proto == "icmp":
        hint = "remove --conversation to explain an ICMP packet"
        raise UsageError("--conversation supports only TCP and UDP", hint=hint)
    rules, sockets = (source.loaded_rules, source.known_sockets) if isinstance(source, Snapshot) else (source, None)
    if sockets == ():  # rules are loaded before the proxy starts
        note = "nothing listens in this namespace yet, so this assumes the proxy and the application"
        rules = value.replace(rules, notes=(*rules.notes, note))
        sockets = None
    first = explain(rules, packet, settings, sockets)
    if len(first.steps) > 1 or (first.result == "undecided" and packet.direction == "in" and not packet.source_mac):
        return first
    settings = _with_proxy_identity(settings, packet)
    if sockets and isinstance(source, Snapshot):
        mesh = detect_mesh(rules, source.processes)
        live = System(source, rules.ruleset(packet.family), source.network, settings, mesh)
        return _worst([live], first)
    worst = {
        localnet: _worst(assume_systems(rules, settings, packet.family, localnet, packet), first)
        for localnet in localnet_values(rules, settings, packet.family)
    }
    shown, *others = sorted(worst, key=lambda localnet: _rank(worst[localnet]))
    notes = tuple(
        f"with route_localnet={int(other)}, {worst[other].summary} (the result is {worst[other].result})"
        for other in others
        if (worst[other].result, worst[other].app_sees) != (worst[shown].result, worst[shown].app_sees)
    )
    return replace(worst[shown], notes=worst[shown].notes + notes)


def _rank(explanation: Explanation) -> int:
    return FAILURES.index(explanation.result) if explanation.result in FAILURES else len(FAILURES)


def _with_proxy_identity(settings: PodSettings, packet: Packet) -> PodSettings:
    """An inbound packet has no owner, so its uid and gid describe the proxy."""
    if packet.direction == "out":
        return settings
    uid = packet.uid if settings.sidecar_uid is None else settings.sidecar_uid
    gid = packet.gid if settings.sidecar_gid is None else settings.sidecar_gid
    return value.replace(settings, sidecar_uid=uid, sidecar_gid=gid)


def _worst(systems: Iterable[System], first: Explanation) -> Explanation:
    return min((_follow(system, first) for system in systems if system.addresses), key=_rank, default=first)


def _follow(system: System, first: Explanation) -> Explanation:
    outcome = answer(system, ask_about(system, first.flow))
    rules = system.snapshot.loaded_rules
    conversation = outcome.conversation
    flow = first.flow
    steps = tuple(describe_trace(step.trace, rules, step.title) for step in conversation.steps)
    result, summary = conversation.disposition, conversation.summary
    if outcome.result == "unknown" and conversation.disposition != "undecided":
        result = "undecided"
        summary = f"it depends on {outcome.doubt}"
    elif outcome.lacks_capability:
        result = "dropped"
        summary = LACKS_CAPABILITY
    elif outcome.needs_loopback:
        result = "dropped"
        summary = "the interface lo is down"
    app_sees = server_sees = change = None
    if outcome.result == "works":
        result = first.result
        change = _source_change(system, outcome, first)
        if conversation.app_sees is not None:
            app_sees = format_address(flow.family, conversation.app_sees)
    if outcome.server_sees is not None:
        server_sees = format_address(flow.family, outcome.server_sees)
        summary += f", which sees client address {server_sees}"
    notes = tuple(dict.fromkeys((*first.notes, *_notes(system, outcome))))
    seen = server_sees or app_sees
    return Explanation(flow, rules.name, result, conversation.port, app_sees, summary, steps, notes, seen, change)


def _source_change(system: System, outcome: Answer, first: Explanation) -> SourceChange | None:
    flow = outcome.question.flow
    rules = system.snapshot.loaded_rules
    way = outcome.way
    if way is None:
        return first.source_change
    if outcome.server_sees is None:
        return find_connection_change(flow, outcome.conversation, rules, system.mesh)
    if outcome.server_sees == flow.source:
        return None
    if way.uses_client_address:
        return find_source_change(flow, outcome.last_request, rules)
    is_own = system.mesh is not None and system.mesh.name == "meshnet"
    section = "proxy" if system.host_rules else "outbound"
    return SourceChange(
        format_address(flow.family, flow.source),
        format_address(flow.family, outcome.server_sees),
        "server",
        "the proxy opens a new connection",
        f"set {section}.originalSource: true" if is_own else "let the proxy bind the client's address",
    )


def _notes(system: System, outcome: Answer) -> Iterator[str]:
    if outcome.way:
        yield describe_proxy(system, outcome.way)
    if condition := expected_tls(system, outcome).condition:
        yield condition
    yield from (assumption for step in outcome.conversation.steps for assumption in step.trace.assumptions)
    question = outcome.question
    if system.is_live and outcome.way and question.is_for_host and not question.listener:
        yield f"this assumes an application on port {question.flow.port}, where nothing listens now"
    is_plain_server = question.direction == "inbound" and question.listener and not outcome.proxy
    if is_plain_server and system.restored_marks and not system.captures:
        yield "if this listener is a front proxy, name its backend server with --upstream"
    if question.upstream and not system.is_live and not system.settings.upstream:
        yield "the backend server's address is assumed; name it with --upstream"
    last = outcome.last
    if outcome.question.direction == "inbound" and last.gateway is not None and last.route_table != MAIN_TABLE:
        yield f"replies go through {format_address(last.family, last.gateway)} (routing table {last.route_table})"
