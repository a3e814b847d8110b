"""The real istio-cni and Multus beside the agent, whichever is installed first."""

import json

import pytest
from cluster_control import NODES, wait_until
from cluster_fixtures import CONF_DIR
from cluster_images import build_release
from cluster_installers import MULTUS_CONFIG, IstioCni, Multus
from cluster_probe_pods import Bystanders, proxy_ports

NETWORK = f"{CONF_DIR}/10-net.conflist"
ORDERS = pytest.mark.parametrize("is_first", [True, False], ids=["meshnet first", "meshnet second"])


@pytest.fixture
def istio_cni(cluster):
    yield IstioCni(cluster)
    IstioCni(cluster).uninstall()


@pytest.fixture
def multus(cluster):
    multus = Multus(cluster, "128Mi")
    yield multus
    multus.uninstall()


def main_networks(cluster):
    return {json.loads(cluster.file(node, MULTUS_CONFIG).read_text())["clusterNetwork"] for node in NODES}


@ORDERS
def test_a_conflict_with_istio_cni_is_named_and_nobody_loses_a_plugin(cluster, namespace, plugin, istio_cni, is_first):
    if is_first:
        plugin.install()
    istio_cni.install()
    plugin.apply()
    for node in NODES:
        wait_until(lambda node=node: "istio-cni conflicts" in plugin.readiness(node), "the conflict isn't named")
    wait_until(lambda: not any(map(plugin.is_ready, NODES)), "an agent is ready", 60)
    written = [cluster.file(node, NETWORK).stat().st_mtime_ns for node in NODES]
    with Bystanders(cluster, namespace) as bystanders:
        wait_until(lambda: bystanders.started >= len(NODES), "no plain pod starts")
    if is_first:
        own_spec = {"meshnet/spec": json.dumps({"inbound": {"mode": "redirect"}})}
        assert proxy_ports(cluster, namespace, annotations=own_spec, proxy_name="proxy") == {"15001"}
    assert [cluster.file(node, NETWORK).stat().st_mtime_ns for node in NODES] == written
    assert all("istio-cni" in cluster.file(node, NETWORK).read_text() for node in NODES)
    istio_cni.uninstall()
    plugin.wait_for_rollout()
    assert proxy_ports(cluster, namespace) == {"15001"}
    plugin.uninstall()
    assert plugin.leftovers() == []


@ORDERS
def test_pods_get_their_rules_under_multus(cluster, namespace, plugin, multus, is_first):
    for install in (plugin.install, multus.install) if is_first else (multus.install, plugin.install):
        install()
    assert main_networks(cluster) == {f"/host{NETWORK}"}
    assert proxy_ports(cluster, namespace) == {"15001"}
    for node in NODES:
        assert "folder of plugins, as" in plugin.readiness(node)
        assert "meshnet" not in cluster.file(node, NETWORK).read_text()
    multus.uninstall()
    assert proxy_ports(cluster, namespace) == {"15001"}
    plugin.uninstall()
    assert plugin.leftovers([CONF_DIR]) == []


def test_an_upgrade_points_multus_back_at_the_provider_s_file(cluster, namespace, plugin, multus):
    release, _ = build_release("0.9.0")
    cluster.load(release)
    plugin.install(image=release)
    multus.install()
    assert main_networks(cluster) == {f"/host{CONF_DIR}/10-net.by-meshnet.conflist"}
    with Bystanders(cluster, namespace):
        plugin.install()
        assert main_networks(cluster) == {f"/host{NETWORK}"}
        assert proxy_ports(cluster, namespace) == {"15001"}
