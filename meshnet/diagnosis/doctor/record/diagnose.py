"""Diagnose a recorded attempt: the recording says where it failed, and the model explains that packet."""

from __future__ import annotations

from dataclasses import replace

from meshnet.core.model import value
from meshnet.core.model.observed.recording import Recording
from meshnet.core.model.observed.symptom import Symptom
from meshnet.core.rules.packet import UDP, Packet
from meshnet.core.rules.stops import Stop
from meshnet.diagnosis.conversations.answers import answer
from meshnet.diagnosis.conversations.peers import is_private
from meshnet.diagnosis.conversations.symptoms import has_nat_range, symptom_question
from meshnet.diagnosis.conversations.system import System, live_system
from meshnet.diagnosis.doctor.checks.health import without_server_view
from meshnet.diagnosis.doctor.examine import diagnose_snapshot
from meshnet.diagnosis.doctor.record.follow import Followed, follow_attempt
from meshnet.diagnosis.doctor.record.lone_reply import NO_REQUEST
from meshnet.diagnosis.doctor.record.overrule import overrule
from meshnet.diagnosis.doctor.record.suspects import bypassed_proxy, find_suspect
from meshnet.diagnosis.doctor.record.timeline import End
from meshnet.diagnosis.doctor.record.tunnel import blocked_tunnel
from meshnet.diagnosis.doctor.report import Diagnosis, Finding
from meshnet.diagnosis.pod import PodSettings
from meshnet.diagnosis.snapshot import Snapshot

ONWARD_CAUSES: dict[End, tuple[str, ...]] = {
    "dropped": ("dropped",),
    "vanished": ("dropped",),
    "reply-dropped": ("lost-reply",),
    "refused-here": ("no-listener", "application-address", "listener-family"),
}
"""The kinds of findings that explain each end of a proxy's own connection."""


def diagnose_attempt(
    snapshot: Snapshot, recording: Recording, symptom: Symptom, settings: PodSettings, *, thorough: bool = False
) -> Diagnosis:
    followed = _with_rest_of_path(_system(snapshot, settings, symptom), follow_attempt(recording, snapshot))
    symptom = replace(symptom, interface=followed.timeline.interface, source_port=followed.client_port)
    symptom = _as_sent(symptom, recording, followed)
    # The client's own socket says nothing about a proxy, even if the two programs have the same name.
    recorded = dict.fromkeys((*snapshot.connections, *recording.places[0].connections))
    client = (followed.client_port, symptom.destination, symptom.port) if not symptom.interface else None
    connections = tuple(socket for socket in recorded if (socket.port, socket.peer_address, socket.peer_port) != client)
    snapshot = replace(snapshot, symptom=symptom, connections=connections)
    diagnosis = without_server_view(diagnose_snapshot(snapshot, settings, thorough=thorough), snapshot)
    system = _system(snapshot, settings, symptom)
    difference = _difference(system, symptom, followed)
    is_unconfirmed = symptom.transport == "udp" and followed.is_answered
    if is_unconfirmed and (
        _is_lost_in_client(diagnosis, snapshot, symptom) or _is_lost_here(system, symptom, followed)
    ):
        followed = _without_delivery(followed)

    def explain() -> Finding | None:
        if any(gap.kind in ("rules", "sockets") for gap in diagnosis.unseen):
            return None
        if followed.failed_onward and (finding := _explain_onward(snapshot, settings, followed)):
            return finding
        silent_link = followed.departure.link if followed.departure and followed.timeline.end == "no-reply" else ""
        if silent_link and (finding := blocked_tunnel(snapshot, settings, silent_link)):
            return finding
        return _suspect(
            snapshot,
            settings,
            symptom,
            followed.timeline.end,
            followed.spares_small_packets and not followed.failed_onward,
        )

    return overrule(diagnosis, recording, followed, explain, difference)


def _as_sent(symptom: Symptom, recording: Recording, followed: Followed) -> Symptom:
    """Give a local client the address and the mark that its socket really had."""
    request = followed.request
    if request is None or symptom.interface:
        return symptom
    for socket in recording.places[0].connections:
        if (socket.port, socket.peer_address, socket.peer_port) == (request.source_port, *request.receiver):
            return replace(symptom, source=socket.address, mark=socket.mark)
    return symptom if request.is_on_wire else replace(symptom, source=request.source)


