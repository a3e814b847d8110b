"""Finds running pods of a node that should be captured and are not, and does about it what the policy says.

A pod that started while the plugin wasn't in the chain runs on, and its traffic goes past the proxy; nobody is told.
"""

from __future__ import annotations

from functools import partial

from meshnet.cni.child import in_child
from meshnet.cni.evictions import Evictions
from meshnet.cni.kubernetes import Api
from meshnet.cni.limits import Deadline
from meshnet.cni.node import access_of, installed_config
from meshnet.cni.protocol import BAD_NAMESPACE
from meshnet.cni.sandboxes import Sandboxes
from meshnet.cni.selection import of_manifest
from meshnet.cni.visit import visit
from meshnet.model.errors import CniError, MeshnetError
from meshnet.model.value import replace, value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any, Literal

    from meshnet.cni.config import Config
    from meshnet.cni.places import Places
    from meshnet.cni.sandboxes import Sandbox
    from meshnet.model.spec import Spec
    from meshnet.reconciler.session import BackendOption, Session

    Policy = Literal["report", "apply", "label", "delete"]
    State = Literal["captured", "drifted", "repaired", "labelled", "deleted", "unknown"]

API_SECONDS = 15.0
MEMORY = 128 * 1024 * 1024
"""Bytes for each of at most five processes that look at a pod. Together they have to fit into the agent's container
(``manifests.REPAIR_MEMORY``), since Kubernetes ends all of it otherwise."""

MOST_DIFFERENCES = 100
"""Of each pod: it decides how many there are."""

POLICIES: tuple[Policy, ...] = ("report", "apply", "label", "delete")
LABEL = "cni.meshnet/uncaptured"
GOOD = ("captured", "repaired")


@value
class Checked:
    """One pod that should be captured. ``details``: how many differences, or why it couldn't be seen."""

    namespace: str
    name: str
    state: State
    details: str = ""

    @property
    def good(self) -> bool:
        return self.state in GOOD


def repair_node(places: Places, node: str, policy: Policy, evictions: Evictions) -> list[Checked]:
    """Look at the running pods of a node with the configuration of the plugin there. ToolError, CniError."""
    config = installed_config(places)
    return repair(Api(access_of(config, places.root)), config, node, policy, places.root, evictions)


def repair(
    api: Api, config: Config, node: str, policy: Policy, root: str = "", evictions: Evictions | None = None
) -> list[Checked]:
    """Look at every running pod of a node that the plugin selects, in the order of their names.

    ``root`` is where the node's file system is mounted. Pass the same ``evictions`` each time. CniError when the API
    can't be asked; what goes wrong with one pod is said of that pod alone.
    """
    with Deadline("listing the node's pods", API_SECONDS):
        pods = sorted(api.pods_of(node), key=_key)
    evictions = evictions or Evictions()
    evictions.start_round(_key(pod)[2] for pod in pods)
    sandboxes = Sandboxes(root, config.state_folder)
    found = []
    for pod in pods:
        if _is_running(pod):
            checked = _look(config, pod, sandboxes, apply=policy == "apply")
            found.append(_act(api, pod, checked, policy, evictions))
    return [checked for checked in found if checked is not None]


def _look(config: Config, pod: dict[str, Any], sandboxes: Sandboxes, *, apply: bool) -> Checked | None:
    """Compare a pod's rules with its spec, and ``apply`` the spec if they differ. None if the pod isn't selected."""
    namespace, name, uid = _key(pod)
    if namespace in config.exclude_namespaces:
        return None
    checked = Checked(namespace, name, "captured")
    try:
        spec = of_manifest(config, pod, f"{namespace}/{name}", "the pod's manifest").spec
        if spec is None:
            return None
        found = sandboxes.of(f"{namespace}/{name}", uid)
        if not found:
            return replace(checked, state="unknown", details="the runtime has recorded no network namespace of it")
        drift = _in_each(sandboxes, found, lambda session: _differences(session, spec))
        if not drift:
            return checked
        state: State = "drifted"
        if apply:
            left = _in_each(sandboxes, found, lambda session: _applied(session, spec), config.backend)
            state, drift = ("drifted", left) if left else ("repaired", drift)
        count = drift[0] if len(drift) == 1 else f"{len(drift)} differences, the first: {drift[0]}"
        return replace(checked, state=state, details=count)
    except MeshnetError as error:
        return replace(checked, state="unknown", details=error.message)


def _act(
    api: Api, pod: dict[str, Any], checked: Checked | None, policy: Policy, evictions: Evictions
) -> Checked | None:
    """Ask the API for what the policy says, and return what came of it."""
    try:
        if policy == "label":
            return _label(api, pod, checked)
        if policy != "delete" or checked is None or checked.state != "drifted":
            return checked
        if refusal := evictions.evict(api, pod):
            return replace(checked, details=f"not deleted, {refusal}; {checked.details}")
        return replace(checked, state="deleted")
    except CniError as error:
        problem = "; ".join(text for text in (str(error), checked.details if checked else "") if text)
        return replace(checked, details=problem) if checked else None


def _label(api: Api, pod: dict[str, Any], checked: Checked | None) -> Checked | None:
    """Label a pod that isn't intercepted but should be, and remove the label from others."""
    if checked is not None and checked.state == "unknown":
        return checked
    drifted = checked is not None and checked.state == "drifted"
    if drifted != (LABEL in (pod["metadata"].get("labels") or {})):
        with Deadline("labelling the pod", API_SECONDS):
            api.label(*_key(pod)[:2], {LABEL: "true" if drifted else None})
    return replace(checked, state="labelled") if checked is not None and drifted else checked


def _in_each(
    sandboxes: Sandboxes, found: list[Sandbox], work: Callable[[Session], list[str]], backend: BackendOption = "auto"
) -> list[str]:
    """Work in children: a pod with a million rules must not use up the agent's memory, nor the time of other pods."""
    lines = []
    for sandbox in found:
        with sandboxes.open(sandbox) as namespace:
            if namespace.is_current or namespace.is_initial:
                raise CniError(BAD_NAMESPACE, "it has the network namespace of this agent")
            lines += in_child("looking at the pod's rules", partial(visit, namespace, work, backend), MEMORY)
    return lines


def _differences(session: Session, spec: Spec) -> list[str]:
    return list(session.changes(spec).differences[:MOST_DIFFERENCES])


def _applied(session: Session, spec: Spec) -> list[str]:
    """Apply the spec and return what still differs, such as a rule of the pod that comes before all others."""
    session.apply(spec)
    return _differences(session, spec)


def _key(pod: dict[str, Any]) -> tuple[str, str, str]:
    metadata = pod.get("metadata") or {}
    return (str(metadata.get("namespace", "")), str(metadata.get("name", "")), str(metadata.get("uid", "")))


def _is_running(pod: dict[str, Any]) -> bool:
    status, metadata = pod.get("status") or {}, pod.get("metadata") or {}
    return status.get("phase") == "Running" and not metadata.get("deletionTimestamp")
