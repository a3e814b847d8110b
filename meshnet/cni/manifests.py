"""What a cluster needs to have the plugin on its nodes, as plain data in Kubernetes' own forms."""

from __future__ import annotations

import hashlib
import json

from meshnet.cni.config import STATE_FOLDER
from meshnet.cni.places import Places
from meshnet.cni.sandboxes import RESULTS
from meshnet.kernel.locks import LOCK_DIRECTORIES
from meshnet.kernel.netns import NETNS_DIRECTORIES
from meshnet.model.facts import NODE_VARIABLE
from meshnet.model.value import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from typing import Any

NAME = "meshnet-cni"
AGENT = f"{NAME}-agent"
"""The agent's service account. That of the plugin has the plugin's name."""

HOST = "/host"
PACKED = "/opt/meshnet/meshnet-cni"
"""Where the image of ``scripts/Containerfile`` has the packed plugin."""

REPAIR_MEMORY = "1Gi"
"""Only needed while a pod with very many rules is looked at."""

LOCKS = LOCK_DIRECTORIES[0]

SETTINGS = "cni.meshnet/settings"
"""An annotation of the agent's pods: a digest of their settings."""

NO_SIDECAR = {"sidecar.istio.io/inject": "false"}

HIGHEST_PRIORITY = 1_000_000_000
"""What a class of one's own may have at most; above it are the system's. A node without the plugin captures nothing."""


@value
class Cluster:
    """The words that differ from cluster to cluster. ``taint``: the key of a taint that is taken off a node that is
    ready; ``repair``: a policy of ``cni/repair``, or empty for none; ``interception``: the body of a spec; ``surge``:
    start a node's new agent before the old one ends, which Kubernetes does since 1.22."""

    image: str
    namespace: str = "kube-system"
    places: Places = Places()
    interception: dict[str, Any] | None = None
    exclude_namespaces: tuple[str, ...] = ("kube-system",)
    log_level: str = "info"
    backend: str = "auto"
    taint: str = ""
    repair: str = ""
    surge: bool = True


def manifests(cluster: Cluster) -> list[dict[str, Any]]:
    """The objects in the order in which they are to be made."""
    return [
        *_account(cluster, NAME, (), [_rule("pods", "get")]),
        *_account(cluster, AGENT, _own_rules(), _agent_rules(cluster)),
        _object(
            "scheduling.k8s.io/v1",
            "PriorityClass",
            None,
            value=HIGHEST_PRIORITY,
            globalDefault=False,
            description="Pods on a node without meshnet-cni run past their proxies.",
        ),
        _object("v1", "ConfigMap", cluster, data={"entry.json": _entry(cluster)}),
        _object("apps/v1", "DaemonSet", cluster, spec=_daemon_set(cluster)),
    ]


def removal(cluster: Cluster) -> list[dict[str, Any]]:
    """Return a DaemonSet that uninstalls the plugin. Its pods are ready on the nodes where that is done."""
    name = f"{NAME}-uninstall"
    labels = {"app.kubernetes.io/name": name}
    common = {"image": cluster.image, "imagePullPolicy": "IfNotPresent", "resources": _resources("10m", "64Mi")}
    pod = {
        **_on_node(cluster, {}),
        "automountServiceAccountToken": False,
        "terminationGracePeriodSeconds": 1,
        "initContainers": [
            {
                "name": "uninstall",
                "command": ["meshnet", "cni", "uninstall", *_node_options(cluster)],
                "securityContext": {"privileged": True, "runAsUser": 0},
                "volumeMounts": _node_mounts(cluster),
                **common,
            }
        ],
        "containers": [{"name": "done", "command": ["sleep", "infinity"], **common}],
    }
    template = {"metadata": {"labels": labels, "annotations": NO_SIDECAR}, "spec": pod}
    metadata = {"name": name, "namespace": cluster.namespace, "labels": labels}
    spec = {"selector": {"matchLabels": labels}, "template": template}
    return [{"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": metadata, "spec": spec}]


