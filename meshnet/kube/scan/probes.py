"""Run ``verify`` in a node's pods, for ``kubectl meshnet doctor --verify``."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from meshnet.api.known_specs import KnownSpecs, SpecFinder, from_pod_spec
from meshnet.api.probes import verify_session
from meshnet.cni.plugin.limits import MAX_MEMORY_BYTES, limit_memory
from meshnet.core.model.errors import MeshnetError, NamespaceError, UnsupportedError, UsageError
from meshnet.core.model.text import printable
from meshnet.core.reconciler.session import Session
from meshnet.core.spec.load import load_text
from meshnet.diagnosis.snapshot import Unseen
from meshnet.kube import wire
from meshnet.kube.checkup import MAX_ENTRIES, PROBES_FAILED, PROBES_PASSED, UNPROBED, Checkup, Problem
from meshnet.kube.scan.targets import Target
from meshnet.kube.scan.workers import run_isolated
from meshnet.probe.connect.endpoints import as_destinations, as_ports
from meshnet.probe.results import Verification
from meshnet.probe.stage_results import Status
from meshnet.probe.traffic import craft

MAX_LINE_LENGTH = 400
BY_HAND = "run `meshnet verify -v --pid PID` on the node, with a process of the pod"

Verify = Callable[[Session, KnownSpecs], Verification]


def probe_pods(
    checkups: Mapping[Target, Checkup],
    specs: Mapping[str, str],
    seconds: float,
    connect: Sequence[str] = (),
    reach: Sequence[str] = (),
) -> Iterator[tuple[Target, Checkup]]:
    """Yield each checkup with what the probes add. ``specs`` has the text of those in the manifests, by pod UID."""
    with suppress(UnsupportedError):  # each pod reports it
        craft.require_scapy()  # once, instead of in each worker
    verify = partial(verify_session, ports=as_ports(connect), destinations=as_destinations(reach))
    for target, line, problem in run_isolated(partial(_probe_in_worker, verify, specs), list(checkups), seconds):
        try:
            addition = wire.parse_entry(line).checkup if line else _unprobed(problem)
        except ValueError as error:
            addition = _unprobed(f"invalid result ({error})")
        checkup = checkups[target]
        problems = (*addition.problems, *checkup.problems)[:MAX_ENTRIES]
        unseen = (*addition.unseen, *checkup.unseen)[:MAX_ENTRIES]
        yield target, replace(checkup, problems=problems, unseen=unseen)


def _probe_in_worker(verify: Verify, specs: Mapping[str, str], target: Target) -> str:
    limit_memory(MAX_MEMORY_BYTES)
    try:
        checkup = _probe(verify, target, specs.get(target.pod_uid, ""))
    except MeshnetError as error:
        checkup = _unprobed(error.message, error.hint or BY_HAND)
    return wire.format_entry(wire.Entry("", checkup))


def _probe(verify: Verify, target: Target, spec_text: str) -> Checkup:
    with Session(target.ref) as session:
        if session.namespace.inode != target.inode:
            raise NamespaceError("the namespace is gone")
        try:
            if spec_text:
                known = from_pod_spec(session, load_text(spec_text, "the pod's spec"))
            else:
                known = SpecFinder(spec=None, pod=None).find(session)
        except UsageError:
            summary = "no probes were sent, because the rules are not those of a sidecar of meshnet or Istio"
            return Checkup(unseen=(Unseen("spec", summary, f"{BY_HAND}, and its spec"),))
        return _describe(verify(session, known))


def _describe(result: Verification) -> Checkup:
    lines = [*result.text(verbose=False).splitlines()[1:], *result.notices]
    details = tuple(printable(line.strip(), MAX_LINE_LENGTH) for line in lines if line)[:MAX_ENTRIES]
    answer = printable(result.answer, MAX_LINE_LENGTH)
    if not result.ok:
        fixes = [fault.fix for fault in result.program_faults]
        fixes += [connection.fix for connection in result.attempts if connection.status is Status.FAILED]
        fixes += [destination.fix for destination in result.destinations]
        fix = printable(next(filter(None, fixes), ""), MAX_LINE_LENGTH)
        return Checkup(problems=(Problem("error", PROBES_FAILED, answer, fix, details=details),))
    statuses = [entry.status for entry in result.connections] + [entry.status for entry in result.destinations]
    if Status.SKIPPED in statuses:
        return _unprobed(result.answer)
    if result.has_untested_legs:
        return _unprobed(str(result.not_probed[-1]))
    return Checkup(problems=(Problem("note", PROBES_PASSED, answer, "", details=details),))


def _unprobed(reason: str, remedy: str = BY_HAND) -> Checkup:
    summary = printable(f"the probes are incomplete: {reason}", MAX_LINE_LENGTH)
    return Checkup(unseen=(Unseen(UNPROBED, summary, printable(remedy, MAX_LINE_LENGTH)),))
