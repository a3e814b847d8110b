"""Install, upgrade, break and uninstall the CNI plugin, while new pods keep starting."""

import json
import time

import pytest
from cluster_build import MESHNET, build_image
from cluster_control import NODES, wait_until
from cluster_fixtures import BIN_DIR, CONF_DIR
from cluster_probe_pods import Bystanders, proxy_ports

NEW = "localhost/meshnet:new"
SYSTEM_PODS = "/api/v1/namespaces/kube-system/pods"


@pytest.fixture(scope="module")
def new_image():
    """An image whose plugin has another digest, as after an upgrade. The nodes don't have it yet."""
    build_image(NEW, f"FROM {MESHNET}\nRUN echo new >/opt/meshnet/meshnet-cni/new")
    return NEW


@pytest.fixture(autouse=True)
def bystanders(cluster, namespace):
    with Bystanders(cluster, namespace):
        yield


def has_new_plugin(cluster, node="node1"):
    link = cluster.file(node, f"{BIN_DIR}/meshnet-cni")
    return (link.parent / link.readlink()).with_name("new").exists()


def kill_agent(cluster, plugin):
    """Kill the agent's process on node1, and wait until the kubelet has noticed."""

    def status():
        (agent,) = [agent for agent in plugin.agents() if agent["spec"]["nodeName"] == "node1"]
        return agent["status"]["containerStatuses"][0]

    wait_until(lambda: "running" in status()["state"], "the agent isn't running")
    killed = status()["containerID"]
    cluster.signal("node1", killed, "SIGKILL")
    wait_until(lambda: status()["containerID"] != killed or "running" not in status()["state"], "it wasn't killed")


def corrupt_token(cluster, node="node1"):
    kubeconfig = cluster.file(node, f"{CONF_DIR}/meshnet-cni.kubeconfig")
    data = json.loads(kubeconfig.read_text())
    data["users"][0]["user"]["token"] = "corrupted"
    kubeconfig.write_text(json.dumps(data))
    return kubeconfig


def test_install_change_the_settings_and_delete(cluster, namespace, plugin, tmp_path):
    plugin.install()
    assert proxy_ports(cluster, namespace, [*NODES] * 6) == {"15001"}
    (tmp_path / "settings.yaml").write_text("outbound: {port: 15011}\n")
    plugin.install("--interception", str(tmp_path / "settings.yaml"))
    assert proxy_ports(cluster, namespace) == {"15011"}
    plugin.uninstall()
    assert plugin.leftovers() == []


def test_a_killed_agent_a_wrong_token_and_a_second_agent(cluster, namespace, plugin, new_image):
    plugin.install()
    kill_agent(cluster, plugin)
    assert proxy_ports(cluster, namespace) == {"15001"}
    plugin.wait_for_rollout()

    kubeconfig = corrupt_token(cluster)
    assert proxy_ports(cluster, namespace) == {"15001"}
    wait_until(lambda: "corrupted" not in kubeconfig.read_text(), "the agent didn't write the right token")

    template = cluster.api("GET", "/apis/apps/v1/namespaces/kube-system/daemonsets/meshnet-cni")["spec"]["template"]
    template["metadata"] |= {"name": "second-agent", "labels": {}}
    template["spec"]["containers"][0]["image"] = new_image
    template["spec"]["nodeName"] = "node1"
    cluster.load(new_image)
    cluster.api("POST", SYSTEM_PODS, template)
    try:
        wait_until(lambda: has_new_plugin(cluster), "the second agent didn't install its plugin")
        assert proxy_ports(cluster, namespace) == {"15001"}
        assert has_new_plugin(cluster), "the first agent has replaced the plugin of the second one"
    finally:
        cluster.kubectl("-n", "kube-system", "delete", "pod", "second-agent")
    wait_until(lambda: not has_new_plugin(cluster), "the first agent didn't take over again")
    assert proxy_ports(cluster, namespace) == {"15001"}


def test_upgrade_with_a_slow_image_pull_and_a_wrong_token(cluster, namespace, plugin, new_image):
    cluster.unload(new_image)
    plugin.install("--no-surge")
    plugin.apply("--no-surge", image=new_image)
    (stuck,) = wait_until(
        lambda: [agent for agent in plugin.agents() if agent["spec"]["containers"][0]["image"] == new_image],
        "no agent was replaced",
    )
    corrupt_token(cluster, stuck["spec"]["nodeName"])
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        assert proxy_ports(cluster, namespace) == {"15001"}
    cluster.load(new_image)
    plugin.wait_for_rollout()
    assert all(has_new_plugin(cluster, node) for node in NODES)
    assert proxy_ports(cluster, namespace) == {"15001"}


def test_the_uninstaller_cleans_a_node_whose_agent_was_down(cluster, namespace, plugin):
    plugin.install()
    for _ in range(2):  # after two crashes, the kubelet delays the next restart
        kill_agent(cluster, plugin)
    plugin.uninstall()
    try:
        assert plugin.leftovers(), "the agent has uninstalled the plugin, so this check shows nothing"
        assert proxy_ports(cluster, namespace, ["node1"]) == {"15001"}
    finally:
        plugin.apply("--uninstall")
        plugin.wait_for_rollout("meshnet-cni-uninstall")
    assert plugin.leftovers() == []
