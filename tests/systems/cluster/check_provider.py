"""No pod misses the plugin while the network's provider restarts, or when the nodes reboot."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest
from cluster_build import MESHNET
from cluster_control import CONTROL_ADDRESS, NODES, TIMEOUT_SECONDS, wait_until
from cluster_fixtures import CONF_DIR
from cluster_probe_pods import proxy_ports
from cluster_providers import PROVIDERS
from cluster_workloads import deployment

PODS_PER_NODE = 2
PERMISSION = "/run/agent-may-start"


@pytest.fixture
def provider(cluster):
    return PROVIDERS[cluster.network()](cluster)


def hold_the_agent_after_a_reboot(cluster, plugin):
    """Make each agent wait for a file that a reboot deletes."""
    for node in NODES:
        cluster.on(node, "touch", PERMISSION)
    wait = {
        "name": "wait",
        "image": MESHNET,
        "command": ["sh", "-c", f"until [ -e /node{PERMISSION} ]; do sleep 1; done"],
        "volumeMounts": [{"name": "node-run", "mountPath": "/node/run"}],
    }
    pod = {"initContainers": [wait], "volumes": [{"name": "node-run", "hostPath": {"path": "/run"}}]}
    patch = json.dumps({"spec": {"template": {"spec": pod}}})
    cluster.kubectl("-n", "kube-system", "patch", "daemonset/meshnet-cni", "-p", patch)
    plugin.wait_for_rollout()


def running_containers(pods):
    """Return the id of each pod's first container, if it runs."""
    statuses = (status for pod in pods for status in pod["status"].get("containerStatuses", ())[:1])
    return {status["containerID"] for status in statuses if "running" in status["state"]}


def wait_for_replacements(list_pods, earlier):
    wait_until(lambda: len(running_containers(list_pods()) - earlier) == len(earlier), "a pod hasn't started again")


def test_new_pods_get_their_rules_while_the_provider_restarts(request, cluster, namespace, plugin, provider):
    """These pods have no gate and nothing repairs them, so one that missed the plugin would say so."""
    plugin.install("--repair", "none")
    files = [cluster.file(node, f"{CONF_DIR}/{provider.file}") for node in NODES]
    for _ in range(request.config.getoption("restarts")):
        written = [file.stat().st_mtime_ns for file in files]
        with ThreadPoolExecutor() as pool:
            restart = pool.submit(provider.restart)
            while not restart.done():
                assert proxy_ports(cluster, namespace) == {"15001"}
            restart.result()
        assert all(file.stat().st_mtime_ns > before for file, before in zip(files, written, strict=True))
    plugin.uninstall()
    assert plugin.leftovers() == []


def test_the_provider_s_changes_take_effect(cluster, workloads, plugin, provider):
    plugin.install()
    file = cluster.file("node1", f"{CONF_DIR}/{provider.file}")
    network = json.loads(file.read_text())
    network["plugins"].append({"type": "tuning", "mtu": 1301})
    file.write_text(json.dumps(network))
    try:
        (copy,) = file.parent.glob("*.by-meshnet.conflist")
        wait_until(lambda: "tuning" in copy.read_text(), "the copy is out of date", 30)
        workloads.apply(workloads.inject(deployment("web", "node1"), "--cni"))
        read_mtu = ("python3", "-ISc", "print(open('/sys/class/net/eth0/mtu').read())")
        assert int(workloads.kubectl("exec", "deploy/web", "-c", "app", "--", *read_mtu)) == 1301
        workloads.assert_proxied("web")
    finally:
        provider.restart()


def test_pods_have_their_rules_after_a_reboot_before_the_agent_starts(request, cluster, workloads, plugin, provider):
    plugin.install()
    hold_the_agent_after_a_reboot(cluster, plugin)
    apps = {f"{node}-{number}": node for node in NODES for number in range(PODS_PER_NODE)}
    workloads.apply(*(workloads.inject(deployment(app, node), "--cni") for app, node in apps.items()))
    for _ in range(request.config.getoption("reboots")):
        applications = running_containers(workloads.pods())
        agents = running_containers(plugin.agents())
        assert (len(applications), len(agents)) == (len(apps), len(NODES))
        with ThreadPoolExecutor() as pool:
            list(pool.map(cluster.reboot, NODES))
        wait_for_replacements(workloads.pods, applications)
        provider.wait()
        for app in apps:
            assert workloads.seen(workloads.address(app)) == CONTROL_ADDRESS
            assert workloads.metrics(app, direction="inbound")["meshnet_proxy_connections_total"] > 0
        assert not running_containers(plugin.agents()) - agents
        for node in NODES:
            cluster.on(node, "touch", PERMISSION)
        wait_for_replacements(plugin.agents, agents)
    plugin.wait_for_rollout()
    plugin.uninstall()
    assert plugin.leftovers([CONF_DIR]) == []
    workloads.kubectl("delete", "deployment", "--all", "--cascade=foreground", f"--timeout={TIMEOUT_SECONDS}s")
    if any(cluster.file(node, "/etc/runtime").read_text().strip() == "crio" for node in NODES):
        plugin.apply("--uninstall")  # CRI-O has needed the binary to stop those pods
        plugin.wait_for_rollout("meshnet-cni-uninstall")
    assert plugin.leftovers() == []


def test_a_waiting_pod_gets_its_rules_from_the_default_agent(cluster, workloads, plugin):
    def findings():
        command = ("kubectl", "meshnet", "-n", workloads.namespace, f"--image={MESHNET}", "doctor", "-o", "json")
        return json.loads(cluster.client(*command, check=False).stdout)["findings"]

    def waiting_pods():
        return [pod for pod in workloads.pods() if pod["status"].get("podIP") or has_failed_hook(pod)]

    def has_failed_hook(pod):
        return any(status["restartCount"] for status in pod["status"].get("initContainerStatuses", ()))

    manifests = [workloads.inject(deployment(node, node), "--cni") for node in NODES]
    workloads.kubectl("apply", "-f", "-", stdin="\n".join(map(json.dumps, manifests)))
    wait_until(lambda: len(waiting_pods()) == len(NODES), "the pods have no sandbox")
    uids = {pod["metadata"]["uid"] for pod in workloads.pods()}
    assert not running_containers(workloads.pods())
    assert "meshnet cni manifests" in json.dumps(findings())
    plugin.install()
    workloads.kubectl("rollout", "status", "deployment", "--timeout=180s")
    assert {pod["metadata"]["uid"] for pod in workloads.pods()} == uids
    assert [workloads.seen(workloads.address(node)) for node in NODES] == [CONTROL_ADDRESS] * len(NODES)
