"""Builds the Kubernetes manifests that deploy the CNI plugin.

The agent is the DaemonSet pod that installs the plugin on each node.

Its pod behaves like this:

- Priority: ``system-node-critical``, so that a node under disk pressure admits the agent. With ``--profile gke``
  outside ``kube-system``, the manifests add the ResourceQuota that GKE requires for that.
- Mounts: The node's ``/`` is mounted read-only, with ``HostToContainer`` propagation, so the agent keeps no unmounted
  volume busy. ``/`` must be a shared mount, as it is under systemd. The installer's own root is read-only.
- Readiness: The node has this agent's plugin and entry, and the plugin can write rules. On k3s, the bundled iptables
  counts.
- Liveness: Fails if the installer has stalled for about five minutes, or repair for fifteen. An outage of the API
  server doesn't affect it.
- Repair's log: One line when a pod's state changes. The metrics are in that container's ``/run/meshnet-repair.prom``.
- Restarts: The agent exits if the node replaces a CNI directory, as a refresh of MicroK8s does, to get new mounts.
- API requests: It watches its DaemonSet and the node's pods. After a failure it waits for a random time, which grows
  to at most a minute.
- Certificates: A new cluster CA reaches the plugin's kubeconfig within 15 seconds of reaching the agent's pod.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from meshnet.cni.install import multus
from meshnet.cni.install.paths import PROFILES, NodePaths
from meshnet.cni.install.runtimes import BUNDLED_CONTAINERD_CONFIGS
from meshnet.cni.plugin.config import STATE_DIR
from meshnet.cni.sandboxes import RESULT_CACHE_DIR
from meshnet.core.kernel.netns import NETNS_DIRECTORIES
from meshnet.core.kernel.process.locks import LOCK_DIRECTORIES
from meshnet.core.model.facts import NODE_VARIABLE
from meshnet.core.model.names import SPEC_VARIABLE

NAME = "meshnet-cni"
AGENT_ACCOUNT = f"{NAME}-agent"
"""The agent's service account. The plugin's service account is called ``NAME``."""

HOST_ROOT = "/host"
PACKED_DIR = "/opt/meshnet/meshnet-cni"
"""Location of the self-contained plugin in the image built from ``scripts/Containerfile``."""

READY_FILE_VARIABLE = "MESHNET_READY_FILE"
READY_FILE = "/run/meshnet-ready"
HEARTBEAT_SUFFIX = ".alive"
WORKING_SUFFIX = ".working"

READINESS_CHECK = f'test -e "${READY_FILE_VARIABLE}{WORKING_SUFFIX}" || exec "$@"'
"""Runs its arguments only while the agent isn't ready, to print the reason. With an older image, they always decide."""

LIVENESS_CHECK = (
    f"import os, sys, time; path = os.environ['{READY_FILE_VARIABLE}'] + '{HEARTBEAT_SUFFIX}'; "
    "sys.exit(os.path.exists(path) and time.time() - os.path.getmtime(path) > 180)"
)
"""Fails if the agent's loop stalls for longer than its timeouts. An older image has no heartbeat, and passes."""

REPAIR_METRICS_FILE = "/run/meshnet-repair.prom"
REPAIR_LIVENESS_CHECK = f"import os, sys, time; sys.exit(time.time() - os.path.getmtime('{REPAIR_METRICS_FILE}') > 180)"
"""Fails unless a round has ended recently. Every round writes the metrics, even while the API server is down."""

REPAIR_MEMORY_LIMIT = "1Gi"
"""Only reached while checking a pod with a very large rule set."""

DEFAULT_REPAIR = "waiting"
NO_REPAIR = "none"
REPAIR_POLICY_VARIABLE = "MESHNET_REPAIR_POLICY"
WAITING_INTERVAL_SECONDS = 20
"""A round without a waiting pod only looks at the pods that the watch has reported."""

LOCK_DIR = LOCK_DIRECTORIES[0]

