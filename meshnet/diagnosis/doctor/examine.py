"""Diagnose a snapshot of a namespace, or rules from a file."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from meshnet.core.model.observed.sockets import Process
from meshnet.core.model.observed.symptom import Symptom
from meshnet.core.rules.extensions.nat import Translate
from meshnet.diagnosis.conversations.assumed_network import assume_systems, localnet_values
from meshnet.diagnosis.conversations.capture_rules import of_kind, proxy_target
from meshnet.diagnosis.conversations.proxy_model import describe_proxy
from meshnet.diagnosis.conversations.roles import is_known_proxy, is_plain_server
from meshnet.diagnosis.conversations.system import System, live_systems
from meshnet.diagnosis.doctor.checks.conntrack_size import check_conntrack_usage
from meshnet.diagnosis.doctor.checks.docker_dns import check_docker_dns
from meshnet.diagnosis.doctor.checks.fake_ranges import check_fake_ranges
from meshnet.diagnosis.doctor.checks.health import check_health, check_senders
from meshnet.diagnosis.doctor.checks.leftover_rules import check_leftovers
from meshnet.diagnosis.doctor.checks.lookup_services import check_lookup_services
from meshnet.diagnosis.doctor.checks.loopback_drops import check_loopback_drops
from meshnet.diagnosis.doctor.checks.lost_rules import with_lost_rules
from meshnet.diagnosis.doctor.checks.low_ports import check_low_ports
from meshnet.diagnosis.doctor.checks.marks import check_marks
from meshnet.diagnosis.doctor.checks.passed_rules import check_passed_rules
from meshnet.diagnosis.doctor.checks.pod_state import with_pod_state
from meshnet.diagnosis.doctor.checks.seal import check_seal
from meshnet.diagnosis.doctor.checks.server_first import check_server_first
from meshnet.diagnosis.doctor.checks.socket_balancer import check_socket_balancer
from meshnet.diagnosis.doctor.checks.spoof_guards import check_spoof_guards
from meshnet.diagnosis.doctor.checks.stale_cgroup import check_cgroups
from meshnet.diagnosis.doctor.checks.two_backends import check_backends
from meshnet.diagnosis.doctor.checks.unreachable_rule import check_unreachable_rules
from meshnet.diagnosis.doctor.findings.causes import running_proxies
from meshnet.diagnosis.doctor.findings.collect import FindingCollector
from meshnet.diagnosis.doctor.findings.further import look_further
from meshnet.diagnosis.doctor.findings.route import check_source_nat, describe_route
from meshnet.diagnosis.doctor.findings.tunnels import (
    check_client,
    check_server,
    check_tunnels,
    correct_paths,
    merge_findings,
)
from meshnet.diagnosis.doctor.map.container_ports import container_findings, with_containers
from meshnet.diagnosis.doctor.map.from_survey import build_map
from meshnet.diagnosis.doctor.map.published_ports import Publications
from meshnet.diagnosis.doctor.report import SEVERITIES, Diagnosis, Finding
from meshnet.diagnosis.known_proxies import traits_of
from meshnet.diagnosis.pod import PodSettings
from meshnet.diagnosis.snapshot import Snapshot, Unseen
from meshnet.diagnosis.subject import LoadedRules


def diagnose(
    loaded_rules: LoadedRules, settings: PodSettings, *, thorough: bool = False, symptom: Symptom | None = None
) -> Diagnosis:
    """Check the rules of a spec or a file. With ``thorough``, also search for unreachable rules, which is slow."""
    findings: list[Finding] = []
    verdicts = []
    for rules in loaded_rules.rules:
        values = localnet_values(loaded_rules, settings, rules.family)
        runs = {
            enabled: [
                FindingCollector(replace(system, snapshot=replace(system.snapshot, symptom=symptom)))
                for system in assume_systems(loaded_rules, settings, rules.family, enabled)
            ]
            for enabled in values
        }
        verdicts.append(runs[values[0]][0])
        by_value = {enabled: [f for verdict in run for f in verdict.findings()] for enabled, run in runs.items()}
        for enabled, results in by_value.items():
            others = {_identity(finding) for finding in by_value.get(not enabled, results)}
            condition = f"only with route_localnet={int(enabled)}"
            findings += [f if _identity(f) in others else replace(f, details=(*f.details, condition)) for f in results]
    diagnosis = _build_diagnosis(Snapshot(loaded_rules), verdicts, findings, thorough)
    return replace(diagnosis, map=build_map([verdict.survey for verdict in verdicts]))


def diagnose_snapshot(
    snapshot: Snapshot, settings: PodSettings, *, thorough: bool = False, with_map: bool = True
) -> Diagnosis:
    counts = snapshot.interception_counts
    findings = [*check_conntrack_usage(snapshot), *check_seal(snapshot), *check_senders(snapshot)]
    findings += check_lookup_services(snapshot)
    unreadable = sorted({name for backends in counts.values() for name, count in backends.items() if count is None})
    if unreadable:  # any unread rule could cause or cure what the others show
        summary = f"cannot read the rules in {' and '.join(unreadable)}"
        fix = "run doctor with nft and iptables at least as new as those that wrote the rules"
        details = ("traffic may work or not",)
        findings.append(Finding("unreadable-rules", None, summary, details, fix, severity="unknown"))
    if unreadable or any(entry.kind == "sockets" for entry in snapshot.unseen):
        return _build_diagnosis(snapshot, [], findings, thorough)
    verdicts = list(map(FindingCollector, live_systems(snapshot, settings)))
    publications = Publications([verdict.survey for verdict in verdicts])
    findings += container_findings(publications, snapshot.symptom)
    for verdict, other in zip(verdicts, reversed(verdicts), strict=True):
        findings += _family_findings(verdict, other)
    leftovers = [finding for verdict in verdicts for finding in check_leftovers(verdict.system)]
    findings += [
        *leftovers,
        *(finding for finding in check_backends(counts) if all(finding.family != f.family for f in leftovers)),
    ]
    if not snapshot.symptom:
        findings += check_passed_rules(snapshot)
        findings += check_loopback_drops(snapshot.loaded_rules, snapshot.iptables_variants)
        findings += check_docker_dns(snapshot.container_host.containers, [verdict.system for verdict in verdicts])
    # A spec's missing rules explain the user's connection only if it fails at what is left of them.
    meets_own_rule = any(finding.severity == "error" and finding.kind == "half-rules" for finding in findings)
    if snapshot.lost_rules and (meets_own_rule or not snapshot.symptom):
        findings = with_lost_rules(findings, snapshot.lost_rules)
    if snapshot.pod_state:
        is_asked = snapshot.symptom is not None
        findings = with_pod_state(findings, snapshot.pod_state, snapshot.namespace_option, is_asked=is_asked)
    diagnosis = replace(_build_diagnosis(snapshot, verdicts, findings, thorough), setup=_describe_setup(verdicts))
    traffic_map = build_map([verdict.survey for verdict in verdicts if with_map])
    return with_containers(replace(diagnosis, map=traffic_map), publications)


def _family_findings(verdict: FindingCollector, other: FindingCollector) -> list[Finding]:
    system = verdict.system
    cgroups = list(check_cgroups(system))
    tunnels = [] if system.snapshot.symptom else list(check_tunnels(system))
    notes: list[Finding] = []
    for answer in verdict.answers:
        if answer.question.is_symptom:
            tunnels += check_server(system, answer.flow, answer.first)
        if answer.question.is_symptom and answer.flow.direction == "in":
            tunnels += check_client(system, answer.flow)
            notes += check_source_nat(system, answer)
    notes += check_server_first(verdict.answers, system)
    stale = of_kind(cgroups, Finding)
    symptoms = ("not-redirected", "half-rules", "earlier-rule", "one-family") if stale else ()
    own = [finding for finding in verdict.findings(other) if finding.kind not in symptoms]
    own += check_low_ports(system, verdict.answers)
    if not system.snapshot.symptom:
        own += check_spoof_guards(system)
        own += check_socket_balancer(system, verdict.answers)
    own += check_fake_ranges(system, verdict.answers)
    if not any(finding.severity == "error" for finding in of_kind(tunnels, Finding)):
        own += look_further(verdict)
    verdict.unseen += of_kind((*cgroups, *tunnels), Unseen)
    return [*stale, *merge_findings(own, of_kind(tunnels, Finding)), *check_marks(system), *notes]


def _identity(finding: Finding) -> object:
    return finding.kind, finding.family, finding.namespace, finding.culprit or finding.summary


def _shared_rule(finding: Finding) -> object:
    """Return the rule or policy of an inet table that blocks the traffic. It is one cause for both families."""
    hops = (step.hops[-1] for step in finding.steps[-1:] if step.hops and step.end in ("dropped", "rejected"))
    places = ((hop.table, hop.chain, hop.rule) for hop in hops if hop.table.startswith("inet "))
    return next(((*place, finding.severity, finding.tried) for place in places), None)


def _build_diagnosis(
    snapshot: Snapshot, verdicts: Sequence[FindingCollector], findings: list[Finding], thorough: bool
) -> Diagnosis:
    loaded_rules = snapshot.loaded_rules
    notes = list(loaded_rules.notes)
    if thorough:
        for verdict in verdicts:
            unreachable, reachability_notes = check_unreachable_rules(verdict.system)
            findings += unreachable
            notes += reachability_notes
    paths = [path for verdict in verdicts for path in verdict.checked()]
    health = list(check_health(snapshot, {port for verdict in verdicts for port in verdict.system.proxy_ports}, paths))
    findings = [*of_kind(health, Finding), *findings]
    unique: dict[object, Finding] = {}
    for finding in sorted(findings, key=lambda finding: SEVERITIES.index(finding.severity)):
        unique.setdefault(_identity(finding), finding)
    merged: dict[object, Finding] = {}
    for finding in unique.values():
        cause = _shared_rule(finding) or finding.commands or (finding.summary, finding.details, finding.fix)
        key = finding.kind, cause
        earlier = merged.setdefault(key, finding)
        if earlier.family != finding.family:
            more = tuple(
                command for command in finding.commands if earlier.commands and command not in earlier.commands
            )
            fix = "; ".join((earlier.fix, *more))
            merged[key] = replace(earlier, family=None, commands=earlier.commands + more, fix=fix)
    unseen = [*snapshot.unseen, *(Unseen("rules", entry.what, entry.remedy) for entry in loaded_rules.unread)]
    unseen += [entry for verdict in verdicts for entry in verdict.unseen]
    unseen += of_kind(health, Unseen)
    unseen += _unrouted_captures([verdict.system for verdict in verdicts])
    return Diagnosis(
        loaded_rules.name,
        tuple(merged.values()),
        tuple(notes),
        assumptions=(*filter(None, map(_describe_assumption, verdicts)), *_host_assumptions(verdicts)),
        checked=correct_paths(paths, findings, is_symptom=snapshot.symptom is not None),
        unseen=tuple(dict.fromkeys(unseen)),
        route=tuple(dict.fromkeys(line for verdict in verdicts for line in _route(verdict))),
    )


def _unrouted_captures(systems: Sequence[System]) -> list[Unseen]:
    if any(system.addresses for system in systems) or not any(system.captures for system in systems):
        return []
    summary = "what the rules redirect, because only lo has an address"
    return [Unseen("paths", summary, "run doctor again once the namespace has an interface and a route")]


def _route(verdict: FindingCollector) -> list[str]:
    asked = (entry for entry in verdict.answers if entry.question.is_symptom)
    return [line for entry in asked for line in describe_route(verdict.system, entry)]


def _host_assumptions(verdicts: Sequence[FindingCollector]) -> list[str]:
    traces = (trace for verdict in verdicts for entry in verdict.answers for trace in entry.traces)
    return sorted({assumption for trace in traces for assumption in trace.assumptions})


def _describe_assumption(verdict: FindingCollector) -> str:
    system = verdict.system
    answers = sorted(verdict.answers, key=lambda entry: entry.question.direction != "inbound")
    way = next((entry.way for entry in answers if entry.way and not (system.is_live and entry.way.is_observed)), None)
    return f"IPv{system.family}: {describe_proxy(system, way)}" if way else ""


def _describe_setup(verdicts: Sequence[FindingCollector]) -> str:
    """Return a line such as ``Istio sidecar, REDIRECT, proxy envoy (uid 1337)``, or "" if nothing is proxied."""
    system = verdicts[0].system
    answers = [entry for verdict in verdicts for entry in verdict.answers]
    captured = [entry for entry in answers if entry.question.hop]
    if captured and all(is_plain_server(system, entry) for entry in captured):
        return ""
    targets = [proxy_target(entry.question.rule, entry.first.family) for entry in answers if entry.question.hop]
    if not answers:  # there is no address to simulate a connection with
        captures = ((capture, verdict.system.family) for verdict in verdicts for capture in verdict.system.captures)
        targets = [target for capture, family in captures if (target := proxy_target(capture.last.rule, family))]
    modes = dict.fromkeys(target.kind if isinstance(target, Translate) else "TPROXY" for target in targets)
    processes = [entry.owner for entry in answers if entry.proxy]
    processes += [process for verdict in verdicts for process in running_proxies(verdict.system)]
    if system.mesh is None and not modes:
        return f"no redirection, {_name_proxy(system, processes)}" if processes else ""
    listeners = [(verdict.system, entry.proxy) for verdict in verdicts for entry in verdict.answers if entry.proxy]
    is_unproven = bool(listeners) and not any(is_known_proxy(*listener) for listener in listeners)
    role = "listener" if is_unproven else "proxy"
    origin = system.mesh.display_name if system.mesh else "rules of unknown origin"
    return ", ".join((origin, " and ".join(modes) or "no redirection", _name_proxy(system, processes, role)))


def _name_proxy(system: System, processes: list[Process | None], role: str = "proxy") -> str:
    """None stands for the unseen owner of a socket. A resolver is named only if nothing else is missing."""
    if not processes:
        return "no proxy running" if system.mesh else "no listener reached"
    unserved = system.proxy_ports - {socket.port for socket in system.snapshot.sockets}
    if unserved and all(traits_of(process).is_resolver for process in processes):
        return f"no listener on port {min(unserved)}"
    process = min(filter(None, processes), key=lambda program: traits_of(program).is_resolver, default=None)
    if traits_of(process).is_resolver:
        role = "resolver"
    return f"{role} {process.name} (uid {process.uid})" if process else f"{role} outside of this namespace"
