"""Finds pods that should be intercepted but are not, and reports, repairs, labels or evicts them.

A pod that was created while the plugin was not installed has no rules. With Istio's validation container, it stays
Pending. Without one, it runs normally, but its traffic silently bypasses the proxy.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal

from meshnet.cni.agent.evictions import Evictor
from meshnet.cni.agent.pod_watch import PodWatch
from meshnet.cni.agent.waiting import find_closed_gate, has_started
from meshnet.cni.install.node import credentials_path, installed_config
from meshnet.cni.install.paths import NodePaths
from meshnet.cni.kubernetes import Api
from meshnet.cni.plugin import traffic
from meshnet.cni.plugin.child import run_in_child
from meshnet.cni.plugin.config import Config
from meshnet.cni.plugin.limits import Deadline
from meshnet.cni.plugin.pod_netns import run_in_netns
from meshnet.cni.plugin.selection import Decision, decide_for_running_pod
from meshnet.cni.plugin.traffic import Drift
from meshnet.cni.protocol import BAD_NAMESPACE
from meshnet.cni.sandboxes import Sandbox, SandboxIndex
from meshnet.core.model.errors import CniError, MeshnetError
from meshnet.core.model.value import replace
from meshnet.core.reconciler.session import BackendOption, Session
from meshnet.judge import untouched

Policy = Literal["waiting", "report", "apply", "label", "delete"]
State = Literal["captured", "drifted", "repaired", "labelled", "deleted", "unknown"]

API_TIMEOUT_SECONDS = 15.0
CHILD_MEMORY_BYTES = 128 * 1024 * 1024
"""Limit for each of the up to five processes that check a pod.

Their total must fit in ``manifests.REPAIR_MEMORY_LIMIT``, or Kubernetes kills the whole container.
"""

MAX_DIFFERENCES = 100
"""Per pod. A hostile pod can create any number of differences."""

POLICIES: tuple[Policy, ...] = ("report", "apply", "label", "delete")
ALL_POLICIES: tuple[Policy, ...] = (*POLICIES, "waiting")
"""The last is like "apply", but looks only at the pods that can't start without their rules."""

APPLYING_POLICIES = ("apply", "waiting")
VALIDATION_CONTAINER = "istio-validation"
UNCAPTURED_LABEL = "cni.meshnet/uncaptured"
STATES_WITH_CORRECT_RULES = ("captured", "repaired")


@dataclass(frozen=True, slots=True)
class PodReport:
    """The result of checking one pod that should be intercepted.

    ``state`` is "captured" if the pod's rules treat traffic as its spec says, and "drifted" if they do not. ``details``
    summarises the differences, or explains why the state is "unknown". ``drift`` is what the judge has found.
    """

    namespace: str
    name: str
    state: State
    details: str = ""
    drift: Drift = dataclasses.field(default_factory=Drift, compare=False)

    @property
    def has_correct_rules(self) -> bool:
        return self.state in STATES_WITH_CORRECT_RULES


def repair_node(
    paths: NodePaths, node: str, policy: Policy, evictor: Evictor, watch: PodWatch | None = None
) -> list[PodReport]:
    """Check the node's pods against the installed plugin's configuration, and apply ``policy`` to broken pods.

    With ``watch``, the pods come from there. Raises ToolError if the plugin is not installed, and CniError if the pods
    cannot be listed.
    """
    config = installed_config(paths, any_network=True)
    credentials = credentials_path(config, paths.root)
    list_pods = partial(watch.list_pods, credentials) if watch else None
    return repair(Api(credentials), config, node, policy, paths.root, evictor, list_pods)


