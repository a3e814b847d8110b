"""``kubectl meshnet doctor``: combine each pod's manifest with what its node reports."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace

from meshnet.api.pod_spec import certain_spec
from meshnet.core.model.errors import PermissionMissing, UsageError
from meshnet.core.spec.document import to_document
from meshnet.diagnosis.mesh import ISTIO_SIDECAR
from meshnet.kube import wire
from meshnet.kube.checkup import Checkup, Problem
from meshnet.kube.objects import Object, mapping_at, text_at
from meshnet.kube.plugin.health import to_problem
from meshnet.kube.plugin.kubectl import Kubectl
from meshnet.kube.plugin.nodes import NodeResult, read_nodes
from meshnet.kube.plugin.pods import Pod, select_pods, to_pod
from meshnet.kube.plugin.service_ports import ServicePorts
from meshnet.kube.plugin.waiting import explain_wait
from meshnet.kube.report import Report

NOT_CHECKED = "its node was not checked"
DEAD_PROXY = ("no-proxy", "no-listener", "wrong-port", "listener-address", "listener-family", "not-transparent")


class Survey:
    """The pods to check. ``subjects`` is the work for each node, and ``report`` fills up with each ``add``."""

    def __init__(
        self,
        kubectl: Kubectl,
        namespace: str,
        references: Sequence[str],
        labels: str,
        warn: Callable[[str], None],
        *,
        with_specs: bool = False,
    ) -> None:
        self.specs: dict[str, str] = {}  # by UID, for the pods whose manifest has one
        self.report = Report("pod")
        self._pods: dict[str, list[Pod]] = {}  # by node
        self._services = ServicePorts(kubectl, namespace, warn)
        namespaces = self._read_namespaces(kubectl, namespace, warn)
        names = set()
        for manifest, is_named in select_pods(kubectl, namespace, references, labels):
            pod = to_pod(manifest, namespaces)
            if pod.name not in names:
                names.add(pod.name)
                self._sort_in(pod, is_named)
            if with_specs and (spec := certain_spec(manifest)):
                self.specs[pod.uid] = sys.intern(json.dumps(to_document(spec)))
        if not names:
            place = f"in namespace {namespace}" if namespace else "in the cluster"
            raise UsageError(f"no matching pods found {place}", "check -n and -l, or use -A for all namespaces")
        try:
            nodes = read_nodes(kubectl)
        except PermissionMissing:
            nodes = {}  # a Job finds out the same, only later
        for node in [node for node in self._pods if text_at(nodes, node, "problem")]:
            self.add(NodeResult(node, problem=nodes[node]["problem"], remedy="check the node with kubectl describe"))

    @staticmethod
    def _read_namespaces(kubectl: Kubectl, name: str, warn: Callable[[str], None]) -> dict[str, Object]:
        try:
            namespaces = [kubectl.get(name, f"namespace/{name}")] if name else kubectl.list("namespaces")
            return {
                text_at(namespace, "metadata", "name"): {"metadata": mapping_at(namespace, "metadata")}
                for namespace in namespaces
            }
        except PermissionMissing as error:
            warn(f"a pod that only its namespace's labels assign to a mesh will look like any other: {error.message}")
            return {}

    def _sort_in(self, pod: Pod, is_named: bool) -> None:
        if pod.idle and is_named:
            self._add_pod(pod, Checkup(failure=pod.idle))
        elif pod.idle or (pod.is_host_network and not is_named):
            self.report.skip(pod.name, pod.idle or "uses the node's network", node=pod.node)
        elif pod.obstacle and not pod.gate:
            self._add_pod(pod, Checkup(failure=pod.obstacle))
        else:
            self._pods.setdefault(pod.node, []).append(pod)

    @property
    def subjects(self) -> dict[str, list[str]]:
        return {node: list(dict.fromkeys(map(_subject, pods))) for node, pods in sorted(self._pods.items())}

    def add(self, result: NodeResult) -> None:
        for pod in self._pods.pop(result.node):
            entry = result.entries.get(_subject(pod))
            if pod.gate:
                self._add_pod(pod, explain_wait(pod.gate, entry.checkup if entry else Checkup(failure=NOT_CHECKED)))
                continue
            checkup = _with_manifest(pod, entry.checkup) if entry else Checkup(failure=NOT_CHECKED)
            checkup = replace(checkup, problems=(*self._services.problems(pod, checkup), *checkup.problems))
            self._add_pod(pod, _with_troubles(pod, checkup))
        if result.problem:
            self.report.add_gap(result.node, result.problem, result.remedy)

    def _add_pod(self, pod: Pod, checkup: Checkup) -> None:
        mesh = checkup.mesh or pod.membership.mesh
        if mesh == "meshnet" and pod.membership.mesh:  # meshnet also writes the rules for other meshes' sidecars
            mesh = ISTIO_SIDECAR if pod.membership.mesh == "Istio" else pod.membership.mesh
        self.report.add(pod.name, replace(checkup, mesh=mesh), node=pod.node)


def _subject(pod: Pod) -> str:
    return wire.NODE if pod.is_host_network else pod.uid


def _with_troubles(pod: Pod, checkup: Checkup) -> Checkup:
    if checkup.failure:
        return checkup
    return replace(checkup, problems=(*checkup.problems, *(to_problem(trouble, checkup) for trouble in pod.troubles)))


def _with_manifest(pod: Pod, checkup: Checkup) -> Checkup:
    if checkup.failure or pod.is_host_network:
        return checkup
    if pod.addresses and checkup.addresses and set(pod.addresses).isdisjoint(checkup.addresses):
        return Checkup(failure="its processes are in a network namespace without the pod's address")
    membership = pod.membership
    is_certain = not any(entry.kind in ("rules", "sockets", "paths") for entry in checkup.unseen)
    # Without a mesh's rules, doctor can only guess from an idle proxy. The manifest knows.
    others = [problem for problem in checkup.problems if problem.kind != "not-redirected" or checkup.mesh]
    # Rules that redirect to a dead proxy have a finding of their own.
    is_explained = any(
        problem.severity == "error" and (checkup.mesh or problem.kind in DEAD_PROXY) for problem in others
    )
    if not membership.evidence or checkup.is_redirected or is_explained or not is_certain:
        return checkup
    summary = f"the pod should be in the mesh ({membership.mesh}), but no traffic is redirected"
    problem = Problem("error", "not-redirected", summary, "", details=(membership.evidence,))
    return replace(checkup, problems=(problem, *others))