SETTINGS_ANNOTATION = "cni.meshnet/settings"
"""Holds a digest of the settings on the agent pods."""

NO_SIDECAR = {"sidecar.istio.io/inject": "false"}

HIGHEST_PRIORITY = 1_000_000_000
"""Of the PriorityClass that earlier agents name. Without that class, a rollback of the DaemonSet would start no pod."""

CRITICAL_PRIORITY = "system-node-critical"
"""Nothing is intercepted on a node until its agent has run, and under disk pressure only critical pods are admitted."""


@dataclass(frozen=True, slots=True)
class ClusterOptions:
    """The cluster-specific options for the manifests.

    ``interception`` holds the default spec fields for all pods. ``taint`` is the key of a taint to remove once a node
    is ready. ``repair`` is a ``meshnet cni repair`` policy, "none", or "" for the default. ``surge`` starts a node's
    new agent before the old one stops, which needs Kubernetes 1.22. The fields after it are the chart's values for the
    agent's pods, which ``scripts/chart/values.yaml`` describes.
    """

    image: str
    namespace: str = "kube-system"
    paths: NodePaths = NodePaths()
    interception: dict[str, Any] | None = None
    exclude_namespaces: tuple[str, ...] = ("kube-system",)
    log_level: str = "info"
    backend: str = "auto"
    taint: str = ""
    repair: str = ""
    surge: bool = True
    image_pull_secrets: tuple[str, ...] = ()
    image_pull_policy: str = "IfNotPresent"
    resources: dict[str, Any] | None = None
    repair_resources: dict[str, Any] | None = None
    node_selector: dict[str, str] | None = None
    affinity: dict[str, Any] | None = None
    tolerations: list[dict[str, Any]] | None = None
    pod_labels: dict[str, str] | None = None
    pod_annotations: dict[str, str] | None = None
    priority_class_name: str = ""

    @property
    def repair_policy(self) -> str:
        """The policy of the repair container, or "" if there is none."""
        return "" if self.repair == NO_REPAIR else self.repair or DEFAULT_REPAIR


def install_manifests(cluster: ClusterOptions) -> list[dict[str, Any]]:
    """Return the Kubernetes objects that install the plugin, in creation order."""
    agent_rules = [*_agent_namespace_rules(), *_openshift_rules(cluster)]
    network = ("k8s.cni.cncf.io/v1", "NetworkAttachmentDefinition", multus.NETWORK_NAMESPACE, multus.NETWORK_NAME)
    priority_class = _kubernetes_object(
        "scheduling.k8s.io/v1",
        "PriorityClass",
        namespace=None,
        value=HIGHEST_PRIORITY,
        globalDefault=False,
        description="For the meshnet-cni agent. Without it, pod traffic bypasses the sidecar proxies.",
    )
    return [
        *_service_account_objects(cluster, NAME, namespace_rules=(), cluster_rules=[_rbac_rule("pods", "get")]),
        *_service_account_objects(cluster, AGENT_ACCOUNT, agent_rules, _agent_cluster_rules(cluster)),
        *([] if cluster.priority_class_name else [priority_class]),
        *_quota_objects(cluster),
        _kubernetes_object("v1", "ConfigMap", cluster.namespace, data={"entry.json": _plugin_config_json(cluster)}),
        _kubernetes_object("apps/v1", "DaemonSet", cluster.namespace, spec=_daemon_set_spec(cluster)),
        *([_kubernetes_object(*network)] if cluster.paths.multus else []),
    ]


