"""The stage "connect": real connections get through the running programs, inbound and outbound."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from meshnet.api.verify_stages.proxy_facts import inbound_facts, outbound_facts
from meshnet.api.verify_stages.target import CannotRun, Target
from meshnet.core.model.errors import MeshnetError
from meshnet.core.model.flow import Flow
from meshnet.core.model.spec import Spec
from meshnet.probe.connect.run import Connector
from meshnet.probe.legs.admitted import named_ranges
from meshnet.probe.legs.leg import Leg
from meshnet.probe.legs.run import play_legs
from meshnet.probe.results import Verification
from meshnet.probe.stage_results import ConnectionResult, Status

DECIDES_FIRST = (Status.FAILED, Status.PASSED, Status.SKIPPED)


def make_connections(target: Target, spec: Spec) -> Verification:
    """Connect to each port, and then send an outbound connection and a DNS query."""
    rehearse = partial(_rehearse, target)
    connector = Connector(
        target.namespace, spec, target.subject.families, target.scene, rehearse, _names_addresses(target)
    )
    attempts: list[ConnectionResult] = []
    connections = []
    for port in target.ports:
        results = connector.connect_to_port(port, inbound_facts(target, spec, port))
        connections.append(min(results, key=lambda result: DECIDES_FIRST.index(result.status)))
        attempts += results
    if spec.outbound.active:
        attempts += connector.call_out(outbound_facts(target, spec))
    if spec.dns.capture != "off":
        attempts += connector.look_up()
    result = Verification(connections=tuple(connections), attempts=tuple(attempts))
    untested = [connection for connection in connections if connection.status is Status.SKIPPED]
    if untested and not result.has_failures():
        raise CannotRun(untested[0].problem, result)
    return result


def _names_addresses(target: Target) -> bool:
    try:
        loaded, _ = target.observed
    except MeshnetError:
        return False
    return any(named_ranges(rules, target.network.sets) for rules in loaded.rules)


def _rehearse(target: Target, legs: Sequence[Leg]) -> list[Flow | None]:
    titled = [replace(leg, title=f"rehearsal {index}") for index, leg in enumerate(legs)]
    loaded, active = target.observed
    played = play_legs(
        target.namespace,
        target.subject,
        target.scene,
        lambda _: titled,
        loaded.rules,
        active.rule_numbers,
        target.network.sets,
    )
    flows = {probe.name: probe.flow for probe in played.probes if probe.ok}
    return [flows.get(leg.title) for leg in titled]
