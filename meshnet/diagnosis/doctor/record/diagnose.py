"""Diagnose a recorded attempt: the recording says where it failed, and the model explains that packet."""

from __future__ import annotations

from dataclasses import replace

from meshnet.core.model.observed.recording import Recording
from meshnet.core.model.observed.symptom import Symptom
from meshnet.diagnosis.conversations.answers import answer
from meshnet.diagnosis.conversations.symptoms import symptom_question
from meshnet.diagnosis.conversations.system import System, live_systems
from meshnet.diagnosis.doctor.checks.health import without_server_view
from meshnet.diagnosis.doctor.examine import diagnose_snapshot
from meshnet.diagnosis.doctor.record.follow import FailedLeg, follow_attempt
from meshnet.diagnosis.doctor.record.overrule import overrule
from meshnet.diagnosis.doctor.record.suspects import bypassed_proxy, find_suspect
from meshnet.diagnosis.doctor.record.timeline import End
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
    followed = follow_attempt(recording, snapshot)
    symptom = replace(symptom, interface=followed.timeline.interface, source_port=followed.client_port)
    # The client's own socket says nothing about a proxy, even if the two programs have the same name.
    recorded = dict.fromkeys((*snapshot.connections, *recording.places[0].connections))
    client = (followed.client_port, symptom.destination, symptom.port) if not symptom.interface else None
    connections = tuple(socket for socket in recorded if (socket.port, socket.peer_address, socket.peer_port) != client)
    snapshot = replace(snapshot, symptom=symptom, connections=connections)
    diagnosis = without_server_view(diagnose_snapshot(snapshot, settings, thorough=thorough), snapshot)

    def explain() -> Finding | None:
        if any(gap.kind in ("rules", "sockets") for gap in diagnosis.unseen):
            return None
        if followed.failed_onward:
            return _explain_onward(snapshot, settings, followed.failed_onward)
        return _suspect(snapshot, settings, symptom, followed.timeline.end)

    return overrule(diagnosis, recording, followed, explain)


def _system(snapshot: Snapshot, settings: PodSettings, symptom: Symptom) -> System:
    return next(system for system in live_systems(snapshot, settings) if system.family == symptom.family)


def _suspect(snapshot: Snapshot, settings: PodSettings, symptom: Symptom, end: End) -> Finding | None:
    system = _system(snapshot, settings, symptom)
    return find_suspect(system, answer(system, symptom_question(system, symptom)), end)


def _explain_onward(snapshot: Snapshot, settings: PodSettings, leg: FailedLeg) -> Finding | None:
    """Ask the model about the connection that a proxy really made, which no rule or configuration may show."""
    system = _system(snapshot, settings, leg.symptom)
    source = leg.symptom.source
    if source is not None and not system.routing.is_local(source):
        return bypassed_proxy(system, source, leg.symptom) if leg.ending.end == "no-reply" else None
    if kinds := ONWARD_CAUSES.get(leg.ending.end):
        errors = diagnose_snapshot(replace(snapshot, symptom=leg.symptom), settings, with_map=False)
        agreeing = (error for error in errors.with_severity("error") if leg.ending.culprit in (None, error.culprit))
        return next((error for error in agreeing if error.kind in kinds), None)
    return _suspect(snapshot, settings, leg.symptom, leg.ending.end)
