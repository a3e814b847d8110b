"""Cilium's two settings that matter to meshnet. Each is named only while it is the cause of a problem."""

import pytest
from cluster_build import MESHNET
from cluster_control import CONTROL_ADDRESS, NODES, wait_until
from cluster_fixtures import CONF_DIR
from cluster_probe_pods import proxy_ports
from cluster_workloads import deployment, service

SERVICES_ONLY = {"outbound": {"cidrs": ["10.96.0.0/16", "fd96::/112"]}}
CONNECTIONS = "meshnet_proxy_connections_total"


@pytest.fixture
def configure(provider):
    yield provider.configure
    provider.configure({})


def test_an_exclusive_cilium_needs_a_runtime_that_reads_the_folder(cluster, workloads, plugin, provider, configure):
    configure({"cni.exclusive": True})
    plugin.apply()
    for node in NODES:
        expected = "folder of plugins, as" if cluster.reads_folders(node) else "cni.exclusive"
        wait_until(lambda node=node, text=expected: text in plugin.readiness(node), f"{node} doesn't say {expected}")
        wait_until(lambda node=node: plugin.is_ready(node) == cluster.reads_folders(node), "wrong readiness", 60)
        assert ("cni.exclusive" in plugin.log(node)) != cluster.reads_folders(node)
    workloads.apply(*(workloads.inject(deployment(node, node), "--cni") for node in NODES))  # with repair, if need be
    assert [workloads.seen(workloads.address(node)) for node in NODES] == [CONTROL_ADDRESS] * len(NODES)
    configure({"cni.exclusive": False})
    plugin.wait_for_rollout()
    assert not any("cni.exclusive" in plugin.readiness(node) for node in NODES)
    assert proxy_ports(cluster, workloads.namespace) == {"15001"}
    for node in filter(cluster.reads_folders, NODES):
        assert "meshnet" not in cluster.file(node, f"{CONF_DIR}/{provider.file}").read_text()


@pytest.mark.parametrize("is_cured", [False, True])
def test_a_socket_load_balancer_is_reported_while_it_bypasses_the_proxy(workloads, plugin, configure, is_cured):
    configure({"kubeProxyReplacement": True, "socketLB.hostNamespaceOnly": is_cured})
    plugin.install()
    client = workloads.inject(deployment("client", "node2"), "--cni", spec=SERVICES_ONLY)
    workloads.apply(client, deployment("web", "node1"), service("web", "web"))
    assert workloads.seen(workloads.get("services", "web")["spec"]["clusterIP"], 80, pod="deploy/client")
    assert bool(workloads.metrics("client", direction="outbound")[CONNECTIONS]) == is_cured
    command = ("kubectl", "meshnet", "-n", workloads.namespace, f"--image={MESHNET}", "doctor", "deploy/client")
    result = workloads.cluster.client(*command, check=False)
    is_named = "socketLB.hostNamespaceOnly" in result.stdout
    assert (result.returncode, is_named) == (int(not is_cured), not is_cured), result.stdout + result.stderr
