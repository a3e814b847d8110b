"""Run the checks of ``meshnet doctor`` on a running pod or on rules from a file."""

from __future__ import annotations

from collections.abc import Mapping

from meshnet.diagnosis.checks.connections import check_conntrack_usage
from meshnet.diagnosis.checks.identity import check_identities
from meshnet.diagnosis.checks.listener import check_listeners
from meshnet.diagnosis.checks.lost_reply import check_lost_replies, is_undecided
from meshnet.diagnosis.checks.marks import check_marks
from meshnet.diagnosis.checks.redirect_loop import check_redirect_loops
from meshnet.diagnosis.checks.redirection import check_redirection
from meshnet.diagnosis.checks.two_backends import check_backends
from meshnet.diagnosis.checks.unreachable_rule import check_unreachable_rules
from meshnet.diagnosis.context import CheckContext
from meshnet.diagnosis.finding import Diagnosis, Finding, with_command_prefix
from meshnet.diagnosis.mesh import describe_setup, detect_mesh
from meshnet.diagnosis.observed import ObservedPod
from meshnet.diagnosis.packet import Packet
from meshnet.diagnosis.pod import PodSettings, proxy_ports, sidecar_behaviour, simulated_network
from meshnet.diagnosis.samples import simulate_connections, simulate_sidecar_packets
from meshnet.diagnosis.subject import LoadedRules
from meshnet.model.cidr import Family
from meshnet.model.value import replace
from meshnet.rules.extensions.nat import Translate
from meshnet.rules.extensions.tproxy import Tproxy
from meshnet.rules.ruleset import RuleSet

POD_CHECKS = (check_listeners, check_redirection, check_identities, check_marks, check_conntrack_usage)
"""Checks for a running pod, ordered so that the most likely root cause is reported first."""

SEVERITIES = ("error", "unknown", "warning", "note")


def diagnose(loaded_rules: LoadedRules, settings: PodSettings, *, thorough: bool = False) -> Diagnosis:
    """Check the rules of a spec or a file. Raises RulesError if the kernel would reject them.

    With ``thorough``, also search for unreachable rules, which is slow for large rule sets.
    """
    findings: list[Finding] = []
    notes = list(loaded_rules.notes)
    assumptions = []
    for rules in loaded_rules.rules:
        context, assumed_sidecar = build_context(loaded_rules, settings, rules.family)
        family_findings, family_notes = examine(context, thorough=thorough)
        findings += family_findings
        notes += family_notes
        if has_redirect_rule(rules):
            assumptions.append(f"IPv{rules.family}: {assumed_sidecar}")
    return replace(_build_diagnosis(loaded_rules, findings, notes), assumptions=tuple(assumptions))


def diagnose_pod(
    pod: ObservedPod,
    settings: PodSettings,
    mesh_rule_counts: Mapping[Family, Mapping[str, int | None]],
    *,
    thorough: bool = False,
    prefix: str = "",
) -> Diagnosis:
    """Check a running pod and return the findings.

    ``mesh_rule_counts`` is the number of mesh rules per family and backend, or None if they could not be read.
    ``prefix``, such as ``ip netns exec pod``, is prepended to suggested commands so that they run in the pod.
    """
    unreadable = {name for counts in mesh_rule_counts.values() for name, count in counts.items() if count is None}
    if unreadable:
        return _diagnose_without_rules(pod, sorted(unreadable))
    findings = [finding for check in POD_CHECKS for finding in check(pod)]
    findings += check_backends(mesh_rule_counts)
    notes = list(pod.loaded_rules.notes)
    mesh = detect_mesh(pod)
    has_errors = any(finding.severity == "error" for finding in findings)
    for rules in pod.loaded_rules.rules:
        context, _ = build_context(pod.loaded_rules, _with_observed_proxy(pod, settings, rules.family), rules.family)
        # Another mesh's proxy cannot be simulated reliably if it connects from the client's address.
        is_meshnet = mesh is not None and mesh.name == "meshnet"
        can_simulate = is_meshnet or not context.sidecars[0].uses_client_address
        check_connections = can_simulate and not has_errors and rules.family in pod.families
        family_findings, family_notes = examine(context, thorough=thorough, check_connections=check_connections)
        findings += family_findings
        notes += family_notes
    findings = [with_command_prefix(finding, prefix) for finding in findings]
    return _build_diagnosis(pod.loaded_rules, findings, notes, describe_setup(pod))


def _diagnose_without_rules(pod: ObservedPod, backends: list[str]) -> Diagnosis:
    """Run only the checks that need no rules. Any unread rule could cause or cure what the others would find."""
    unknown = Finding(
        "unreadable-rules",
        family=None,
        summary=f"cannot read the rules in {' and '.join(backends)}",
        details=("the pod may be healthy or broken",),
        fix="run doctor with nft and iptables at least as new as those that wrote the rules",
        severity="unknown",
    )
    return _build_diagnosis(pod.loaded_rules, [unknown, *check_conntrack_usage(pod)], list(pod.loaded_rules.notes))