def uninstall_manifests(cluster: ClusterOptions) -> list[dict[str, Any]]:
    """Return a DaemonSet that uninstalls the plugin. Each pod becomes ready once its node is clean."""
    name = f"{NAME}-uninstall"
    labels = {"app.kubernetes.io/name": name}
    container_defaults = {
        "image": cluster.image,
        "imagePullPolicy": cluster.image_pull_policy,
        "resources": cluster.resources or _resources("10m", "64Mi"),
    }
    pod = {
        **_node_pod_spec(cluster, extra_host_paths={}),
        "automountServiceAccountToken": False,
        "terminationGracePeriodSeconds": 1,
        "initContainers": [
            {
                "name": "uninstall",
                "command": ["meshnet", "cni", "uninstall", *_path_arguments(cluster)],
                "securityContext": {"privileged": True, "runAsUser": 0},
                "volumeMounts": _node_mounts(cluster),
                **container_defaults,
            }
        ],
        "containers": [{"name": "done", "command": ["sleep", "infinity"], **container_defaults}],
    }
    account_objects = []
    if rules := _openshift_rules(cluster):
        account_objects = list(_service_account_objects(cluster, name, rules, cluster_rules=()))
        pod["serviceAccountName"] = name
    template = {"metadata": _pod_metadata(cluster, labels, NO_SIDECAR), "spec": pod}
    metadata = {"name": name, "namespace": cluster.namespace, "labels": labels}
    spec = {"selector": {"matchLabels": labels}, "template": template}
    return [*account_objects, {"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": metadata, "spec": spec}]


