#!/usr/bin/env python3
"""Measure the seconds from a pod's creation until it is Ready, for injected pods beside a plain one.

    cluster_bench.py [ROUNDS]

The cluster must be up (cluster_run.py up), and the machine otherwise idle. The kinds of pod take turns.
"""

from __future__ import annotations

import json
import random
import statistics
import sys
import time

from cluster_build import ENVOY, PAUSE, build_envoy_image
from cluster_control import TIMEOUT_SECONDS, Cluster, wait_until
from cluster_fixtures import Plugin
from cluster_workloads import HIDING_SPEC, Workloads

POLL_SECONDS = 0.05


def build_pods(workloads: Workloads) -> dict[str, dict]:
    def pod(**container: object) -> dict:
        spec = {"nodeName": "node1", "containers": [{"name": "app", "image": PAUSE, **container}]}
        return {"apiVersion": "v1", "kind": "Pod", "metadata": {"generateName": "pod-"}, "spec": spec}

    return {
        "plain": pod(),
        "injected": workloads.inject(pod()),
        "--cni": workloads.inject(pod(), "--cni"),
        "redirect": workloads.inject(pod(), spec=HIDING_SPEC),
        "--envoy": workloads.inject(pod(), "--envoy", ENVOY),
        "--envoy --cni": workloads.inject(pod(), "--envoy", ENVOY, "--cni"),
        "Guaranteed": workloads.inject(pod(resources={"limits": {"cpu": "500m", "memory": "64Mi"}})),
    }


def time_to_ready(workloads: Workloads, manifest: dict) -> float:
    cluster, pods = workloads.cluster, f"/api/v1/namespaces/{workloads.namespace}/pods"
    started = time.monotonic()
    path = f"{pods}/{cluster.api('POST', pods, manifest)['metadata']['name']}"
    while not is_ready(pod := cluster.api("GET", path)):
        assert time.monotonic() < started + TIMEOUT_SECONDS, json.dumps(pod["status"])
        time.sleep(POLL_SECONDS)
    seconds = time.monotonic() - started
    cluster.api("DELETE", f"{path}?gracePeriodSeconds=1")
    wait_until(lambda: not cluster.api("GET", pods)["items"], "the pod is still there")
    return seconds


def is_ready(pod: dict) -> bool:
    return any((one["type"], one["status"]) == ("Ready", "True") for one in pod["status"].get("conditions", ()))


def main(rounds: int = 7) -> None:
    cluster = Cluster()
    if not cluster.is_up():
        sys.exit("cluster: it is not running; start it with: cluster_run.py up")
    build_envoy_image()
    cluster.load(ENVOY)
    plugin, workloads = Plugin(cluster), Workloads(cluster, cluster.create_namespace("bench"))
    try:
        plugin.install()
        pods = build_pods(workloads)
        results: dict[str, list[float]] = {name: [] for name in pods}
        for _ in range(rounds):
            for name, manifest in pods.items():
                time.sleep(random.random())  # the kubelet looks at its containers once a second
                results[name].append(time_to_ready(workloads, manifest))
    finally:
        cluster.delete_namespace(workloads.namespace)
        plugin.uninstall()
    for name, times in results.items():
        median = statistics.median(times)
        extra = median - statistics.median(results["plain"])
        print(f"{name:14} {median:.2f} s  {extra:+.2f} s  ({min(times):.2f} to {max(times):.2f})")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:2]))
