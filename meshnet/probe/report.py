"""Write the report of ``verify``. Its first line claims only what the stages have tested."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from meshnet.core.model.layout import table
from meshnet.core.model.spec_origin import SpecOrigin
from meshnet.probe.findings import Findings, ProbeResult
from meshnet.probe.legs.leg import LegKind
from meshnet.probe.outcome_kind import OutcomeKind
from meshnet.probe.stage_results import (
    Cause,
    ConnectionResult,
    Path,
    ProgramFault,
    ReachResult,
    Status,
    untested_destinations,
)

SYMPTOMS = {
    OutcomeKind.DIRECT: "traffic bypasses the proxy",
    OutcomeKind.WRONG_SOURCE: "the application sees the wrong address",
}
ONWARD_LEGS = (LegKind.PROXY_TO_APPLICATION, LegKind.RETURN_PATH)
OUTGOING_PATHS = {Path.OUTBOUND: "outbound traffic", Path.DNS: "DNS"}
CONNECTION_LABELS = {Status.PASSED: "connected", Status.FAILED: "failed", Status.SKIPPED: "not tested"}


def first_line(result: Findings) -> str:
    """Return the most specific failure, or else the strongest claim that the evidence allows."""
    if not result.passes():
        return _describe_failure(result)
    if untested := _connections(result, Status.SKIPPED):
        return f"{_rules_claim(result)}, but port {untested[0].port} could not be tested: {untested[0].problem}"
    if servers := untested_destinations(result.destinations):
        return f"{_rules_claim(result)}, but {servers[0].destination} could not be tested: {servers[0].problem}"
    if result.connections:
        return "; ".join(_traffic_claims(result))
    if result.destinations:
        return f"{_rules_claim(result)}, and {_reach_claim(result)}"
    claim = _rules_claim(result)
    if result.has_untested_legs:
        return f"{claim}, but not all of their replies could be tested"
    if address := _address_allowed(result):
        claim += f", and let the application see {address}"
    if result.has_stand_ins:
        claim += "; no proxy is running"
    return claim


def format_report(result: Findings, *, verbose: bool) -> str:
    """Return the whole report. Only ``verbose`` lists the stages, the probes that passed, and unproven rules."""
    failures = _failed_probes(result)
    lines = [f"{'ok' if result.passes() else 'failed'}: {first_line(result)}"]
    explained: tuple[Cause | ProgramFault, ...] = (*result.causes, *result.program_faults)
    rule_faults = _rule_faults(result)
    is_one_fault = bool(failures and rule_faults) and not (explained or verbose)
    if is_one_fault:  # the probes only show its effects, so the table is enough for them
        lines += [f"        {fault}" for fault in rule_faults]
    for fault in explained:
        if fault is not explained[0]:  # which is the first line
            lines.append(f"failed: {fault.summary}")
        lines.append(f"        fix: {fault.fix}")
    lines += _connection_lines(result)
    listed = result.probes if verbose else [probe for probe in failures if is_one_fault or not probe.leg]
    if listed:
        lines += ["", table(("flow", "", "predicted", "observed", "ok"), list(map(_row, listed))), ""]
    if not is_one_fault:
        lines += [line for probe in failures for line in _failure_lines(probe)]
    lines += _firewall_lines(result)
    lines += [f"not probed: {skipped}" for skipped in result.not_probed]
    if verbose:
        lines += _verbose_lines(result)
    if result.probes:
        passed = len(result.probes) - len(failures)
        lines.append(f"{passed} of {len(result.probes)} probes behaved as the spec predicts")
    if not is_one_fault:
        lines += [f"failed: {fault}" for fault in rule_faults]
    if result.doctor_command:
        lines.append(f"to find the cause, run: {result.doctor_command}")
    return "\n".join(lines)


def _connection_lines(result: Findings) -> Iterator[str]:
    connections: list[ConnectionResult | ReachResult] = [*(result.attempts or result.connections), *result.destinations]
    for connection in connections:
        yield f"{CONNECTION_LABELS[connection.status]}: {connection}"
        if connection.fix:
            yield f"        fix: {connection.fix}"
    yield from (f"not tested: a remote client, because {reason}" for reason in _without_remote_client(result))


def _describe_failure(result: Findings) -> str:
    if result.causes:
        return result.causes[0].summary
    if result.program_faults:
        return result.program_faults[0].summary
    probes = _failed_probes(result)
    if probes and probes[0].leg:
        return f"{_symptom(probes[0].kind)}: from {probes[0].leg}, {_describe_loss(probes[0])}"
    for connection in (*result.connections, *result.attempts):
        if connection.status is Status.FAILED:
            return f"{_symptom(connection.kind)}: {_describe_place(connection)}, {connection.problem}"
    for destination in result.destinations:
        if destination.status is Status.FAILED:
            family = " over IPv6" if ":" in destination.address and destination.resolved_by else ""
            summary = f"the pod does not reach {destination.destination}{family}"
            return f"{summary}: in {destination.place}, {destination.problem}"
    if probes:
        return "some traffic does not go where the spec says"
    if result.mismatch and not (result.rules_missing or result.routes_missing):
        return result.mismatch
    if not (result.probes or result.has_failures()):
        return "nothing was tested, because no rule of the spec can be probed here"
    return next(_losses(result), "a rule or route is missing")


def _describe_loss(probe: ProbeResult) -> str:
    return f"{probe.problem}; perhaps {probe.guess}" if probe.guess else probe.problem


def _describe_place(connection: ConnectionResult) -> str:
    places = {Path.INBOUND: f"on port {connection.port}", Path.OUTBOUND: "outbound", Path.DNS: "for DNS"}
    family = " over IPv6" if ":" in connection.address else ""
    return places[connection.path] + family


def _symptom(kind: OutcomeKind) -> str:
    return SYMPTOMS.get(kind, "traffic does not get through")


def _rules_claim(result: Findings) -> str:
    return "first packets go where the spec says" if result.has_untested_legs else "the rules are right"


def _traffic_claims(result: Findings) -> Iterator[str]:
    yield _traffic_claim(result.connections)
    for reason in _without_remote_client(result)[:1]:
        yield f"no remote client could be tried, because {reason}"
    yield _reach_claim(result) if result.destinations else "nothing outside the pod was tested"
    if names := _untested_paths(result):
        yield f"{' and '.join(names)} could not be tested"


def _without_remote_client(result: Findings) -> list[str]:
    return list(dict.fromkeys(attempt.no_remote_client for attempt in result.attempts if attempt.no_remote_client))


def _reach_claim(result: Findings) -> str:
    partly = {entry.destination for entry in result.destinations if entry.status is Status.SKIPPED}
    servers = []
    for entry in result.destinations:
        if entry.status is Status.PASSED:
            family = "IPv6" if ":" in entry.address else "IPv4"
            servers.append(f"{entry.destination} over {family}" if entry.destination in partly else entry.destination)
    return f"the pod reaches {' and '.join(dict.fromkeys(servers))}"


def _traffic_claim(connections: Sequence[ConnectionResult]) -> str:
    ports = dict.fromkeys(map(_describe_port, connections))
    substitutes = [entry.application_saw for entry in connections if entry.application_saw != entry.client]
    return f"traffic gets through to {' and '.join(ports)}, and the application saw {_describe_address(substitutes)}"


def _untested_paths(result: Findings) -> list[str]:
    passed = {attempt.path for attempt in result.attempts if attempt.status is Status.PASSED}
    if any(destination.is_intercepted for destination in result.destinations):
        passed.add(Path.OUTBOUND)
    untested = {attempt.path for attempt in result.attempts} - passed
    return [name for path, name in OUTGOING_PATHS.items() if path in untested]


def _describe_port(connection: ConnectionResult) -> str:
    if connection.kind is OutcomeKind.DIRECT:
        return f"port {connection.port} (not intercepted)"
    return f"port {connection.port}"


def _address_allowed(result: Findings) -> str:
    """Return what the application sees if the proxy follows the spec, or "" if no leg leads to it."""
    onward = [probe for probe in result.probes if probe.leg in ONWARD_LEGS]
    if not onward:
        return ""
    return _describe_address([probe.server_sees for probe in onward if not probe.flow.transparent])


def _describe_address(substitutes: Sequence[str]) -> str:
    if not substitutes:
        return "the client's address"
    return f"{' or '.join(dict.fromkeys(substitutes))} instead of its client"


def _connections(result: Findings, status: Status) -> list[ConnectionResult]:
    return [connection for connection in result.connections if connection.status is status]


def _failed_probes(result: Findings) -> list[ProbeResult]:
    """Return the failed probes. The legs come first, because they say the most."""
    failures = [probe for probe in result.probes if not probe.ok]
    return sorted(failures, key=lambda probe: not probe.leg)


def _verbose_lines(result: Findings) -> Iterator[str]:
    yield from (f"rule not exercised: {rule}" for rule in result.rules_untouched)
    yield from (f"rule not proven: {rule}" for rule in result.rules_unproven)
    if result.rules_unproven:
        yield f"{len(result.rules_unproven)} rules were checked for presence, but not with packets"
    yield from map(str, result.stages)


def _firewall_lines(result: Findings) -> Iterator[str]:
    blocked = [probe for probe in result.probes if probe.blocked_by and probe.ok]
    counts = Counter((probe.blocked_by, probe.kind is OutcomeKind.DIRECT) for probe in blocked)
    for (chain, is_direct), count in counts.items():
        start = "not intercepted" if is_direct else "intercepted on the temporary interface"
        yield f"{start}, but blocked by the firewall in {chain}: {count} of the probes"


def _rule_faults(result: Findings) -> list[str]:
    """Return what the stage "rules" has found, unless that is the first line."""
    problems = filter(None, (result.mismatch, *_losses(result)))
    return [problem for problem in problems if problem != first_line(result)]


def _losses(result: Findings) -> Iterator[str]:
    is_pod = result.spec_origin in (SpecOrigin.MANIFEST, SpecOrigin.RECORD, SpecOrigin.RULES)
    remedy = "recreate the pod" if is_pod else "apply the spec again"
    for kind, lost in (("the rule {}", result.rules_missing), ("`{}`", result.routes_missing)):
        if lost:
            others = f" and {len(lost) - 1} more" if len(lost) > 1 else ""
            yield f"the kernel has lost {kind.format(lost[0])}{others}; {remedy}"


def _row(probe: ProbeResult) -> tuple[str, ...]:
    predicted = f"port {probe.port}" if probe.port else probe.route or probe.predicted
    if probe.ok:
        return probe.name, f"IPv{probe.family}", predicted, predicted, "yes"
    return probe.name, f"IPv{probe.family}", predicted, probe.observed, "NO"


def _failure_lines(probe: ProbeResult) -> Iterator[str]:
    if probe.leg:
        yield f"failed: {probe.leg}: {probe.flow}"
        yield f"        {_describe_loss(probe)}"
        return
    subject = probe.name if probe.route else probe.flow
    port = f" on port {probe.port}" if probe.port else ""
    place = f" in {probe.blocked_by}" if probe.blocked_by else ""
    spec = f" in {probe.spec}" if probe.spec else ""
    yield f"failed: {subject}: expected {probe.route or probe.predicted}{port}, got {probe.observed}{place}"
    yield f"        expected because of {probe.spec_field}{spec}"
