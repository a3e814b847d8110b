"""The stages of ``meshnet.verify``. Each passes, fails, or says why it couldn't run.

``probe/report.py`` writes the first line from what they find.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from meshnet.api.verify_stages.conclusions import add_advice, overrule_deductions
from meshnet.api.verify_stages.coverage import SIMULATED_LEGS as SIMULATED_LEGS
from meshnet.api.verify_stages.probes import send_probes
from meshnet.api.verify_stages.rules import NO_CLASH_RULES as NO_CLASH_RULES
from meshnet.api.verify_stages.rules import NO_SEAL as NO_SEAL
from meshnet.api.verify_stages.rules import check_rules
from meshnet.api.verify_stages.socket_hooks import check_socket_hooks
from meshnet.api.verify_stages.target import LOOPBACK_DOWN as LOOPBACK_DOWN
from meshnet.api.verify_stages.target import CannotRun, Target
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.model.spec_origin import SpecOrigin
from meshnet.core.reconciler.session import Session
from meshnet.host.probe_counts import record_probes
from meshnet.judge.answer import as_its_writer_read_it
from meshnet.probe.connect.endpoints import ApplicationPort, Destination
from meshnet.probe.pod_ids import using_ids_of
from meshnet.probe.results import Verification, merge
from meshnet.probe.stage_results import StageResult, Status


def _examine_programs(target: Target) -> Verification:
    spec = target.subject.interception
    if spec is None or not spec.is_only_a_sidecar:
        raise CannotRun("the spec is not a sidecar's")
    if not target.scene.proxy_sockets:
        raise CannotRun("no proxy is running")
    from meshnet.api.verify_stages.programs import examine_programs  # it loads much of doctor

    return examine_programs(target, spec)


def _make_connections(target: Target) -> Verification:
    spec = target.subject.interception
    if spec is None:
        raise CannotRun("the spec is not a sidecar's")
    if not (target.ports or target.destinations):
        raise CannotRun("neither --connect nor --reach is given")
    from meshnet.api.verify_stages.connections import make_connections

    return make_connections(target, spec)


STAGES: dict[str, Callable[[Target], Verification]] = {
    "rules": check_rules,  # the kernel's rules and routes are the spec's
    "probes": send_probes,  # they carry a proxy that follows the spec
    "programs": _examine_programs,  # the running proxy and application don't contradict it
    "connect": _make_connections,  # real traffic gets through, and fares no worse than without the proxy
}


@dataclass(frozen=True, slots=True)
class Verifier:
    """Verifies one spec, beside the others that are stored for the session's namespace."""

    session: Session
    spec: AnySpec
    peer: Namespace | None
    progress: Callable[[int, int], None]
    ports: tuple[ApplicationPort, ...] = ()
    origin: SpecOrigin = SpecOrigin.ARGUMENT
    destinations: tuple[Destination, ...] = ()

    def run(self) -> Verification:
        with using_ids_of(self.session.namespace):
            spec = as_its_writer_read_it(self.session, self.spec)
            target = Target(self.session, spec, self.origin, self.peer, self.progress, self.ports, self.destinations)
            parts = [_run_stage(name, target) for name in STAGES]
            parts.append(check_socket_hooks(target))
        record_probes(self.session, target.counters_before)
        result = merge(Verification(backend=self.session.backend, notices=tuple(target.notices)), *parts)
        return add_advice(target, overrule_deductions(result))


def _run_stage(name: str, target: Target) -> Verification:
    try:
        part = STAGES[name](target)
    except CannotRun as obstacle:
        stage = StageResult(name, target.spec.name, Status.SKIPPED, str(obstacle))
        return replace(obstacle.findings, stages=(stage,))
    status = Status.FAILED if part.has_failures() else Status.PASSED
    return replace(part, stages=(StageResult(name, target.spec.name, status),))
