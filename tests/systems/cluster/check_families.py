"""Both families of a dual-stack pod, with rules from an init container and from the plugin."""

import json

import pytest
from cluster_build import MESHNET
from cluster_control import CONTROL_ADDRESS, CONTROL_IPV6, NODES, NODES_IPV6, wait_until
from cluster_workloads import PORT, deployment, service

CONNECTIONS = "meshnet_proxy_connections_total"
WRITERS = pytest.mark.parametrize("options", [(), ("--cni",)], ids=["init", "cni"])


@WRITERS
def test_application_sees_its_client_in_each_family(workloads, installed_plugin, proxy, options):
    both = {"ipFamilyPolicy": "RequireDualStack", "type": "NodePort", "externalTrafficPolicy": "Local"}
    workloads.apply(
        workloads.inject(deployment("web", "node1", bind="::"), *proxy, *options),
        workloads.inject(deployment("client", "node2"), *options),
        service("web", "web", **both),
    )
    spec = workloads.get("services", "web")["spec"]
    seen = [workloads.seen(address, 80, pod="deploy/client") for address in spec["clusterIPs"]]
    assert seen == workloads.addresses("client")
    assert workloads.metrics("client", direction="outbound")[CONNECTIONS] >= len(seen)
    seen = [workloads.seen(nodes["node1"], spec["ports"][0]["nodePort"]) for nodes in (NODES, NODES_IPV6)]
    assert seen == [CONTROL_ADDRESS, CONTROL_IPV6]
    workloads.assert_proxied("web")


@WRITERS
@pytest.mark.parametrize("node", NODES)
def test_only_the_node_s_own_connections_skip_the_proxy(workloads, installed_plugin, options, node):
    """The proxy would refuse the kubelet, which sends no PROXY header."""
    web = deployment("web", node, bind="::", readinessProbe={"tcpSocket": {"port": PORT}, "periodSeconds": 1})
    workloads.apply(workloads.inject(web, *options, "--proxy-protocol", "10.0.0.0/8", "--proxy-protocol", "fd00::/8"))

    def greeting(machine, address):
        host = f"[{address}]" if ":" in address else address
        return workloads.cluster.on(machine, "curl", "-sm3", f"telnet://{host}:{PORT}", check=False)

    for address in workloads.addresses("web"):
        wait_until(lambda address=address: greeting(node, address), f"{node} has no way to {address}", 30)
        assert greeting("control", address) == ""


@WRITERS
def test_doctor_finds_nothing_in_a_healthy_pod(workloads, installed_plugin, options):
    workloads.apply(*(workloads.inject(deployment(node, node, bind="::"), *options) for node in NODES))
    for node in NODES:
        workloads.seen(workloads.address(node))
    command = ("kubectl", "meshnet", "-n", workloads.namespace, f"--image={MESHNET}", "doctor", "-o", "json")
    report = json.loads(workloads.cluster.client(*command).stdout)
    assert [(row["state"], row["findings"]) for row in report["pods"]] == [("ok", [])] * len(NODES)