def repair(
    api: Api,
    config: Config,
    node: str,
    policy: Policy,
    root: str = "",
    evictor: Evictor | None = None,
    list_pods: Callable[[str], list[dict[str, Any]]] | None = None,
) -> list[PodReport]:
    """Check each pod that should be intercepted, apply the policy, and return reports sorted by pod name.

    ``root`` is where the node's file system is mounted. Reuse one ``evictor`` across calls, because it remembers recent
    evictions. Raises CniError if the pods cannot be listed. An error that affects one pod goes into that pod's report.
    """
    list_pods = list_pods or api.list_pods
    with Deadline("listing the node's pods", API_TIMEOUT_SECONDS):
        pods = sorted(list_pods(node), key=_pod_identity)
    evictor = evictor or Evictor()
    evictor.start_round(uid for _, _, uid in map(_pod_identity, pods))
    if policy == "waiting" and not any(map(find_closed_gate, pods)):
        return []  # the usual round, which need not read the node's records
    sandbox_index = SandboxIndex(root, config.state_dir)
    reports = []
    for pod in pods:
        if _should_check(pod, policy, sandbox_index):
            report = _check_pod(config, pod, sandbox_index, apply=policy in APPLYING_POLICIES)
            reports.append(_enforce_policy(api, pod, report, policy, evictor))
    return [report for report in reports if report is not None]


def _check_pod(config: Config, pod: dict[str, Any], sandbox_index: SandboxIndex, *, apply: bool) -> PodReport | None:
    """Compare a pod's rules with its spec and, if ``apply`` is set, fix them.

    Returns None if the pod is not meant to be intercepted.
    """
    namespace, name, uid = _pod_identity(pod)
    if namespace in config.exclude_namespaces:
        return None
    report = PodReport(namespace, name, state="captured")  # the state of a pod whose rules are correct
    try:
        recorded_spec = sandbox_index.recorded_spec(f"{namespace}/{name}", uid)
        decision = decide_for_running_pod(config, pod, f"{namespace}/{name}", recorded_spec)
        if decision.spec is None:
            return None
        pod_sandboxes = sandbox_index.find(f"{namespace}/{name}", uid)
        if not pod_sandboxes:
            return replace(report, state="unknown", details="network namespace not found in the runtime's records")
        backend = config.backend if apply else None
        is_starting = _is_validating(pod)
        results = [_check_sandbox(sandbox_index, sandbox, decision, is_starting, backend) for sandbox in pod_sandboxes]
        state, drift = max(results, key=lambda result: ("captured", "repaired", "drifted").index(result[0]))
        details = _summarise(drift)
        if drift and is_starting:
            details = f"stuck in {VALIDATION_CONTAINER}: {details}"
        return replace(report, state=state, details=details, drift=drift)
    except MeshnetError as error:
        return replace(report, state="unknown", details=error.message)


def _check_sandbox(
    sandbox_index: SandboxIndex, sandbox: Sandbox, decision: Decision, is_starting: bool, backend: BackendOption | None
) -> tuple[State, Drift]:
    """Return the state of one of a pod's network namespaces, and its drift. With a ``backend``, repair it."""
    drift = _run_in_sandbox(sandbox_index, sandbox, partial(_find_drift, decision, is_starting))
    if not drift:
        return "captured", drift
    if backend is None or not drift.differences:  # the same rules again would change nothing
        return "drifted", drift
    remaining = _run_in_sandbox(sandbox_index, sandbox, partial(_apply_and_find_drift, decision), backend)
    return ("drifted", remaining) if remaining else ("repaired", drift)


def _summarise(drift: Drift) -> str:
    differences = drift.differences
    summary = "".join(differences[:1])
    if len(differences) > 1:
        summary = f'{len(differences)} differences, such as "{summary}"'
    return "; ".join(filter(None, (drift.diversion or summary, drift.warning)))


def _enforce_policy(
    api: Api, pod: dict[str, Any], report: PodReport | None, policy: Policy, evictor: Evictor
) -> PodReport | None:
    """Apply the "label" or "delete" policy to a pod, and return the updated report.

    The "delete" policy evicts pods whose rules have drifted from their spec. ``report`` is None for a pod outside the
    mesh.
    """
    try:
        if policy == "label":
            return _update_label(api, pod, report)
        if policy != "delete" or report is None or report.state != "drifted":
            return report
        if report.drift.differences:
            refusal_reason = evictor.evict(api, pod, only_once=bool(report.drift.diversion))  # empty if it was evicted
        else:
            refusal_reason = "a new pod would get the same rules from meshnet"
        if refusal_reason:
            return replace(report, details=f"{report.details}; not deleted because {refusal_reason}")
        return replace(report, state="deleted", details=f"rules had drifted ({report.details})")
    except CniError as error:
        if report is None:
            return None
        return replace(report, details=f"{error}; {report.details}" if report.details else str(error))


