"""The stage "probes": the rules carry a proxy that follows the spec. No program sees these packets."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from meshnet.api.verify_stages import known_differences
from meshnet.api.verify_stages.coverage import Coverage
from meshnet.api.verify_stages.first_packets import send_first_packets
from meshnet.api.verify_stages.target import CannotRun, Target
from meshnet.checks.other_rules import Reading
from meshnet.checks.table import missed_clients
from meshnet.core.compiler.passes.port_clash import redirects_arrivals
from meshnet.core.compiler.pipeline import compile_specs
from meshnet.core.kernel import early_demux
from meshnet.core.kernel.release import EARLY_DEMUX_FIX, linux_version
from meshnet.core.model.errors import MeshnetError, ToolError, describe_error
from meshnet.core.reconciler import requirements
from meshnet.core.reconciler.kernel_support.early_demux import REMEDY
from meshnet.host.combined_specs import CombinedSpecs
from meshnet.probe.checks.clashing_clients import check_backend_clash, check_redirect_clash
from meshnet.probe.checks.interface_settings import check_settings
from meshnet.probe.checks.later_packets import LaterPackets
from meshnet.probe.legs.leg import LegKind
from meshnet.probe.legs.run import probe_legs
from meshnet.probe.results import ProbeResult, SkippedCheck, Verification, merge, noting


def send_probes(target: Target) -> Verification:
    """Send the first packet of each kind of flow, then test both directions, and then the rarer cases."""
    coverage = Coverage(target)
    first, needed_replies = send_first_packets(target)
    first = known_differences.excuse_probes(target, first, needed_replies=needed_replies)
    coverage.add_probes(first.probes, needed_replies=needed_replies)

    legs = _probe_legs(target, first.probes)
    coverage.add_legs(legs.probes)

    result = merge(first, legs, _check_settings(target), _probe_clashes(target))
    if first.ok:
        result = merge(result, _probe_later_packets(target, first.probes, coverage))
    if target.subject.has_hosts and not result.has_failures():
        result = merge(result, _check_real_addresses(target))

    result = merge(result, noting(*missed_clients(target.session, target.spec)), coverage.report())
    if not result.probes:
        raise CannotRun("no rule of the spec can be probed here", result)
    return result


def _probe_legs(target: Target, first_packets: Sequence[ProbeResult]) -> Verification:
    select = partial(known_differences.select_legs, target)
    try:
        loaded, active = target.observed
        return probe_legs(
            target.namespace,
            target.subject,
            target.scene,
            first_packets,
            loaded.rules,
            active.rule_numbers,
            select,
            target.network.sets,
        )
    except MeshnetError as error:  # for example without nftables, which the other probes may not need
        return Verification(not_probed=(SkippedCheck("replies", error.message),), has_untested_legs=True)


def _check_settings(target: Target) -> Verification:
    """Check the settings of real interfaces, which probes on a temporary one miss."""
    families = tuple(filter(target.subject.may_have_remote_backend, target.subject.families))
    remedies = dict(check_settings(target.namespace, target.own_intent, families))
    return Verification(probes=tuple(remedies), notices=tuple(remedies.values()))


def _probe_clashes(target: Target) -> Verification:
    """Check the clashes that NAT resolves as a connection arrives, which older kernels get wrong."""
    subject = target.subject
    result = Verification()
    if target.spec.routing.return_path and target.has_clash_rules:
        result = Verification(tuple(check_backend_clash(target.namespace, subject.intent, subject.families)))
    if linux_version() >= EARLY_DEMUX_FIX:
        return result
    if not result.probes:
        result = _probe_redirect_clash(target)
    if result.has_failures() and early_demux.is_enabled():
        return merge(result, noting(f"early demux brings the port clash back on this kernel: apply again, or {REMEDY}"))
    return result


def _probe_redirect_clash(target: Target) -> Verification:
    own = (target.spec,)
    program = compile_specs(own, target.facts)
    field = redirects_arrivals(program)
    if target.has_foreign_rules or not field or not requirements.changes_arriving_ports(own, program):
        return Verification()
    try:
        probes = check_redirect_clash(target.namespace, target.subject.intent, target.subject.families, field)
    except ToolError as error:
        return noting(f"cannot probe the port clash: {error.message}")
    return Verification(tuple(probes))


def _probe_later_packets(target: Target, first_packets: Sequence[ProbeResult], coverage: Coverage) -> Verification:
    """Probe a pod with whole connections. Only meshnet's profile has rules for them, and a Host could take them."""
    subject = target.subject
    spec = None if subject.has_hosts else subject.interception
    if spec is None or spec.profile == "istio" or target.has_foreign_rules or not spec.intercepts_anything:
        return Verification()
    unblocked = {(probe.name, probe.family) for probe in first_packets if not probe.blocked_by}
    try:
        with subject.testbed(target.namespace, peer=None) as testbed:
            probes, _ = subject.probes(testbed.layout)
            later = LaterPackets(testbed, has_clash_rules=target.has_clash_rules, has_drift=bool(target.drift))
            later.run(probe for probe in probes if (probe.name, probe.flow.family) in unblocked)
    except MeshnetError as error:  # with --peer, the other probes work without a temporary interface
        return Verification(not_probed=(SkippedCheck("whole connections", error.message),))
    coverage.add_rules(later.proven)
    return Verification(tuple(later.results), tuple(later.skipped))


def _check_real_addresses(target: Target) -> Verification:
    """Return a failure for each rule that drops real clients on lo. Probes have a temporary interface's address."""
    combined = CombinedSpecs(target.session, tuple(target.specs), (target.spec,))
    try:
        drops = Reading(target.session).blocked(combined)
    except (MeshnetError, OSError) as error:
        return noting(f"cannot check the rules against spoofing: {describe_error(error)}")
    failures = []
    notices = []
    for blocked in drops:
        leg = LegKind.PROXY_TO_APPLICATION if blocked.flow.transparent else LegKind.APPLICATION_TO_PROXY
        expected = combined.predict(blocked.flow)
        failure = ProbeResult("real addresses", blocked.flow, expected.disposition, expected.reason, "dropped")
        failures.append(replace(failure, spec=expected.spec, leg=leg.value, problem=f"{blocked.cause} (simulated)"))
        if blocked.fix:
            notices.append(f"to let the traffic through, {blocked.fix}")
    return Verification(tuple(failures), notices=tuple(notices))
