"""Measures what a node's agent costs while nothing happens: CPU time and memory from its cgroups, and API requests."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from cluster_build import CACHE, MESHNET
from cluster_control import NODES, TIMEOUT_SECONDS, Cluster, wait_until
from cluster_fixtures import Plugin
from cluster_images import build_release
from cluster_installers import IstioCni
from prometheus_client.parser import text_string_to_metric_families

NODE = "node1"
SETTLE_SECONDS = 20
FLOW_SCHEMAS = "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas"
ACCOUNTS = (("kube-system", "meshnet-cni-agent"), ("istio-system", "istio-cni"))

Installation = Callable[[Cluster], contextlib.AbstractContextManager[str]]
"""Installs an agent for the time of a block, and gives the label of its pods."""


@dataclass(frozen=True)
class Costs:
    """Of one node, per minute. ``memory`` is the working set in bytes, which is what Kubernetes limits."""

    cpu_seconds: float
    memory: int
    requests: float

    def __str__(self) -> str:
        return f"{self.cpu_seconds:5.2f} CPU s/min  {self.memory >> 20:4} MiB  {self.requests:4.1f} API requests/min"


def release(version: str) -> Installation:
    """Return the installation of a release with its own chart, or of this checkout if ``version`` is empty."""

    @contextlib.contextmanager
    def install(cluster: Cluster) -> Iterator[str]:
        image, source = build_release(version) if version else (MESHNET, Path())
        cluster.load(image)
        helm = ("meshnet-cni", "--namespace=kube-system", "--wait", f"--timeout={TIMEOUT_SECONDS}s")
        try:
            cluster.client("helm", "install", *helm, str(source / "scripts/chart"), f"--set=image={image}")
            Plugin(cluster).wait_for_rollout()
            yield "app.kubernetes.io/name=meshnet-cni"
        finally:
            cluster.client("helm", "uninstall", *helm)
            wait_until(lambda: not Plugin(cluster).agents(), "an agent is still there")

    return install


@contextlib.contextmanager
def istio_cni(cluster: Cluster) -> Iterator[str]:
    try:
        IstioCni(cluster).install()
        yield "k8s-app=istio-cni-node"
    finally:
        IstioCni(cluster).uninstall()


def measure(cluster: Cluster, installation: Installation, seconds: float) -> Costs:
    with counted_requests(cluster) as count_requests, installation(cluster) as label:
        (pod,) = cluster.api("GET", f"/api/v1/pods?labelSelector={label}&fieldSelector=spec.nodeName={NODE}")["items"]
        cpu = pod_cgroup(pod, "cpuacct") / "cpuacct.usage"
        time.sleep(SETTLE_SECONDS)
        earlier_requests = count_requests()
        earlier_nanoseconds = int(cpu.read_text())
        time.sleep(seconds)
        cpu_seconds = (int(cpu.read_text()) - earlier_nanoseconds) / 1e9
        requests = (count_requests() - earlier_requests) / len(NODES)
        minutes = seconds / 60
        return Costs(cpu_seconds / minutes, working_set(pod_cgroup(pod, "memory")), requests / minutes)


def pod_cgroup(pod: dict, controller: str) -> Path:
    groups = (CACHE / "run" / NODE / "cgroups").read_text().split()
    (node_group,) = [group for group in groups if controller in Path(group).parts[4].split(",")]
    (path,) = Path(node_group).glob(f"kubepods/**/pod{pod['metadata']['uid']}")
    return path


def working_set(cgroup: Path) -> int:
    counters = dict(line.split() for line in (cgroup / "memory.stat").read_text().splitlines())
    return int((cgroup / "memory.usage_in_bytes").read_text()) - int(counters["total_inactive_file"])


@contextlib.contextmanager
def counted_requests(cluster: Cluster) -> Iterator[Callable[[], float]]:
    """Give the agents' accounts a FlowSchema, because the API server counts the requests of each."""

    def count() -> float:
        families = text_string_to_metric_families(cluster.kubectl("get", "--raw", "/metrics"))
        samples = (sample for family in families for sample in family.samples)
        dispatched = (sample for sample in samples if sample.name == "apiserver_flowcontrol_dispatched_requests_total")
        return sum(sample.value for sample in dispatched if sample.labels["flow_schema"] == "agents")

    accounts = [{"namespace": namespace, "name": name} for namespace, name in ACCOUNTS]
    everything = {"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "namespaces": ["*"], "clusterScope": True}
    rule = {
        "subjects": [{"kind": "ServiceAccount", "serviceAccount": account} for account in accounts],
        "resourceRules": [everything],
    }
    spec = {"matchingPrecedence": 100, "priorityLevelConfiguration": {"name": "workload-high"}, "rules": [rule]}
    cluster.api("POST", FLOW_SCHEMAS, {"metadata": {"name": "agents"}, "spec": spec})
    try:
        yield count
    finally:
        cluster.api("DELETE", f"{FLOW_SCHEMAS}/agents")