def _update_label(api: Api, pod: dict[str, Any], report: PodReport | None) -> PodReport | None:
    """Add the warning label if the pod's rules are missing or wrong, otherwise remove the label.

    Returns the updated report. ``report`` is None for a pod that should not be intercepted.
    """
    if report is not None and report.state == "unknown":
        return report
    drifted = report is not None and report.state == "drifted"
    has_label = UNCAPTURED_LABEL in (pod["metadata"].get("labels") or {})
    if drifted != has_label:
        namespace, name, _ = _pod_identity(pod)
        with Deadline("labelling the pod", API_TIMEOUT_SECONDS):
            api.label(namespace, name, {UNCAPTURED_LABEL: "true" if drifted else None})
    return replace(report, state="labelled") if report is not None and drifted else report


def _run_in_sandbox(
    sandbox_index: SandboxIndex,
    sandbox: Sandbox,
    action: Callable[[Session], list[str]],
    backend: BackendOption = "auto",
) -> Drift:
    """Run ``action`` in a child process, so that a huge rule set cannot exhaust the agent's memory or time."""
    with sandbox_index.open(sandbox) as namespace:
        if namespace.is_current or namespace.is_initial:
            raise CniError(BAD_NAMESPACE, "skipped: the pod does not have its own network namespace")
        job = partial(run_in_netns, namespace, action, backend)
        return Drift.from_lines(run_in_child("checking the pod's rules", job, CHILD_MEMORY_BYTES))


def _find_drift(decision: Decision, is_starting: bool, session: Session) -> list[str]:
    """Return the lines of a ``Drift``."""
    spec = decision.spec_for(session.facts)
    if untouched.is_untouched(session, spec):
        return []
    drift = traffic.find_drift(session, spec, is_starting)
    return dataclasses.replace(drift, differences=drift.differences[:MAX_DIFFERENCES]).to_lines()


def _apply_and_find_drift(decision: Decision, session: Session) -> list[str]:
    session.apply(decision.spec_for(session.facts))
    return _find_drift(decision, True, session)


def _pod_identity(pod: dict[str, Any]) -> tuple[str, str, str]:
    """Return a pod's (namespace, name, uid)."""
    metadata = pod.get("metadata") or {}
    return (str(metadata.get("namespace", "")), str(metadata.get("name", "")), str(metadata.get("uid", "")))


def _should_check(pod: dict[str, Any], policy: Policy, sandbox_index: SandboxIndex) -> bool:
    if policy not in APPLYING_POLICIES or find_closed_gate(pod) is None:
        return policy != "waiting" and _has_network(pod)
    namespace, name, uid = _pod_identity(pod)
    return _has_network(pod) or bool(sandbox_index.find(f"{namespace}/{name}", uid))


def _has_network(pod: dict[str, Any]) -> bool:
    """Return whether the runtime has finished setting up the pod's network, and the pod still needs it."""
    status = pod.get("status") or {}
    if (pod.get("metadata") or {}).get("deletionTimestamp") or status.get("phase") not in ("Pending", "Running"):
        return False
    # A Pending pod may be in the middle of ADD. No container starts before that has finished.
    containers = (*(status.get("initContainerStatuses") or ()), *(status.get("containerStatuses") or ()))
    return status["phase"] == "Running" or any(map(has_started, containers))


def _is_validating(pod: dict[str, Any]) -> bool:
    """Return whether the pod has a validation container that has not succeeded."""
    return any(
        container.get("name") == VALIDATION_CONTAINER
        and ((container.get("state") or {}).get("terminated") or {}).get("exitCode") != 0
        for container in (pod.get("status") or {}).get("initContainerStatuses") or ()
    )
