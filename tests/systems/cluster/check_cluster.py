"""The cluster itself works, so that a failure of another check is meshnet's."""

import pytest
from cluster_build import MESHNET
from cluster_control import CONTROL_ADDRESS, NODES, wait_until


@pytest.mark.usefixtures("proxy_mode")
def test_a_node_port_reaches_a_pod_with_the_rules_of_one_mode(cluster, namespace):
    container = {"name": "web", "image": MESHNET, "command": ["python3", "-m", "http.server", "-d", "/tmp", "8080"]}
    pod = {
        "metadata": {"name": "web", "labels": {"app": "web"}},
        "spec": {"nodeName": "node2", "containers": [container]},
    }
    cluster.api("POST", f"/api/v1/namespaces/{namespace}/pods", pod)
    spec = {"type": "NodePort", "externalTrafficPolicy": "Local", "selector": {"app": "web"}, "ports": [{"port": 8080}]}
    service = cluster.api(
        "POST", f"/api/v1/namespaces/{namespace}/services", {"metadata": {"name": "web"}, "spec": spec}
    )
    url = f"{NODES['node2']}:{service['spec']['ports'][0]['nodePort']}"
    wait_until(lambda: cluster.on("control", "curl", "-m", "2", url, check=False), "no reply")
    assert f"{CONTROL_ADDRESS} - - " in cluster.kubectl("-n", namespace, "logs", "web")
    assert ("KUBE-SVC-" in cluster.on("node2", "iptables-save")) == (cluster.proxy_mode() == "iptables")
    assert ("ip kube-proxy" in cluster.on("node2", "nft", "list", "tables")) == (cluster.proxy_mode() == "nftables")