def _difference(system: System, symptom: Symptom, followed: Followed) -> str:
    """Say how the request left, if the simulator gives it another interface or translation, or return ""."""
    if followed.request is None:
        return NO_REQUEST
    seen = followed.departure
    if seen is None:
        return ""
    trace = system.pod.walk(symptom_question(system, symptom).flow)
    if trace.stop or has_nat_range(trace):
        return ""
    real = f"by {seen.link} as {system.format(seen.source)} > {system.endpoint(*seen.receiver)}"
    if not trace.link:
        return f"the request left {real}, but in the simulator it {trace.reason}"
    if (trace.link, trace.source, trace.destination, trace.port) == (seen.link, seen.source, *seen.receiver):
        return ""
    simulated = f"by {trace.link} as {system.format(trace.source)} > {system.endpoint(trace.destination, trace.port)}"
    return f"the request left {real}, but the simulator sends it {simulated}"


def _with_rest_of_path(system: System, followed: Followed) -> Followed:
    """Correct the address at the server. The recording shows only the one with which the request left."""
    packet, path = followed.exit_packet, followed.path
    if packet is None or path is None or path.server_sees is None:
        return followed
    if system.is_on_link(packet.destination, packet.link):
        return followed
    if not is_private(system, packet.source) or is_private(system, packet.destination):
        return replace(followed, path=replace(path, assumed=True))
    note = f"the address at the far end is unknown: it left from the private address {path.server_sees}"
    timeline = replace(followed.timeline, server_sees=None, address_note=note)
    return replace(followed, path=replace(path, server_sees=None, assumed=True), timeline=timeline)


def _is_lost_in_client(diagnosis: Diagnosis, snapshot: Snapshot, symptom: Symptom) -> bool:
    """Return whether the rules of an attached client's own namespace stop the reply."""
    if symptom.source is None:
        return False
    homes = {attached.name for attached in snapshot.attached if attached.link_with(symptom.family, symptom.source)}
    return any(error.kind == "lost-reply" and error.namespace in homes for error in diagnosis.with_severity("error"))


def _is_lost_here(system: System, symptom: Symptom, followed: Followed) -> bool:
    """Return whether this host discards a local client's reply, given the interface on which it really came in."""
    seen, reply = followed.departure, followed.reply
    if symptom.interface:
        return False
    question = symptom_question(system, symptom)
    if seen is None or reply is None:
        entry = answer(system, question)
        return entry.is_reply_lost and not entry.onward and entry.blocker is not None
    # The socket may have closed before its mark was read, so try the marks that choose a route.
    marks = (symptom.mark, *(rule.mark.number for rule in system.policy_rules if rule.mark))
    for mark in dict.fromkeys(marks):
        request = system.pod.walk(value.replace(question.flow, mark=mark))
        if (request.link, request.source) == (seen.link, seen.source):
            packet = Packet(reply.family, UDP, *reply.sender, request.source, request.source_port, 0)
            stop = system.pod.trace(system.pod.receive(packet, reply.link)).stop
            return stop in (Stop.RULE, Stop.SOURCE_CHECK, Stop.LOCALNET)
    return False


def _without_delivery(followed: Followed) -> Followed:
    """Withdraw a datagram's success. No packet confirms that its reply reached a socket."""
    assert followed.path is not None
    summary = "the reply was sent to the client, but nothing shows that its program got it"
    timeline = replace(followed.timeline, end="unclear", result="unknown", summary=summary)
    return replace(followed, timeline=timeline, path=replace(followed.path, result="unknown"), is_answered=False)


def _system(snapshot: Snapshot, settings: PodSettings, symptom: Symptom) -> System:
    return live_system(snapshot, settings, symptom.family)


def _suspect(snapshot: Snapshot, settings: PodSettings, symptom: Symptom, end: End, is_by_size: bool) -> Finding | None:
    system = _system(snapshot, settings, symptom)
    return find_suspect(system, answer(system, symptom_question(system, symptom)), end, spares_small_packets=is_by_size)


def _explain_onward(snapshot: Snapshot, settings: PodSettings, followed: Followed) -> Finding | None:
    """Ask the model about the connection that a proxy really made, which no rule or configuration may show."""
    leg = followed.failed_onward
    assert leg is not None
    system = _system(snapshot, settings, leg.symptom)
    source = leg.symptom.source
    if source is not None and not system.routing.is_local(source):
        if leg.ending.end != "no-reply" or followed.exit_packet is None:
            return None
        return bypassed_proxy(system, source, leg.symptom, followed.exit_packet.link)
    if kinds := ONWARD_CAUSES.get(leg.ending.end):
        errors = diagnose_snapshot(replace(snapshot, symptom=leg.symptom), settings, with_map=False)
        agreeing = (error for error in errors.with_severity("error") if leg.ending.culprit in (None, error.culprit))
        return next((error for error in agreeing if error.kind in kinds), None)
    return _suspect(snapshot, settings, leg.symptom, leg.ending.end, leg.ending.spares_small_packets)
