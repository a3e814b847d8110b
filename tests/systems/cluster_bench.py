#!/usr/bin/env python3
"""Measure what meshnet costs a cluster. The cluster must be up (cluster_run.py up), and the machine otherwise idle.

cluster_bench.py [PART...] [--rounds N] [--seconds N]

ready   the seconds from a pod's creation until it is Ready, for injected pods beside a plain one
agent   the agent's CPU time, memory and API requests, idle and with 40 pods. The peers are the last release, and
        istio-cni if MESHNET_ISTIO names its programs (see istio_run.py)
crowd   40 injected pods at once, beside a process that keeps each core busy
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import statistics
import sys
import time
from collections.abc import Iterator

from cluster_agent_costs import NODE, istio_cni, measure, release
from cluster_build import ENVOY, MESHNET, PAUSE, build_envoy_image
from cluster_control import TIMEOUT_SECONDS, Cluster, wait_until
from cluster_fixtures import Plugin
from cluster_workloads import HIDING_SPEC, Workloads

POLL_SECONDS = 0.05
POD_COUNT = 40
LAST_RELEASE = "0.9.0"


def pod(**container: object) -> dict:
    spec = {"nodeName": NODE, "containers": [{"name": "app", "image": PAUSE, **container}]}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"generateName": "pod-"}, "spec": spec}


def build_pods(workloads: Workloads) -> dict[str, dict]:
    return {
        "plain": pod(),
        "injected": workloads.inject(pod()),
        "--cni": workloads.inject(pod(), "--cni"),
        "redirect": workloads.inject(pod(), spec=HIDING_SPEC),
        "--envoy": workloads.inject(pod(), "--envoy", ENVOY),
        "--envoy --cni": workloads.inject(pod(), "--envoy", ENVOY, "--cni"),
        "Guaranteed": workloads.inject(pod(resources={"limits": {"cpu": "500m", "memory": "64Mi"}})),
    }


def create(workloads: Workloads, manifest: dict) -> str:
    """Create a pod, and return its path in the API."""
    pods = f"/api/v1/namespaces/{workloads.namespace}/pods"
    return f"{pods}/{workloads.cluster.api('POST', pods, manifest)['metadata']['name']}"


def time_to_ready(workloads: Workloads, manifest: dict) -> float:
    cluster = workloads.cluster
    started = time.monotonic()
    path = create(workloads, manifest)
    while not is_ready(current := cluster.api("GET", path)):
        assert time.monotonic() < started + TIMEOUT_SECONDS, json.dumps(current["status"])
        time.sleep(POLL_SECONDS)
    seconds = time.monotonic() - started
    cluster.api("DELETE", f"{path}?gracePeriodSeconds=1")
    wait_until(lambda: not cluster.api("GET", os.path.dirname(path))["items"], "the pod is still there")
    return seconds


def is_ready(pod: dict) -> bool:
    return any((one["type"], one["status"]) == ("Ready", "True") for one in pod["status"].get("conditions", ()))


def start_crowd(workloads: Workloads, manifest: dict) -> None:
    for _ in range(POD_COUNT):
        create(workloads, manifest)
    wait_until(lambda: all(map(is_ready, workloads.pods())), "a pod isn't Ready", 3 * TIMEOUT_SECONDS)


@contextlib.contextmanager
def new_workloads(cluster: Cluster) -> Iterator[Workloads]:
    workloads = Workloads(cluster, cluster.create_namespace("bench"))
    try:
        yield workloads
    finally:
        cluster.delete_namespace(workloads.namespace)


def report_ready(cluster: Cluster, options: argparse.Namespace) -> None:
    build_envoy_image()
    cluster.load(ENVOY)
    plugin = Plugin(cluster)
    try:
        plugin.install()
        with new_workloads(cluster) as workloads:
            pods = build_pods(workloads)
            results: dict[str, list[float]] = {name: [] for name in pods}
            for _ in range(options.rounds):
                for name, manifest in pods.items():
                    time.sleep(random.random())  # the kubelet looks at its containers once a second
                    results[name].append(time_to_ready(workloads, manifest))
    finally:
        plugin.uninstall()
    for name, times in results.items():
        median = statistics.median(times)
        extra = median - statistics.median(results["plain"])
        print(f"{name:14} {median:.2f} s  {extra:+.2f} s  ({min(times):.2f} to {max(times):.2f})")


def report_agent(cluster: Cluster, options: argparse.Namespace) -> None:
    agents = {"meshnet": release(""), f"meshnet {LAST_RELEASE}": release(LAST_RELEASE)}
    if os.environ.get("MESHNET_ISTIO"):
        agents["istio-cni"] = istio_cni
    with new_workloads(cluster) as workloads:
        for count in (0, POD_COUNT):
            if count:
                start_crowd(workloads, pod())
            for name, installation in agents.items():
                print(f"{name:14} {count:2} pods  {measure(cluster, installation, options.seconds)}", flush=True)


def report_crowd(cluster: Cluster, _options: argparse.Namespace) -> None:
    busy = f"for _ in $(seq {os.cpu_count()}); do while :; do :; done & done; sleep {4 * TIMEOUT_SECONDS}"
    with new_workloads(cluster) as hog, new_workloads(cluster) as workloads:
        create(hog, pod(image=MESHNET, command=["sh", "-c", busy]))
        wait_until(lambda: all(map(is_ready, hog.pods())), "the busy pod isn't Ready")
        started = time.monotonic()
        start_crowd(workloads, workloads.inject(pod()))
        statuses = [status for one in workloads.pods() for status in one["status"]["initContainerStatuses"]]
        restarts = sum(status["restartCount"] for status in statuses)
        print(f"{POD_COUNT} pods were Ready after {time.monotonic() - started:.0f} s, with {restarts} restarts")


PARTS = {"ready": report_ready, "agent": report_agent, "crowd": report_crowd}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART")
    parser.add_argument("--rounds", type=int, default=7, help="pods of each kind, for ready")
    parser.add_argument("--seconds", type=int, default=120, help="length of each measurement, for agent")
    options = parser.parse_args()
    if unknown := set(options.parts) - PARTS.keys():
        parser.error(f"no part named {unknown.pop()}: use one of {', '.join(PARTS)}")
    cluster = Cluster()
    if not cluster.is_up():
        sys.exit("cluster: it is not running; start it with: cluster_run.py up")
    for part in options.parts or PARTS:
        PARTS[part](cluster, options)


if __name__ == "__main__":
    main()