def _build_diagnosis(
    loaded_rules: LoadedRules, findings: list[Finding], notes: list[str], setup: str = ""
) -> Diagnosis:
    """Build a Diagnosis: drop duplicate findings, merge identical IPv4 and IPv6 findings, and sort by severity.

    ``setup`` is a short description of the pod's mesh, interception mode and proxy.
    """
    unique: dict[object, Finding] = {}
    for finding in findings:
        unique.setdefault((finding.kind, finding.family, finding.culprit or finding.summary), finding)
    merged: dict[object, Finding] = {}
    for finding in unique.values():
        key = (finding.kind, finding.summary, finding.details, finding.fix)
        affects_both_families = key in merged
        merged[key] = replace(finding, family=None) if affects_both_families else finding
    ordered = sorted(merged.values(), key=lambda finding: SEVERITIES.index(finding.severity))
    return Diagnosis(loaded_rules.name, tuple(ordered), tuple(notes), setup)


def _with_observed_proxy(pod: ObservedPod, settings: PodSettings, family: Family) -> PodSettings:
    """Return ``settings`` with unset fields filled in from the running proxy: its ports, uid, gid and mark."""
    ports = {interception.direction: interception.port for interception in pod.interceptions(family)}
    proxy_process = next(
        (socket.process for socket in pod.sockets if socket.port in ports.values() and socket.process), None
    )
    # Envoy's original_src filter makes the proxy connect from the client's address, with a packet mark.
    original_src_listener = next((listener for listener in pod.envoy_listeners if listener.original_source), None)
    return replace(
        settings,
        inbound_port=(ports.get("inbound") or None) if settings.inbound_port is None else settings.inbound_port,
        outbound_port=(ports.get("outbound") or None) if settings.outbound_port is None else settings.outbound_port,
        sidecar_uid=proxy_process.uid if proxy_process and settings.sidecar_uid is None else settings.sidecar_uid,
        sidecar_gid=proxy_process.gid if proxy_process and settings.sidecar_gid is None else settings.sidecar_gid,
        sidecar="original-source" if original_src_listener and settings.sidecar is None else settings.sidecar,
        sidecar_mark=original_src_listener.mark
        if original_src_listener and settings.sidecar_mark is None
        else settings.sidecar_mark,
    )


def build_context(loaded_rules: LoadedRules, settings: PodSettings, family: Family) -> tuple[CheckContext, str]:
    """Return the check context for one family, and a note that describes the assumed sidecar.

    The context has one sidecar for each uid and gid in the spec, unless ``settings`` names a specific uid or gid.
    """
    default_packet = Packet()  # the helpers below are shared with `meshnet explain`, so they require a packet
    default_sidecar, note = sidecar_behaviour(loaded_rules, default_packet, settings, family)
    sidecars = [default_sidecar]
    if loaded_rules.spec is not None:
        identity = loaded_rules.spec.sidecar
        sidecars += [replace(default_sidecar, uid=uid) for uid in identity.uids if settings.sidecar_uid is None]
        sidecars += [replace(default_sidecar, gid=gid) for gid in identity.gids if settings.sidecar_gid is None]
    if loaded_rules.network is not None:
        labelled_networks = [("", loaded_rules.network)]
    else:
        localnet_values = (False, True) if settings.route_localnet is None else (settings.route_localnet,)
        labelled_networks = [
            (
                f"route_localnet={int(enabled)}",
                simulated_network(loaded_rules, default_packet, settings, route_localnet=enabled),
            )
            for enabled in localnet_values
        ]
    context = CheckContext(
        rules=loaded_rules.ruleset(family),
        networks=tuple(labelled_networks),
        sidecars=tuple(dict.fromkeys(sidecars)),
        proxies=proxy_ports(loaded_rules, settings),
        has_made_up_addresses=loaded_rules.network is None,
        loaded_rules=loaded_rules,
    )
    return context, note


def has_redirect_rule(rules: RuleSet) -> bool:
    """Return whether any rule has a REDIRECT or TPROXY target."""
    targets = (rule.target for rule in rules.rules())
    return any(
        isinstance(target, Tproxy) or (isinstance(target, Translate) and target.kind == "REDIRECT")
        for target in targets
    )


def examine(
    context: CheckContext, *, thorough: bool = True, check_connections: bool = True
) -> tuple[list[Finding], list[str]]:
    """Check one family's rules. Return the findings, and notes about anything that could not be simulated.

    ``check_connections`` looks for redirect loops and lost replies. ``thorough`` looks for unreachable rules.
    """
    findings: list[Finding] = []
    notes: list[str] = []
    if check_connections and has_redirect_rule(context.rules):
        connections = tuple(simulate_connections(context))
        family = context.rules.family
        undecided_notes = [
            f"IPv{family}: {connection.flow}: {connection.conversation.summary}"
            for connection in connections
            if is_undecided(connection.conversation)
        ]
        if undecided_notes:
            notes.append(undecided_notes[0])
            if other_count := len(set(undecided_notes)) - 1:
                notes.append(f"IPv{family}: {other_count} more connections could not be simulated")
        findings += check_redirect_loops(context, connections, simulate_sidecar_packets(context))
        findings += check_lost_replies(context, connections)
    if thorough:
        unreachable, reachability_notes = check_unreachable_rules(context)
        findings += unreachable
        notes += reachability_notes
    return findings, notes
