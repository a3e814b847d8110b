"""Examine the namespaces of this host."""

from __future__ import annotations

import gc
import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial

from meshnet.cni.plugin.limits import MAX_MEMORY_BYTES, limit_memory
from meshnet.core.kernel.netns import open_namespace, require_capabilities
from meshnet.core.model.errors import MeshnetError, NamespaceError
from meshnet.diagnosis.doctor.examine import diagnose_snapshot
from meshnet.diagnosis.observe.namespace import observe_namespace, to_snapshot
from meshnet.diagnosis.observe.saved.file import format_snapshot
from meshnet.diagnosis.pod import PodSettings
from meshnet.judge.pod_state import with_judgement
from meshnet.kube import wire
from meshnet.kube.checkup import Checkup, proxy_sockets, summarise, with_stalls
from meshnet.kube.report import Report
from meshnet.kube.scan.containers import HOST_SIDE, HostSide, HostSides, describe_host_side
from meshnet.kube.scan.stalls import find_stalls, without_repeated_hangs
from meshnet.kube.scan.targets import Target, find_targets
from meshnet.kube.scan.workers import run_isolated

TIMEOUT_SECONDS = 30
HOST_MEMORY_BYTES = 1 << 30  # a node has the rules of every Service
HIDDEN = "{} of the host's processes may not be inspected"
HIDDEN_REMEDY = "run doctor with CAP_SYS_PTRACE, and unconfined by AppArmor or SELinux"


def check_host(seconds: float = TIMEOUT_SECONDS, *, thorough: bool = False) -> Report:
    """Run doctor on every namespace. ``seconds`` is the time limit for each."""
    targets, hidden_count = _find_targets()
    report = Report("namespace")
    results = list(_examine_all(targets, seconds, thorough=thorough))
    hosts = HostSides([side for _, _, side in results])
    for target, entry, _ in results:
        report.add(hosts.name(target), hosts.complete(target, entry.checkup), pid=target.pid)
    if hidden_count:
        report.add_gap("this host", HIDDEN.format(hidden_count), HIDDEN_REMEDY)
    return report


def scan_for_plugin(
    subjects: Sequence[str],
    seconds: float,
    *,
    snapshots: bool,
    specs: Mapping[str, str] | None = None,
    connect: Sequence[str] = (),
    reach: Sequence[str] = (),
) -> Iterator[str]:
    """Yield one line for each subject, which is a pod's UID or ``wire.NODE``.

    With ``specs``, which are those that the pods' manifests show, probes are sent in each pod of a mesh.
    ``connect`` and ``reach`` are then those of ``meshnet.verify``.
    """
    targets, hidden_count = _find_targets()
    # A pod can make more namespaces, but its first process is in the one that Kubernetes gave it.
    by_subject = {wire.NODE if target.is_host else target.pod_uid: target for target in reversed(targets)}
    absence = HIDDEN.format(hidden_count) if hidden_count else "it may have just stopped"
    for subject in subjects:
        if subject not in by_subject:
            yield wire.format_entry(wire.Entry(subject, Checkup(failure=f"no process of the pod was found: {absence}")))
    chosen = {by_subject[subject]: subject for subject in subjects if subject in by_subject}
    share = wire.MAX_LOG_BYTES // max(1, len(subjects))
    examined = ((target, entry) for target, entry, _ in _examine_all(list(chosen), seconds, snapshots=snapshots))
    results = examined if specs is None else _with_probes(examined, specs, seconds, connect, reach)
    for target, entry in results:
        line = wire.format_entry(replace(entry, subject=chosen[target]))
        is_too_long = len(line) > (wire.MAX_LOG_BYTES if target.is_host else share)  # it would push others out
        yield (
            wire.format_entry(wire.Entry(chosen[target], Checkup(failure="its result is too large")))
            if is_too_long
            else line
        )


def _with_probes(
    examined: Iterable[tuple[Target, wire.Entry]],
    specs: Mapping[str, str],
    seconds: float,
    connect: Sequence[str],
    reach: Sequence[str],
) -> Iterator[tuple[Target, wire.Entry]]:
    from meshnet.kube.scan.probes import probe_pods

    in_mesh = {}
    for target, entry in examined:
        has_mesh = bool(entry.checkup.mesh) or target.pod_uid in specs
        if has_mesh and not target.is_host and not entry.checkup.failure:
            in_mesh[target] = entry.checkup
        else:
            yield target, entry
    for target, checkup in probe_pods(in_mesh, specs, seconds, connect, reach):
        yield target, wire.Entry("", checkup)


def _find_targets() -> tuple[list[Target], int]:
    require_capabilities(("CAP_NET_ADMIN", "CAP_SYS_ADMIN"), "doctor --all")
    return find_targets()


def _examine_all(
    targets: Sequence[Target], seconds: float, *, thorough: bool = False, snapshots: bool = False
) -> Iterator[tuple[Target, wire.Entry, HostSide]]:
    gc.freeze()  # otherwise each worker's collector would touch, and so copy, every page of this process
    work = partial(_examine_in_worker, thorough=thorough, snapshots=snapshots)
    for target, output, problem in run_isolated(work, targets, seconds):
        line, _, side_text = output.partition("\n")
        side = HostSide()
        try:
            side = HOST_SIDE.read(json.loads(side_text), None) if side_text else side
            entry = wire.parse_entry(line) if line else wire.Entry("", Checkup(failure=problem))
        except ValueError as error:
            entry = wire.Entry("", Checkup(failure=f"invalid result ({error})"))
        yield target, entry, side


def _examine_in_worker(target: Target, *, thorough: bool, snapshots: bool) -> str:
    limit_memory(HOST_MEMORY_BYTES if target.is_host else MAX_MEMORY_BYTES)
    packed = ""
    side = HostSide()
    try:
        with open_namespace(target.ref) as namespace:
            if namespace.inode != target.inode:
                raise NamespaceError("the namespace is gone")
            observation = with_judgement(observe_namespace(namespace), namespace)
            sockets = list(observation.programs.sockets)
            if snapshots:
                packed = wire.compress(format_snapshot(observation))
                checkup = Checkup()
            else:
                snapshot = to_snapshot(observation)
                diagnosis = diagnose_snapshot(snapshot, PodSettings(), thorough=thorough, with_map=False)
                checkup = summarise(snapshot, diagnosis)
                side = describe_host_side(target, snapshot, diagnosis)
                if not target.pod_uid:  # on a host, other listeners may be waiting for socket activation
                    sockets = proxy_sockets(snapshot, diagnosis)
            checkup = with_stalls(checkup, find_stalls(namespace, sockets, observation.programs.processes))
            if not snapshots:
                checkup = without_repeated_hangs(checkup, snapshot)
    except MeshnetError as error:
        checkup = Checkup(failure=error.message)
    except MemoryError:
        checkup = Checkup(failure="it has too many rules or sockets for the memory limit")
    except Exception as error:  # the worker has no standard error
        checkup = Checkup(failure=f"doctor failed with {error!r}")
    return wire.format_entry(wire.Entry("", checkup, packed)) + "\n" + json.dumps(HOST_SIDE.write(side, None))