def init_container(
    image: str, arguments: list[str], *, needs_node_ips: bool = False, spec_text: str = ""
) -> dict[str, Any]:
    """Return a Pod fragment with an init container that runs ``meshnet-init`` with minimal capabilities.

    With ``needs_node_ips``, the container gets the node's addresses from ``status.hostIPs`` (Kubernetes 1.29 or later).
    """
    variables = []
    if needs_node_ips:
        variables.append(_env_from_field(NODE_VARIABLE, "status.hostIPs"))
    if spec_text:
        escaped_text = spec_text.replace("$", "$$")  # the kubelet would expand $(NAME)
        variables.append({"name": SPEC_VARIABLE, "value": escaped_text})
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
        "command": ["meshnet-init", *arguments],
        **({"env": variables} if variables else {}),
        "securityContext": security,
        "resources": _resources("10m", "64Mi"),
        # iptables-legacy needs a lock file in /run, and the root file system is read-only.
        "volumeMounts": [{"name": "meshnet-run", "mountPath": "/run"}],
    }
    return {
        "spec": {
            "initContainers": [container],
            "volumes": [{"name": "meshnet-run", "emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}}],
        }
    }


def _plugin_config_json(cluster: ClusterOptions) -> str:
    """Return the plugin's configuration as JSON, for the agent's ConfigMap."""
    entry: dict[str, Any] = {
        "excludeNamespaces": list(cluster.exclude_namespaces),
        "logLevel": cluster.log_level,
        "backend": cluster.backend,
        # On each node, the agent adds a "kubeconfig" key to this section.
        "kubernetes": {"agent": f"{cluster.namespace}/{NAME}"},
    }
    if cluster.interception:
        entry["interception"] = cluster.interception
    return json.dumps(entry, indent=2, sort_keys=True) + "\n"  # sorted as by Helm, so that both get the same digest


def _service_account_objects(
    cluster: ClusterOptions,
    name: str,
    namespace_rules: Sequence[dict[str, Any]],
    cluster_rules: Sequence[dict[str, Any]],
) -> Iterator[dict[str, Any]]:
    """Yield a ServiceAccount, plus the roles and bindings that grant it the given RBAC rules."""
    yield _kubernetes_object("v1", "ServiceAccount", cluster.namespace, name)
    group = "rbac.authorization.k8s.io"
    subjects = [{"kind": "ServiceAccount", "name": name, "namespace": cluster.namespace}]
    for kind, namespace, rules in (("Role", cluster.namespace, namespace_rules), ("ClusterRole", None, cluster_rules)):
        if rules:
            role = {"apiGroup": group, "kind": kind, "name": name}
            yield _kubernetes_object(f"{group}/v1", kind, namespace, name, rules=list(rules))
            yield _kubernetes_object(f"{group}/v1", f"{kind}Binding", namespace, name, roleRef=role, subjects=subjects)


def _quota_objects(cluster: ClusterOptions) -> list[dict[str, Any]]:
    """Return the ResourceQuota without which GKE admits critical pods only in kube-system."""
    is_gke = cluster.paths == PROFILES["gke"] or cluster.paths.profile == "gke"
    if not is_gke or cluster.namespace == "kube-system" or cluster.priority_class_name:
        return []
    scope = {"scopeName": "PriorityClass", "operator": "In", "values": [CRITICAL_PRIORITY]}
    spec = {"hard": {"pods": "100k"}, "scopeSelector": {"matchExpressions": [scope]}}
    return [_kubernetes_object("v1", "ResourceQuota", cluster.namespace, spec=spec)]


def _agent_namespace_rules() -> list[dict[str, Any]]:
    """Return the RBAC rules that let the agent create tokens for the plugin and watch its own DaemonSet."""
    return [
        {**_rbac_rule("serviceaccounts/token", "create"), "resourceNames": [NAME]},
        {**_rbac_rule("daemonsets", "list", "watch", group="apps"), "resourceNames": [NAME]},
    ]


def _openshift_rules(cluster: ClusterOptions) -> list[dict[str, Any]]:
    """Return the RBAC rule without which OpenShift doesn't admit a privileged pod."""
    is_openshift = cluster.paths.multus or cluster.paths.profile == "openshift"
    rule = _rbac_rule("securitycontextconstraints", "use", group="security.openshift.io")
    return [{**rule, "resourceNames": ["privileged"]}] if is_openshift else []


def _agent_cluster_rules(cluster: ClusterOptions) -> list[dict[str, Any]]:
    """Return the cluster-wide RBAC rules that the agent needs for --repair and --taint."""
    rules = []
    if cluster.repair_policy:
        rules.append(_rbac_rule("pods", "list", "watch", *(["patch"] if cluster.repair == "label" else [])))
    if cluster.repair == "delete":
        rules.append(_rbac_rule("pods/eviction", "create"))
    if cluster.taint:
        rules.append(_rbac_rule("nodes", "get", "patch"))
    return rules


def _rbac_rule(resource: str, *verbs: str, group: str = "") -> dict[str, Any]:
    return {"apiGroups": [group], "resources": [resource], "verbs": list(verbs)}


def _daemon_set_spec(cluster: ClusterOptions) -> dict[str, Any]:
    rolling_update = {"maxSurge": 1, "maxUnavailable": 0} if cluster.surge else {"maxUnavailable": 1}
    # Agents read their settings only at start-up. The digest triggers a rollout whenever the settings change.
    digest_annotation = {SETTINGS_ANNOTATION: hashlib.sha256(_plugin_config_json(cluster).encode()).hexdigest()[:16]}
    return {
        "selector": {"matchLabels": {"app.kubernetes.io/name": NAME}},
        "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": rolling_update},
        "template": {
            "metadata": _pod_metadata(cluster, {"app.kubernetes.io/name": NAME}, NO_SIDECAR | digest_annotation),
            "spec": _agent_pod_spec(cluster),
        },
    }


def _pod_metadata(cluster: ClusterOptions, labels: dict[str, str], annotations: dict[str, str]) -> dict[str, Any]:
    return {"labels": (cluster.pod_labels or {}) | labels, "annotations": (cluster.pod_annotations or {}) | annotations}


def _agent_pod_spec(cluster: ClusterOptions) -> dict[str, Any]:
    extra_host_paths = {}
    containers = [_installer_container(cluster)]
    if cluster.repair_policy:
        extra_host_paths = {
            "results": RESULT_CACHE_DIR,
            "attachments": STATE_DIR,
            "namespaces": NETNS_DIRECTORIES[0],
            "locks": LOCK_DIR,
        }
        containers.append(_repair_container(cluster))
    pod = _node_pod_spec(cluster, extra_host_paths)
    pod["volumes"].append({"name": "entry", "configMap": {"name": NAME}})  # the plugin's CNI configuration
    pod["volumes"].append({"name": "run", "emptyDir": {"medium": "Memory", "sizeLimit": "8Mi"}})
    return {
        "serviceAccountName": AGENT_ACCOUNT,
        "priorityClassName": cluster.priority_class_name or CRITICAL_PRIORITY,
        **pod,
        "terminationGracePeriodSeconds": 60,  # uninstalling waits for running plugin processes
        "containers": containers,
    }


def _node_pod_spec(cluster: ClusterOptions, extra_host_paths: dict[str, str]) -> dict[str, Any]:
    """Return the spec fields of a pod that runs on every node and mounts the node's file system.

    ``extra_host_paths`` maps the names of additional volumes to their paths on the node.
    """
    host = {"name": "host", "hostPath": {"path": "/", "type": "Directory"}}
    directories = {"binaries": cluster.paths.bin_dir, "networks": cluster.paths.conf_dir} | extra_host_paths
    volumes = [
        {"name": name, "hostPath": {"path": path, "type": "DirectoryOrCreate"}} for name, path in directories.items()
    ]
    optional = {
        "imagePullSecrets": [{"name": name} for name in cluster.image_pull_secrets],
        "affinity": cluster.affinity,
    }
    return {
        # The pod must be able to start before the node's CNI network is ready.
        "hostNetwork": True,
        "tolerations": cluster.tolerations or [{"operator": "Exists"}],
        "nodeSelector": (cluster.node_selector or {}) | {"kubernetes.io/os": "linux"},
        **{key: value for key, value in optional.items() if value},
        "volumes": [host, *volumes],
    }


def _path_arguments(cluster: ClusterOptions) -> list[str]:
    """Return the command-line options that locate the node's CNI directories from inside the pod."""
    directories = ["--binaries", cluster.paths.bin_dir, "--networks", cluster.paths.conf_dir]
    return ["--root", HOST_ROOT, *directories, *_profile_arguments(cluster)]


def _profile_arguments(cluster: ClusterOptions) -> list[str]:
    """Return --profile, unless the directories tell the platform. It decides which runtime's settings are read."""
    if cluster.paths.multus:
        return ["--profile", "openshift"]
    profile = cluster.paths.profile
    is_needed = profile in BUNDLED_CONTAINERD_CONFIGS and cluster.paths.conf_dir != PROFILES[profile].conf_dir
    return ["--profile", profile] if is_needed else []


def _node_mounts(cluster: ClusterOptions) -> list[dict[str, Any]]:
    """Return volume mounts for the node's root (read-only) and its CNI directories (writable)."""
    return [
        # Without propagation, the pod would keep every volume mounted that the node had when it started.
        {"name": "host", "mountPath": HOST_ROOT, "readOnly": True, "mountPropagation": "HostToContainer"},
        {"name": "binaries", "mountPath": HOST_ROOT + cluster.paths.bin_dir},
        {"name": "networks", "mountPath": HOST_ROOT + cluster.paths.conf_dir},
    ]


def _installer_container(cluster: ClusterOptions) -> dict[str, Any]:
    path_arguments = _path_arguments(cluster)
    taint_arguments = ["--remove-taint", cluster.taint, "--node", "$(NODE_NAME)"] if cluster.taint else []
    install_arguments = ["--entry", "/etc/meshnet/entry.json", "--packed", PACKED_DIR]
    install_arguments += ["--daemon-set", f"{cluster.namespace}/{NAME}"]
    return {
        "name": "installer",
        "image": cluster.image,
        "imagePullPolicy": cluster.image_pull_policy,
        "command": ["meshnet", "cni", "watch", *path_arguments, *install_arguments, *taint_arguments],
        "env": [
            _node_name_env(),
            {"name": READY_FILE_VARIABLE, "value": READY_FILE},  # an older image would reject the flag
            {"name": "TMPDIR", "value": "/run"},
        ],
        # The readiness probe creates a network namespace.
        "securityContext": {"privileged": True, "runAsUser": 0, "readOnlyRootFilesystem": True},
        "livenessProbe": {
            "exec": {"command": ["python3", "-ISc", LIVENESS_CHECK]},
            "periodSeconds": 60,
            "timeoutSeconds": 10,
            "failureThreshold": 2,
        },
        "readinessProbe": {
            "exec": {"command": ["sh", "-c", READINESS_CHECK, "sh", "meshnet", "cni", "ready", *path_arguments]},
            "initialDelaySeconds": 1,
            "periodSeconds": 10,
            "timeoutSeconds": 10,
        },
        "resources": cluster.resources or _resources("20m", "64Mi", memory_limit="128Mi"),
        "volumeMounts": [
            *_node_mounts(cluster),
            {"name": "entry", "mountPath": "/etc/meshnet", "readOnly": True},
            {"name": "run", "mountPath": "/run"},
        ],
    }


def _repair_container(cluster: ClusterOptions) -> dict[str, Any]:
    arguments = ["--root", HOST_ROOT, "--networks", cluster.paths.conf_dir]
    if cluster.repair_policy != DEFAULT_REPAIR:  # an older image would reject that one. It ignores the variable
        arguments += ["--policy", cluster.repair_policy]
    arguments += _profile_arguments(cluster)
    interval = WAITING_INTERVAL_SECONDS if cluster.repair_policy == DEFAULT_REPAIR else 60
    arguments += ["--node", "$(NODE_NAME)", "--every", str(interval), "--metrics-file", REPAIR_METRICS_FILE]
    return {
        "name": "repair",
        "image": cluster.image,
        "imagePullPolicy": cluster.image_pull_policy,
        "command": ["meshnet", "cni", "repair", *arguments],
        "env": [_node_name_env(), {"name": REPAIR_POLICY_VARIABLE, "value": cluster.repair_policy}],
        "securityContext": {"privileged": True, "runAsUser": 0},  # it enters every pod's namespace
        "livenessProbe": {
            "exec": {"command": ["python3", "-ISc", REPAIR_LIVENESS_CHECK]},
            "initialDelaySeconds": 60,
            "periodSeconds": 60,
            "timeoutSeconds": 10,
            "failureThreshold": 12,  # a round can take minutes on a full node
        },
        "resources": cluster.repair_resources or _resources("20m", "128Mi", memory_limit=REPAIR_MEMORY_LIMIT),
        "volumeMounts": [
            {"name": "networks", "mountPath": HOST_ROOT + cluster.paths.conf_dir, "readOnly": True},
            {"name": "results", "mountPath": HOST_ROOT + RESULT_CACHE_DIR, "readOnly": True},
            {"name": "attachments", "mountPath": HOST_ROOT + STATE_DIR, "readOnly": True},
            {
                "name": "namespaces",
                "mountPath": HOST_ROOT + NETNS_DIRECTORIES[0],
                "mountPropagation": "HostToContainer",
            },
            {"name": "locks", "mountPath": LOCK_DIR},
        ],
    }


def _node_name_env() -> dict[str, Any]:
    return _env_from_field("NODE_NAME", "spec.nodeName")


def _env_from_field(name: str, field: str) -> dict[str, Any]:
    """Return an environment variable that is set from a pod field via the downward API."""
    return {"name": name, "valueFrom": {"fieldRef": {"fieldPath": field}}}


def _resources(cpu: str, memory: str, memory_limit: str = "") -> dict[str, Any]:
    """Return a container's resource requests and limits. The memory limit defaults to the request."""
    return {"requests": {"cpu": cpu, "memory": memory}, "limits": {"memory": memory_limit or memory}}


def _kubernetes_object(
    version: str, kind: str, namespace: str | None, name: str = NAME, **fields: Any
) -> dict[str, Any]:
    """Return a Kubernetes object. It is cluster-scoped if ``namespace`` is None."""
    metadata: dict[str, Any] = {"name": name}
    if namespace is not None:
        metadata["namespace"] = namespace
    metadata["labels"] = {"app.kubernetes.io/name": NAME}
    return {"apiVersion": version, "kind": kind, "metadata": metadata, **fields}
