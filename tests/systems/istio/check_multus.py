"""Multus's daemon runs every plugin in its own cgroup, which its manifest limits to 50 MiB and a tenth of a CPU.

About 20 simultaneous requests to bridge and host-local fill those 50 MiB without meshnet. So under that limit, only ten
pods at a time may lack their address. Nothing waits for meshnet's plugin, which comes later and gets the whole backlog.
"""

import json
import re
import time

import pytest
from cluster_build import PAUSE
from cluster_control import NODES, wait_until
from cluster_fixtures import CONF_DIR
from istio_images import MULTUS_IMAGE, MULTUS_MANIFEST, build_multus_image
from istio_workloads import NO_SIDECAR, annotated

POD_COUNT = 30
MAX_WITHOUT_ADDRESS = {"50Mi": 10, "128Mi": POD_COUNT}
DAEMONS = "/api/v1/namespaces/kube-system/pods?labelSelector=app=multus"
OWN_SPEC = annotated("meshnet/spec", json.dumps({"inbound": {"mode": "tproxy"}}))


@pytest.fixture(scope="module", autouse=True)
def _image(cluster):
    build_multus_image()
    cluster.load(MULTUS_IMAGE)


@pytest.fixture(autouse=True)
def _multus(cluster, memory):
    manifest = re.sub(r"image: \S+", f"image: {MULTUS_IMAGE}", MULTUS_MANIFEST.read_text())
    manifest = manifest.replace('"cniVersion": "0.3.1"', '"cniVersion": "1.0.0"')  # the version of the nodes' network
    manifest = manifest.replace("50Mi", memory)
    configs = [cluster.file(node, f"{CONF_DIR}/00-multus.conf") for node in NODES]
    cluster.kubectl("apply", "-f", "-", stdin=manifest)
    try:
        wait_until(lambda: all(path.exists() for path in configs), "Multus hasn't started", 120)
        yield
    finally:
        cluster.kubectl("delete", "-f", "-", stdin=manifest)
        wait_until(lambda: not cluster.api("GET", DAEMONS)["items"], "Multus is still there")
        for node in NODES:
            cluster.on(node, "rm", "-f", f"{CONF_DIR}/00-multus.conf")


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
    for daemon in cluster.api("GET", DAEMONS)["items"]:
        assert daemon["status"]["containerStatuses"][0]["restartCount"] == 0
    for name in names:
        assert ("fwmark" in apps.in_network(name, "ip rule")) == (kind == "intercepted")
