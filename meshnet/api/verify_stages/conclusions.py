"""Weigh the stages' findings against each other, and give each failure a way forward."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from dataclasses import replace

from meshnet.api.verify_stages.target import Target
from meshnet.core.kernel import links
from meshnet.core.model.cidr import format_address
from meshnet.core.model.errors import MeshnetError
from meshnet.core.model.hostname import join_host_port
from meshnet.probe.outcome_kind import OutcomeKind
from meshnet.probe.results import Verification
from meshnet.probe.stage_results import Cause, ConnectionResult, Path, ReachResult, Status, Step

WATCH_SECONDS = 10
IPV6_ON_LOOPBACK = "net.ipv6.conf.lo.disable_ipv6"


def overrule_deductions(result: Verification) -> Verification:
    """Drop the faults that were deduced from a proxy's configuration or ids, if real connections disprove them."""
    relayed = [attempt for attempt in result.attempts if attempt.kind is not OutcomeKind.DIRECT]
    working = {attempt.path for attempt in relayed if attempt.status is Status.PASSED}
    if any((entry.step, entry.status) == (Step.PROXY, Status.PASSED) for entry in result.destinations):
        working.add(Path.OUTBOUND)
    if any((entry.step, entry.status) == (Step.PROXY, Status.FAILED) for entry in result.destinations):
        working.discard(Path.OUTBOUND)
    working -= {attempt.path for attempt in result.attempts if attempt.status is Status.FAILED}
    disproved = [fault for fault in result.program_faults if fault.path in working]
    if not disproved:
        return result
    faults = tuple(fault for fault in result.program_faults if fault not in disproved)
    notices = [f"real connections work, although it seemed that {fault.summary}" for fault in disproved]
    status = Status.FAILED if faults else Status.PASSED
    stages = tuple(replace(stage, status=status) if stage.name == "programs" else stage for stage in result.stages)
    return replace(result, program_faults=faults, stages=stages, notices=(*result.notices, *notices))


def add_advice(target: Target, result: Verification) -> Verification:
    """Name the settings that explain a failure. If nothing does, add the doctor command that looks for the cause."""
    if not result.has_failures():
        return result
    result = replace(result, causes=tuple(_find_causes(target, result)))
    has_fix = result.causes or result.program_faults or result.rules_missing or result.routes_missing
    if has_fix or result.mismatch:
        result = replace(result, probes=tuple(replace(probe, guess="") for probe in result.probes))
    connections: list[ConnectionResult | ReachResult] = [*result.attempts, *result.destinations]
    failures = [connection for connection in connections if connection.status is Status.FAILED]
    if has_fix or any(failure.fix for failure in failures):
        return result
    if all(probe.ok for probe in result.probes) and not failures:  # a mismatch names its packet
        return result
    return replace(result, doctor_command=_doctor_command(target, result))


def _find_causes(target: Target, result: Verification) -> Iterator[Cause]:
    failed_families = {probe.family for probe in result.probes if not probe.ok}
    if failed_families and target.scene.is_loopback_down:
        yield Cause("lo is down, so no local connection works", "run `ip link set lo up` in the namespace")
    if 6 in failed_families and _is_ipv6_off_on_loopback(target):
        summary = f"IPv6 traffic cannot reach the proxy, because {IPV6_ON_LOOPBACK} is 1"
        yield Cause(summary, f"run `sysctl -w {IPV6_ON_LOOPBACK}=0` in the namespace, and then apply the spec again")


def _is_ipv6_off_on_loopback(target: Target) -> bool:
    try:
        return links.read_sysctl(target.namespace, IPV6_ON_LOOPBACK) == "1"
    except MeshnetError:
        return False


def _doctor_command(target: Target, result: Verification) -> str:
    ref = target.namespace.ref
    words = ["meshnet", "doctor"]
    if ref.kind != "current":
        words += ["--pid" if ref.kind == "pid" else "--netns", ref.text]
    if all(probe.ok for probe in result.probes):  # the rules are right, so only real traffic can show the cause
        return shlex.join([*words, "--watch", str(WATCH_SECONDS)])
    if ends := _failed_request(result):
        words += ["--from", ends[0], "--to", ends[1]]
    return shlex.join(words)


def _failed_request(result: Verification) -> tuple[str, str] | None:
    """Return the client and the server of an inbound TCP connection that has failed."""
    for probe in result.probes:
        flow = probe.flow
        if probe.leg and not probe.ok and (flow.direction, flow.transport) == ("in", "tcp"):
            server = join_host_port(format_address(flow.family, flow.destination), flow.port)
            return format_address(flow.family, flow.source), server
    return None