def init_container(image: str, words: list[str], *, needs_node: bool = False) -> dict[str, Any]:
    """The part of a Pod that writes its rules by itself: the capabilities that this takes, and none besides.

    ``needs_node``: it is told the node's addresses. Kubernetes before 1.29 refuses such a pod (``status.hostIPs``).
    """
    security = {
        "runAsUser": 0,
        "runAsGroup": 0,
        "runAsNonRoot": False,
        "privileged": False,
        "allowPrivilegeEscalation": False,
        "readOnlyRootFilesystem": True,
        "capabilities": {"drop": ["ALL"], "add": ["NET_ADMIN", "NET_RAW"]},
    }
    container = {
        "name": "meshnet-init",
        "image": image,
        "imagePullPolicy": "IfNotPresent",
        "command": ["meshnet-init", *words],
        **({"env": [_from_field(NODE_VARIABLE, "status.hostIPs")]} if needs_node else {}),
        "securityContext": security,
        "resources": _resources("10m", "64Mi"),
        # The legacy tools want a lock file, and the container's own file system is not to be written to.
        "volumeMounts": [{"name": "meshnet-run", "mountPath": "/run"}],
    }
    return {
        "spec": {
            "initContainers": [container],
            "volumes": [{"name": "meshnet-run", "emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}}],
        }
    }


def _entry(cluster: Cluster) -> str:
    entry: dict[str, Any] = {
        "excludeNamespaces": list(cluster.exclude_namespaces),
        "logLevel": cluster.log_level,
        "backend": cluster.backend,
        # The installer puts the kubeconfig's path in.
        "kubernetes": {"agent": f"{cluster.namespace}/{NAME}"},
    }
    if cluster.interception is not None:
        entry["interception"] = cluster.interception
    return json.dumps(entry, indent=2) + "\n"


def _account(
    cluster: Cluster, name: str, own_rules: Sequence[dict[str, Any]], rules: Sequence[dict[str, Any]]
) -> Iterator[dict[str, Any]]:
    """Yield a service account with what it may do in its own namespace and in the whole cluster."""
    yield _object("v1", "ServiceAccount", cluster, name)
    group = "rbac.authorization.k8s.io"
    subjects = [{"kind": "ServiceAccount", "name": name, "namespace": cluster.namespace}]
    for kind, place, allowed in (("Role", cluster, own_rules), ("ClusterRole", None, rules)):
        if allowed:
            role = {"apiGroup": group, "kind": kind, "name": name}
            yield _object(f"{group}/v1", kind, place, name, rules=list(allowed))
            yield _object(f"{group}/v1", f"{kind}Binding", place, name, roleRef=role, subjects=subjects)


def _own_rules() -> list[dict[str, Any]]:
    """Return what every agent needs: tokens for the plugin, and the news that its DaemonSet was deleted."""
    return [
        {**_rule("serviceaccounts/token", "create"), "resourceNames": [NAME]},
        {**_rule("daemonsets", "list", "watch", group="apps"), "resourceNames": [NAME]},
    ]


def _agent_rules(cluster: Cluster) -> list[dict[str, Any]]:
    """Return what the agent needs for its options."""
    rules = []
    if cluster.repair:
        rules.append(_rule("pods", "list", *(["patch"] if cluster.repair == "label" else [])))
    if cluster.repair == "delete":
        rules.append(_rule("pods/eviction", "create"))
    if cluster.taint:
        rules.append(_rule("nodes", "get", "patch"))
    return rules


def _rule(resource: str, *verbs: str, group: str = "") -> dict[str, Any]:
    return {"apiGroups": [group], "resources": [resource], "verbs": list(verbs)}


def _daemon_set(cluster: Cluster) -> dict[str, Any]:
    one_by_one = {"maxSurge": 1, "maxUnavailable": 0} if cluster.surge else {"maxUnavailable": 1}
    # Agents read their settings when they start, so other settings have to make other pods.
    settings = {SETTINGS: hashlib.sha256(_entry(cluster).encode()).hexdigest()[:16]}
    return {
        "selector": {"matchLabels": {"app.kubernetes.io/name": NAME}},
        "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": one_by_one},
        "template": {
            "metadata": {
                "labels": {"app.kubernetes.io/name": NAME},
                "annotations": NO_SIDECAR | settings,
            },
            "spec": _pod(cluster),
        },
    }


def _pod(cluster: Cluster) -> dict[str, Any]:
    folders = {}
    containers = [_installer(cluster)]
    if cluster.repair:
        folders = {"results": RESULTS, "attachments": STATE_FOLDER, "namespaces": NETNS_DIRECTORIES[0], "locks": LOCKS}
        containers.append(_repairer(cluster))
    pod = _on_node(cluster, folders)
    pod["volumes"].append({"name": "entry", "configMap": {"name": NAME}})
    return {
        "serviceAccountName": AGENT,
        "priorityClassName": NAME,
        **pod,
        "terminationGracePeriodSeconds": 60,  # an uninstallation waits for calls of the plugin
        "containers": containers,
    }


def _on_node(cluster: Cluster, folders: dict[str, str]) -> dict[str, Any]:
    """Return what has a pod run on every node and see its file system and some more of its folders."""
    host = {"name": "host", "hostPath": {"path": "/", "type": "Directory"}}
    folders = {"binaries": cluster.places.binaries, "networks": cluster.places.networks} | folders
    made = [{"name": name, "hostPath": {"path": path, "type": "DirectoryOrCreate"}} for name, path in folders.items()]
    return {
        # Not behind the network that it has a part in: it has to come up on a node whose network isn't ready.
        "hostNetwork": True,
        "tolerations": [{"operator": "Exists"}],
        "nodeSelector": {"kubernetes.io/os": "linux"},
        "volumes": [host, *made],
    }


def _node_options(cluster: Cluster) -> list[str]:
    return ["--root", HOST, "--binaries", cluster.places.binaries, "--networks", cluster.places.networks]


def _node_mounts(cluster: Cluster) -> list[dict[str, Any]]:
    return [
        {"name": "host", "mountPath": HOST, "readOnly": True},
        {"name": "binaries", "mountPath": HOST + cluster.places.binaries},
        {"name": "networks", "mountPath": HOST + cluster.places.networks},
    ]


def _installer(cluster: Cluster) -> dict[str, Any]:
    words = _node_options(cluster)
    taint = ["--remove-taint", cluster.taint, "--node", "$(NODE_NAME)"] if cluster.taint else []
    installing = ["--entry", "/etc/meshnet/entry.json", "--packed", PACKED]
    installing += ["--daemon-set", f"{cluster.namespace}/{NAME}"]
    return {
        "name": "installer",
        "image": cluster.image,
        "imagePullPolicy": "IfNotPresent",
        "command": ["meshnet", "cni", "watch", *words, *installing, *taint],
        "env": [_node_name()],
        "securityContext": {"privileged": True, "runAsUser": 0},  # STATUS makes a namespace and puts rules into it
        "readinessProbe": {
            "exec": {"command": ["meshnet", "cni", "ready", *words]},
            "initialDelaySeconds": 1,
            "periodSeconds": 10,
            "timeoutSeconds": 10,
        },
        "resources": _resources("20m", "64Mi", "128Mi"),
        "volumeMounts": [*_node_mounts(cluster), {"name": "entry", "mountPath": "/etc/meshnet", "readOnly": True}],
    }


def _repairer(cluster: Cluster) -> dict[str, Any]:
    words = ["--root", HOST, "--networks", cluster.places.networks, "--policy", cluster.repair]
    return {
        "name": "repair",
        "image": cluster.image,
        "imagePullPolicy": "IfNotPresent",
        "command": ["meshnet", "cni", "repair", *words, "--node", "$(NODE_NAME)", "--every", "60"],
        "env": [_node_name()],
        "securityContext": {"privileged": True, "runAsUser": 0},  # it enters every pod's namespace
        "resources": _resources("20m", "128Mi", REPAIR_MEMORY),
        "volumeMounts": [
            {"name": "networks", "mountPath": HOST + cluster.places.networks, "readOnly": True},
            {"name": "results", "mountPath": HOST + RESULTS, "readOnly": True},
            {"name": "attachments", "mountPath": HOST + STATE_FOLDER, "readOnly": True},
            {"name": "namespaces", "mountPath": HOST + NETNS_DIRECTORIES[0], "mountPropagation": "HostToContainer"},
            {"name": "locks", "mountPath": LOCKS},
        ],
    }


def _node_name() -> dict[str, Any]:
    return _from_field("NODE_NAME", "spec.nodeName")


def _from_field(name: str, field: str) -> dict[str, Any]:
    """An environment variable with what Kubernetes knows of the pod."""
    return {"name": name, "valueFrom": {"fieldRef": {"fieldPath": field}}}


def _resources(cpu: str, memory: str, most: str = "") -> dict[str, Any]:
    return {"requests": {"cpu": cpu, "memory": memory}, "limits": {"memory": most or memory}}


def _object(version: str, kind: str, cluster: Cluster | None, name: str = NAME, **more: Any) -> dict[str, Any]:
    metadata: dict[str, Any] = {"name": name}
    if cluster is not None:
        metadata["namespace"] = cluster.namespace
    metadata["labels"] = {"app.kubernetes.io/name": NAME}
    return {"apiVersion": version, "kind": kind, "metadata": metadata, **more}
