"""Multus's daemon runs every plugin in its own cgroup, which its manifest limits to 50 MiB and a tenth of a CPU.

About 20 simultaneous requests to bridge and host-local fill those 50 MiB without meshnet. So under that limit, only ten
pods at a time may lack their address. Nothing waits for meshnet's plugin, which comes later and gets the whole backlog.
"""

import json
import time

import pytest
from cluster_build import PAUSE
from cluster_control import wait_until
from cluster_installers import MULTUS_DAEMONS, Multus
from istio_workloads import NO_SIDECAR, annotated

POD_COUNT = 30
MAX_WITHOUT_ADDRESS = {"50Mi": 10, "128Mi": POD_COUNT}
OWN_SPEC = annotated("meshnet/spec", json.dumps({"inbound": {"mode": "tproxy"}}))


@pytest.fixture(autouse=True)
def _multus(cluster, memory):
    multus = Multus(cluster, memory)
    try:
        multus.install()
        yield
    finally:
        multus.uninstall()


def leases(cluster):
    return set(cluster.file("node1", "/var/lib/cni/networks/podnet").glob("10.*"))


@pytest.mark.parametrize(
    ("kind", "memory"),
    [("without the plugin", "50Mi"), ("outside the mesh", "50Mi"), ("intercepted", "50Mi"), ("intercepted", "128Mi")],
)
def test_pods_that_start_together(cluster, plugin, apps, kind, memory, capsys):
    if kind != "without the plugin":
        plugin.install()
    metadata = NO_SIDECAR["metadata"] | (OWN_SPEC["metadata"] if kind == "intercepted" else {})
    spec = {"nodeName": "node1", "containers": [{"name": "app", "image": PAUSE}]}
    names = [f"pod-{number}" for number in range(POD_COUNT)]
    earlier_leases = leases(cluster)
    started = time.monotonic()
    for count, name in enumerate(names, 1):
        needed = count - MAX_WITHOUT_ADDRESS[memory]
        wait_until(lambda needed=needed: len(leases(cluster) - earlier_leases) >= needed, "a pod has no address")
        cluster.api("POST", f"{apps.path}/pods", {"metadata": {"name": name, **metadata}, "spec": spec})
    wait_until(lambda: all(pod["status"]["phase"] == "Running" for pod in apps.pods()), "a pod hasn't started")
    with capsys.disabled():
        print(f"\n{POD_COUNT} pods {kind}, with {memory}: {time.monotonic() - started:.0f} s")
    for daemon in cluster.api("GET", MULTUS_DAEMONS)["items"]:
        assert daemon["status"]["containerStatuses"][0]["restartCount"] == 0
    for name in names:
        assert ("fwmark" in apps.in_network(name, "ip rule")) == (kind == "intercepted")
