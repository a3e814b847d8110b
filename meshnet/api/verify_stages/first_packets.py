"""Send the first packet of each kind of flow: to test listeners in an idle pod, and with tracing everywhere else."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from meshnet.api.verify_stages.target import CannotRun, Target
from meshnet.core.compiler.earlier import LOCALHOST_GUARDS
from meshnet.core.kernel.netfilter import nft_table
from meshnet.core.kernel.process.run import find_program
from meshnet.core.model.errors import BusyError, ToolError, UnsupportedError, describe_error
from meshnet.core.model.host_spec import HostSpec
from meshnet.core.model.spec import Spec
from meshnet.probe.checks.own_proxy import check_proxy
from meshnet.probe.first_packets.by_tracing import UNREACHED, verify_by_tracing
from meshnet.probe.first_packets.with_listeners import verify_with_listeners
from meshnet.probe.listen import ListenerConfig
from meshnet.probe.outcome_kind import OutcomeKind
from meshnet.probe.results import ProbeResult, SkippedCheck, Verification, merge, noting
from meshnet.proxy.wire.dry_run import DRY_RUN_VERSION

NO_NFTABLES = "the kernel has no nftables, which probes need beside a running proxy"


class FirstPackets(NamedTuple):
    """A result, and whether its probes needed a test listener's reply. Traced ones don't."""

    result: Verification
    needed_replies: bool = False


def send_first_packets(target: Target) -> FirstPackets:
    spec = target.subject.interception
    if spec is None or target.subject.has_hosts:
        return FirstPackets(_probe_host(target))
    result, needed_replies = _probe_pod(target, spec)
    probes = result.probes
    if spec.inbound.connect_to != "loopback" and target.installed_ids.isdisjoint(LOCALHOST_GUARDS):
        # Earlier releases wrote no guards for Istio's endpoints on localhost.
        probes = tuple(probe for probe in probes if probe.spec_field != "inbound.connectTo")
    has_stand_ins = bool(target.subject.proxy_listeners()) and not target.scene.proxy_sockets
    return FirstPackets(replace(result, probes=probes, has_stand_ins=has_stand_ins), needed_replies)


def _probe_pod(target: Target, spec: Spec) -> FirstPackets:
    # The DNS rules of other meshes need replies from the proxy's user, which only the legs send.
    prefers_tracing = (spec.profile == "istio" or target.has_foreign_rules) and _can_trace()
    if not (target.scene.proxy_sockets or prefers_tracing):
        with suppress(BusyError):  # the application has a port that the test listeners need
            return _probe_idle_pod(target, spec)
    if nft_table.is_missing():
        raise CannotRun(NO_NFTABLES, noting(f"no probe was sent, because {NO_NFTABLES}. --connect works without it"))
    traced, _ = _trace(target, target.progress)
    return FirstPackets(traced)


def _can_trace() -> bool:
    return find_program("nft") is not None and not nft_table.is_missing()


def _probe_idle_pod(target: Target, spec: Spec) -> FirstPackets:
    """Probe with test listeners. They can't tell why nothing arrived, so lost probes are traced too."""
    result = verify_with_listeners(
        target.namespace,
        spec,
        target.subject.families,
        peer=target.peer,
        progress=target.progress,
        with_clashes=target.has_clash_rules,
    )
    stops = (OutcomeKind.DROPPED, OutcomeKind.REJECTED)
    lost = {probe.flow for probe in result.probes if not probe.ok and probe.kind in stops}
    if not lost:
        return FirstPackets(result, needed_replies=True)
    try:
        traced, _ = _trace(target)
    except (ToolError, UnsupportedError) as error:
        doubt = noting(f"cannot tell whether a firewall stopped the probes: {error.message}")
        return FirstPackets(merge(result, doubt), needed_replies=True)
    is_blocked = any(probe.blocked_by for probe in traced.probes if probe.flow in lost)
    is_filtered_first = not set(traced.not_probed) <= set(result.not_probed)
    if is_blocked or is_filtered_first:
        return FirstPackets(traced)
    return FirstPackets(result, needed_replies=True)


def _trace(
    target: Target, progress: Callable[[int, int], None] = lambda *_: None
) -> tuple[Verification, list[ListenerConfig]]:
    loaded, active = target.observed
    return verify_by_tracing(
        target.namespace,
        target.subject,
        loaded.rules,
        active.rule_numbers,
        peer=target.peer,
        progress=progress,
        has_drift=bool(target.drift),
    )


def _probe_host(target: Target) -> Verification:
    """Trace the probes of a shared machine, whose ports and proxies are in use."""
    if isinstance(target.spec, HostSpec) and not target.spec.rules:
        return Verification()
    traced, stand_ins = _trace(target, target.progress)
    notices = tuple(_describe_stand_ins(stand_ins, traced.probes))
    return _with_dry_runs(target, replace(traced, notices=notices, has_stand_ins=bool(notices)))


def _describe_stand_ins(stand_ins: Sequence[ListenerConfig], probes: Sequence[ProbeResult]) -> Iterator[str]:
    used = {(probe.family, probe.flow.transport, probe.port) for probe in probes}
    missing: dict[int, list[str]] = {}
    for stand_in in stand_ins:
        if (stand_in.family, stand_in.transport, stand_in.port) in used:
            missing.setdefault(stand_in.port, []).append(f"{stand_in.transport.upper()} over IPv{stand_in.family}")
    for port, kinds in sorted(missing.items()):
        lacks_all = len(kinds) == sum(port == used_port for *_, used_port in used)
        detail = "" if lacks_all else f" for {', '.join(sorted(kinds))}"
        yield f"no proxy listens on port {port}{detail}, so a test listener stood in"


def _with_dry_runs(target: Target, traced: Verification) -> Verification:
    """Add what the running proxies do with the probes that reached them. Only they see the rules for names."""
    answers = [_ask_proxy(target, server, traced.probes) for server in target.subject.servers]
    dry_runs = [probe for answer in answers for probe in answer.probes]
    tested = {SkippedCheck(run.spec_field, UNREACHED) for run in dry_runs if run.spec == target.spec.name}
    result = merge(traced, *answers)
    return replace(result, not_probed=tuple(skipped for skipped in result.not_probed if skipped not in tested))


def _ask_proxy(target: Target, server: str, traced: Sequence[ProbeResult]) -> Verification:
    from meshnet.host.health.supervised import connect_workers  # only a Host has workers, and it loads much of them

    try:
        with connect_workers(target.namespace, server) as reports:
            if not reports:
                reason = "is not running. Start it with `meshnet up` or the unit"
            elif any(report.get("dry_runs") != DRY_RUN_VERSION for report in reports.values()):
                reason = "is from another version of meshnet. Restart it"
            else:
                return check_proxy(target.policy, server, target.spec.name, traced, list(reports))
    except OSError as error:
        reason = f"does not answer: {describe_error(error)}"
    except (ValueError, TypeError, LookupError):
        reason = "gave no valid answer"
    return Verification(not_probed=(SkippedCheck("names and upstreams", f"the proxy of {server} {reason}"),))
