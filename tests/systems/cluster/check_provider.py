"""Law 9 on a cluster: the provider restarts or changes its network, the nodes reboot, and the agent comes and goes."""

import json
from concurrent.futures import ThreadPoolExecutor

from cluster_build import MESHNET
from cluster_control import CONTROL_ADDRESS, NODES, TIMEOUT_SECONDS, wait_until
from cluster_fixtures import CONF_DIR
from cluster_probe_pods import proxy_ports
from cluster_workloads import deployment

PODS_PER_NODE = 2
PERMISSION = "/run/agent-may-start"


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
    newer_nodes = list(filter(cluster.reads_folders, NODES))
    for _ in range(request.config.getoption("restarts")):
        written = [file.stat().st_mtime_ns for file in files]
        with ThreadPoolExecutor() as pool:
            restart = pool.submit(provider.restart)
            while not restart.done():
                assert proxy_ports(cluster, namespace, newer_nodes) == {"15001"}
            restart.result()
        assert proxy_ports(cluster, namespace) == {"15001"}
        for node, file, before in zip(NODES, files, written, strict=True):
            assert file.stat().st_mtime_ns > before or not provider.rewrites_file
            assert ("meshnet-cni" in file.read_text()) != cluster.reads_folders(node)
    plugin.uninstall()
    assert plugin.leftovers() == []


def test_pods_have_their_rules_after_a_reboot_before_the_agent_starts(request, cluster, workloads, plugin, provider):
    """With an older runtime, a pod may have to wait for the agent."""

    def early_pods():
        return [pod for pod in workloads.pods() if cluster.reads_folders(pod["spec"]["nodeName"])]

    plugin.install()
    hold_the_agent_after_a_reboot(cluster, plugin)
    apps = {f"{node}-{number}": node for node in NODES for number in range(PODS_PER_NODE)}
    workloads.apply(*(workloads.inject(deployment(app, node), "--cni") for app, node in apps.items()))
    for _ in range(request.config.getoption("reboots")):
        applications = running_containers(workloads.pods())
        early_applications = running_containers(early_pods())
        agents = running_containers(plugin.agents())
        assert (len(applications), len(agents)) == (len(apps), len(NODES))
        with ThreadPoolExecutor() as pool:
            list(pool.map(cluster.reboot, NODES))
        wait_for_replacements(early_pods, early_applications)
        provider.wait()
        assert not running_containers(plugin.agents()) - agents
        for node in NODES:
            cluster.on(node, "touch", PERMISSION)
        wait_for_replacements(plugin.agents, agents)
        wait_for_replacements(workloads.pods, applications)
        for app in apps:
            assert workloads.seen(workloads.address(app)) == CONTROL_ADDRESS
            assert workloads.metrics(app, direction="inbound")["meshnet_proxy_connections_total"] > 0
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
