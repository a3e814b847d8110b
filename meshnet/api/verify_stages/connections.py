"""The stage "connect": real connections get through the running programs, inbound and outbound."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial

from meshnet.api.verify_stages.proxy_facts import inbound_facts, outbound_facts
from meshnet.api.verify_stages.target import CannotRun, Target
from meshnet.core.kernel.netlink.sockets import processes_in
from meshnet.core.model.errors import MeshnetError, describe_error
from meshnet.core.model.flow import Flow
from meshnet.core.model.spec import Spec
from meshnet.probe.connect.names import read_host_files
from meshnet.probe.connect.run import Connector
from meshnet.probe.legs.admitted import named_ranges
from meshnet.probe.legs.leg import Leg
from meshnet.probe.legs.run import play_legs
from meshnet.probe.legs.scene import owner_of
from meshnet.probe.results import Verification
from meshnet.probe.stage_results import ConnectionResult, ReachResult, Status, Step, untested_destinations

DECIDES_FIRST = (Status.FAILED, Status.PASSED, Status.SKIPPED)


def make_connections(target: Target, spec: Spec) -> Verification:
    """Connect to each port, send an outbound connection and a DNS query, and then reach each destination."""
    rehearse = partial(_rehearse, target)
    connector = Connector(
        target.namespace, spec, target.subject.families, target.scene, rehearse, _names_addresses(target)
    )
    attempts: list[ConnectionResult] = []
    connections = []
    for port in target.ports:
        results = connector.connect_to_port(port, inbound_facts(target, spec, port.number))
        connections.append(min(results, key=lambda result: DECIDES_FIRST.index(result.status)))
        attempts += results
    if target.ports and spec.outbound.active:
        attempts += connector.call_out(outbound_facts(target, spec))
    if target.ports and spec.dns.capture != "off":
        attempts += connector.look_up()
    destinations = tuple(_reach(target, spec, connector)) if target.destinations else ()
    result = Verification(connections=tuple(connections), attempts=tuple(attempts), destinations=destinations)
    decisive: list[ConnectionResult | ReachResult] = [*connections, *untested_destinations(destinations)]
    untested = [entry.problem for entry in decisive if entry.status is Status.SKIPPED]
    if untested and not result.has_failures():
        raise CannotRun(untested[0], result)
    return result


def _reach(target: Target, spec: Spec, connector: Connector) -> Iterator[ReachResult]:
    named = {port.number for port in target.ports}
    listeners = sorted(target.programs.applications, key=lambda sock: sock.port not in named)
    applications = [owner_of(sock)._replace(mark=0) for sock in listeners]
    reacher = connector.reacher(applications, outbound_facts(target, spec))
    listening = {sock.process.pid for sock in listeners if sock.process}
    members = (process.pid for process in processes_in(os.fstat(target.namespace.fd)))
    pids = sorted(members, key=lambda pid: pid not in listening)
    for destination in target.destinations:
        try:
            files = read_host_files(target.namespace.ref, pids, destination.name) if destination.name else None
        except OSError as error:
            problem = f"the pod's resolv.conf, nsswitch.conf or hosts file can't be read ({describe_error(error)})"
            yield ReachResult(str(destination), Status.SKIPPED, Step.LOOKUP, problem=problem)
            continue
        with target.namespace.entered():
            results = reacher.reach(destination, files)
        yield from results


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
