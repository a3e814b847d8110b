"""Law 9: without the agent, plain pods get the provider's present network. These checks need the bridge plugin."""

import contextlib

import pytest
from cluster_control import NODES, TIMEOUT_SECONDS, wait_until
from cluster_fixtures import CONF_DIR
from cluster_images import build_release
from cluster_probe_pods import Bystanders
from cluster_providers import Provider
from cluster_workloads import deployment


@contextlib.contextmanager
def new_subnets(cluster):
    """Change the provider's settings, so that after its next start pods get addresses that end in more than 192."""

    def replace(old, new):
        for node in NODES:
            file = cluster.file(node, "/etc/cni/provider.json")
            file.write_text(file.read_text().replace(old, new))
            cluster.on(node, "ip", "link", "delete", "cni0", check=False)  # it has the other subnet's address

    replace(".0/24", ".192/26")
    try:
        yield
    finally:
        replace(".192/26", ".0/24")
        Provider(cluster).restart()


def assert_pods_get_the_new_subnets(workloads):
    workloads.apply(*(deployment(node, node) for node in NODES))
    assert all(int(workloads.address(node).rpartition(".")[2]) > 192 for node in NODES)
    workloads.kubectl("delete", "deployment", "--all", "--cascade=foreground", f"--timeout={TIMEOUT_SECONDS}s")


def uninstall_from_nodes(plugin, **options):
    plugin.uninstall()
    plugin.apply("--uninstall", **options)
    plugin.wait_for_rollout("meshnet-cni-uninstall")


def stop_agents(cluster, plugin):
    patch = '{"spec": {"template": {"spec": {"nodeSelector": {"no": "node"}}}}}'
    cluster.kubectl("-n", "kube-system", "patch", "daemonset/meshnet-cni", "-p", patch)
    wait_until(lambda: not plugin.agents(), "an agent is still there")


def test_a_new_subnet_at_boot(cluster, workloads, plugin):
    plugin.install()
    stop_agents(cluster, plugin)
    try:
        with new_subnets(cluster):
            for node in NODES:
                cluster.reboot(node)
            networks = [cluster.file(node, f"{CONF_DIR}/{Provider.file}") for node in NODES]
            wait_until(lambda: all(".192/26" in file.read_text() for file in networks), "the provider hasn't started")
            assert_pods_get_the_new_subnets(workloads)
    finally:
        uninstall_from_nodes(plugin)
    assert plugin.leftovers() == []


def test_a_new_subnet_after_the_agent_s_namespace_is_deleted(cluster, workloads, plugin):
    """Kubernetes deletes the agent before its DaemonSet, so the plugin stays, with a token that no longer works."""
    cluster.kubectl("create", "namespace", "mesh")
    try:
        plugin.apply("--namespace=mesh")
        cluster.kubectl("-n", "mesh", "rollout", "status", "daemonset/meshnet-cni", f"--timeout={TIMEOUT_SECONDS}s")
        cluster.kubectl("delete", "namespace", "mesh", f"--timeout={TIMEOUT_SECONDS}s")
        with new_subnets(cluster):
            Provider(cluster).restart()
            assert_pods_get_the_new_subnets(workloads)
    finally:
        uninstall_from_nodes(plugin)
    assert plugin.leftovers() == []


@pytest.mark.parametrize("version", ["0.8.0", "0.9.0"])
def test_pods_start_after_an_earlier_release_s_uninstaller(cluster, namespace, plugin, version):
    release, _ = build_release(version)
    cluster.load(release)
    plugin.install()
    stop_agents(cluster, plugin)
    with Bystanders(cluster, namespace) as bystanders:
        uninstall_from_nodes(plugin, image=release)
        started = bystanders.started
        wait_until(lambda: bystanders.started > started + len(NODES), "no pod starts")
    assert plugin.leftovers([CONF_DIR]) == []
