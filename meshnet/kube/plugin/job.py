"""The Job that scans one node."""

from __future__ import annotations

import math
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from meshnet.kube import wire
from meshnet.kube.objects import Object

NAME = "meshnet-scan"
RUN_LABEL = "meshnet/scan"
TTL_SECONDS = 60
DEADLINE_MARGIN_SECONDS = 10  # Kubernetes deletes the log at the deadline, so the plugin has to give up first
POD_SECONDS = 30
CONNECTION_SECONDS = 30  # more for each port and destination, because a failure is often a timeout
CAPABILITIES = ("NET_ADMIN", "NET_RAW", "SYS_ADMIN", "SYS_PTRACE", "DAC_READ_SEARCH")
PROBE_CAPABILITIES = ("SETUID", "SETGID", "NET_BIND_SERVICE")  # to send as the proxy, and to open test listeners


@dataclass(frozen=True, slots=True)
class JobSettings:
    """The settings of the Jobs that scan the nodes.

    ``seconds`` is the time limit for one node, and ``parallel`` the number of nodes at a time.
    With ``pod_specs``, which are those in the manifests by pod UID, the Jobs also send probes.
    They then make the real connections that ``connect`` and ``reach`` name, as ``meshnet verify`` does.
    """

    image: str
    namespace: str = "kube-system"
    pull_secrets: tuple[str, ...] = ()
    seconds: float = 120
    parallel: int = 50
    snapshots: bool = False
    run_id: str = field(default_factory=lambda: secrets.token_hex(4))
    pod_specs: Mapping[str, str] | None = None
    connect: tuple[str, ...] = ()
    reach: tuple[str, ...] = ()

    def job_name(self, number: int) -> str:
        return f"{NAME}-{self.run_id}-{number}"


def build_job(settings: JobSettings, number: int, node: str, subjects: Sequence[str]) -> Object:
    labels = {"app.kubernetes.io/name": NAME, RUN_LABEL: settings.run_id}
    pod = {
        "nodeName": node,
        "hostPID": True,
        "hostNetwork": True,  # it needs no working pod network, and no mesh injects such a pod
        "restartPolicy": "Never",
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "terminationGracePeriodSeconds": 1,
        "tolerations": [{"operator": "Exists"}],
        **({"imagePullSecrets": [{"name": name} for name in settings.pull_secrets]} if settings.pull_secrets else {}),
        "containers": [_container(settings, subjects)],
    }
    no_sidecar = {"sidecar.istio.io/inject": "false", "kuma.io/sidecar-injection": "disabled"}
    return {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {"name": settings.job_name(number), "namespace": settings.namespace, "labels": labels},
        "spec": {
            "backoffLimit": 0,
            "activeDeadlineSeconds": math.ceil(settings.seconds) + DEADLINE_MARGIN_SECONDS,
            "ttlSecondsAfterFinished": TTL_SECONDS,
            "template": {"metadata": {"labels": labels | no_sidecar}, "spec": pod},
        },
    }


def _container(settings: JobSettings, subjects: Sequence[str]) -> Object:
    needed_seconds = POD_SECONDS + CONNECTION_SECONDS * (len(settings.connect) + len(settings.reach))
    pod_seconds = max(1, min(needed_seconds, settings.seconds / 2))
    command = ["meshnet", "doctor", "--all", f"--timeout={pod_seconds:g}", f"--for-kubectl={','.join(subjects)}"]
    if settings.snapshots:
        command.append("--snapshots")
    capabilities = list(CAPABILITIES)
    if settings.pod_specs is not None:
        on_node = {uid: settings.pod_specs[uid] for uid in subjects if uid in settings.pod_specs}
        command.append(f"--probe-pods={wire.pack_specs(on_node)}")
        # The kubelet would expand $(NAME) in a path.
        command += [f"--probe-connect={port.replace('$', '$$')}" for port in settings.connect]
        command += [f"--probe-reach={destination}" for destination in settings.reach]
        capabilities += PROBE_CAPABILITIES
    return {
        "name": "scan",
        "image": settings.image,
        "imagePullPolicy": "IfNotPresent",
        "command": command,
        "env": [{"name": "XTABLES_LOCKFILE", "value": "/dev/shm/xtables.lock"}],  # noqa: S108  the root is read-only
        # A kubelet refuses a pod whose requests don't fit, and a busy node is the one to look at.
        "resources": {"requests": {"cpu": "0", "memory": "0"}, "limits": {"memory": "1Gi"}},
        "securityContext": {
            "runAsUser": 0,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"], "add": capabilities},
            # The default profiles hide other containers' processes.
            "appArmorProfile": {"type": "Unconfined"},
            "seLinuxOptions": {"type": "spc_t"},
        },
    }
