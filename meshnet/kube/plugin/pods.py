"""Select pods as kubectl does, and keep only what the plugin needs of each."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from meshnet.core.model.errors import UsageError
from meshnet.core.model.text import printable
from meshnet.kube.membership import Membership, find_membership
from meshnet.kube.objects import Object, all_containers, mapping_at, objects_at, text_at, value_at
from meshnet.kube.plugin.endpoints import port_key
from meshnet.kube.plugin.health import Trouble, find_troubles
from meshnet.kube.plugin.kubectl import Kubectl
from meshnet.kube.plugin.own_spec import spec_text
from meshnet.kube.plugin.waiting import failing_gate

UID = re.compile(r"[0-9a-f-]{32,36}")
SANDBOXED_RUNTIME = re.compile("kata|gvisor|runsc")
OPERATORS = {
    "In": "{key} in ({values})",
    "NotIn": "{key} notin ({values})",
    "Exists": "{key}",
    "DoesNotExist": "!{key}",
}


class Pod(NamedTuple):
    """What the plugin needs to know about a pod.

    ``name`` includes the namespace. ``idle`` says why it needs no check, and ``obstacle`` why it can't get one.
    ``gate`` is the container in which it waits for its rules, if any.
    """

    name: str
    node: str
    uid: str
    addresses: tuple[str, ...]
    membership: Membership
    is_host_network: bool
    idle: str
    obstacle: str
    troubles: tuple[Trouble, ...]
    spec: str
    labels: Object
    named_ports: tuple[tuple[str, tuple[str, object]], ...]
    gate: str = ""

    @property
    def advertises_mutual_tls(self) -> bool:
        """Whether it has the label that makes Istio's other sidecars call it with mutual TLS."""
        return self.labels.get("security.istio.io/tlsMode") == "istio"


def to_pod(pod: Object, namespaces: dict[str, Object]) -> Pod:
    namespace = text_at(pod, "metadata", "namespace")
    node = text_at(pod, "spec", "nodeName")
    # A static pod's cgroup is named after its file's hash, not after the mirror pod.
    uids = (text_at(pod, "metadata", "annotations", "kubernetes.io/config.mirror"), text_at(pod, "metadata", "uid"))
    uid = next((uid for uid in uids if UID.fullmatch(uid)), "") if _is_static(pod) else uids[1]
    phase = text_at(pod, "status", "phase")
    if phase in ("Succeeded", "Failed"):
        idle = "finished"
    elif not node:
        idle = "not scheduled"
    else:
        idle = ""
    return Pod(
        f"{namespace}/{text_at(pod, 'metadata', 'name')}",
        sys.intern(node),
        uid,
        tuple(text_at(entry, "ip") for entry in objects_at(pod, "status", "podIPs")),
        find_membership(pod, namespaces.get(namespace, {})),
        value_at(pod, "spec", "hostNetwork") is True,
        "terminating" if value_at(pod, "metadata", "deletionTimestamp") else idle,
        _obstacle(pod, phase) if UID.fullmatch(uid) else "it has an invalid UID",
        find_troubles(pod),
        sys.intern(spec_text(pod)),
        {sys.intern(key): sys.intern(str(text)) for key, text in mapping_at(pod, "metadata", "labels").items()},
        tuple(
            (text_at(port, "name"), (port_key(port)[1].lower(), port.get("containerPort")))
            for container in all_containers(pod)
            for port in objects_at(container, "ports")
            if "name" in port
        ),
        failing_gate(pod) if UID.fullmatch(uid) and not _is_sandboxed(pod) else "",
    )


def _is_static(pod: Object) -> bool:
    return any(owner.get("kind") == "Node" for owner in objects_at(pod, "metadata", "ownerReferences"))


def _is_sandboxed(pod: Object) -> bool:
    return SANDBOXED_RUNTIME.search(text_at(pod, "spec", "runtimeClassName")) is not None


def _obstacle(pod: Object, phase: str) -> str:
    if _is_sandboxed(pod):
        return "its runtime has a network stack of its own"
    if phase != "Pending":
        return ""
    # Its rules may be yet to come, so their absence would prove nothing.
    statuses = objects_at(pod, "status", "initContainerStatuses") + objects_at(pod, "status", "containerStatuses")
    for status in statuses:
        reason = text_at(status, "state", "waiting", "reason") or text_at(status, "state", "terminated", "reason")
        if reason not in ("", "Completed", "PodInitializing"):
            return printable(f"not started: {text_at(status, 'name')} is in {reason}", 200)
    return "not started"


def select_pods(
    kubectl: Kubectl, namespace: str, references: Sequence[str], labels: str
) -> Iterator[tuple[Object, bool]]:
    """Yield each pod, and whether the user named it. An empty ``namespace`` means all."""
    if not references:
        yield from ((pod, False) for pod in kubectl.list("pods", namespace, labelSelector=labels))
    for reference in references:
        target = kubectl.get(namespace, reference if "/" in reference else f"pod/{reference}")
        if target.get("kind") == "Pod":
            yield target, True
        else:
            selector = ",".join(filter(None, (_selector(target, reference), labels)))
            yield from ((pod, False) for pod in kubectl.list("pods", namespace, labelSelector=selector))


def _selector(workload: Object, reference: str) -> str:
    selector = mapping_at(workload, "spec", "selector")
    is_plain = all(isinstance(value, str) for value in selector.values())  # as in a Service
    labels = selector if is_plain else mapping_at(selector, "matchLabels")
    terms = [f"{key}={value}" for key, value in labels.items()]
    for term in objects_at(selector, "matchExpressions"):
        if text_at(term, "operator") not in OPERATORS:
            raise UsageError(f"{reference} has an invalid selector", "select its pods with -l")
        terms.append(OPERATORS[term["operator"]].format(key=term.get("key"), values=",".join(term.get("values") or ())))
    if not terms:
        raise UsageError(f"{reference} has no pod selector", "name a pod or a workload such as deploy/web, or use -l")
    return ",".join(terms)
