"""Upgrade a cluster from the images and charts of earlier releases."""

import json
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from cluster_build import MESHNET
from cluster_control import CONTROL_ADDRESS, TIMEOUT_SECONDS, wait_until
from cluster_images import build_release
from cluster_probe_pods import proxy_ports
from cluster_workloads import HIDING_SPEC, deployment

HELM = ("meshnet-cni", "--namespace", "kube-system", "--wait", "--timeout", f"{TIMEOUT_SECONDS}s")


def test_the_chart_and_its_workloads_are_upgraded(cluster, workloads, plugin, tmp_path):
    def inject_as_released(name, *options):
        argv = ("env", "-C", str(source), sys.executable, "-m", "meshnet", "inject", "-", "--image", release, *options)
        return json.loads(cluster.client(*argv, stdin=json.dumps(deployment(name, "node2", image=release))).stdout)

    def seen():
        return {name: workloads.seen(workloads.address(name)) for name in expected}

    release, source = build_release("0.2.0")
    cluster.load(release)
    spec = tmp_path / "spec.json"
    spec.write_text(json.dumps({"apiVersion": "meshnet/v1", "kind": "Interception", **HIDING_SPEC}))
    expected = {"init": CONTROL_ADDRESS, "cni": "127.0.0.6"}
    try:
        settings = f"--set=image={release},interception.outbound.port=15011"
        cluster.client("helm", "install", *HELM, str(source / "scripts/chart"), settings)
        plugin.wait_for_rollout()
        workloads.apply(inject_as_released("init"), inject_as_released("cni", "--cni", "--spec", str(spec)))
        assert "livenessProbe" not in workloads.kubectl("get", "pods", "-o", "json") and seen() == expected

        cluster.client("helm", "upgrade", *HELM, "scripts/chart", "--reuse-values", f"--set=image={MESHNET}")
        plugin.wait_for_rollout()
        assert {agent["spec"]["containers"][0]["image"] for agent in plugin.agents()} == {MESHNET}
        assert seen() == expected and proxy_ports(cluster, workloads.namespace) == {"15011"}

        # Today's manifest works with the old image, as after `kubectl set image`.
        workloads.apply(workloads.inject(deployment("old-image", "node2"), "--image", release))
        assert workloads.seen(workloads.address("old-image")) == CONTROL_ADDRESS
        workloads.assert_proxied("old-image")
        workloads.kubectl("delete", "deploy/old-image")

        live = workloads.kubectl("get", "deploy", "-o", "yaml")
        workloads.kubectl("replace", "-f", "-", stdin=cluster.meshnet("inject", "-", "--image", MESHNET, stdin=live))
        workloads.kubectl("rollout", "status", "deployment", f"--timeout={TIMEOUT_SECONDS}s")
        assert seen() == expected
        assert all(workloads.metrics(name)["meshnet_proxy_connections_total"] for name in expected)
        (proxy,) = workloads.pods("cni")[0]["spec"]["initContainers"]
        assert (proxy["image"], proxy["securityContext"]["capabilities"]) == (MESHNET, {"drop": ["ALL"]})

        values = ("--set=imagePullSecrets[0].name=registry", "--set=resources.limits.memory=200Mi,podLabels.team=net")
        cluster.client("helm", "upgrade", *HELM, "scripts/chart", "--reuse-values", *values)
        plugin.wait_for_rollout()
        assert [agent["spec"]["imagePullSecrets"] for agent in plugin.agents()] == [[{"name": "registry"}]] * 2
    finally:
        cluster.client("helm", "uninstall", *HELM)
    wait_until(lambda: not plugin.agents(), "an agent is still there")
    assert plugin.leftovers() == []


@pytest.mark.parametrize("version", ["0.8.0", "0.9.0"])
def test_pods_start_with_their_rules_during_an_upgrade_and_a_rollback(cluster, namespace, plugin, version):
    """0.8.0 is in the provider's own file, and 0.9.0 in a copy of it."""

    def start_pods_during(*helm_arguments):
        def change():
            cluster.client("helm", *helm_arguments)
            plugin.wait_for_rollout()

        with ThreadPoolExecutor() as pool:
            changing = pool.submit(change)
            while not changing.done():
                assert proxy_ports(cluster, namespace) == {"15001"}
            changing.result()
        assert proxy_ports(cluster, namespace) == {"15001"}

    release, source = build_release(version)
    cluster.load(release)
    try:
        cluster.client("helm", "install", *HELM, str(source / "scripts/chart"), f"--set=image={release}")
        plugin.wait_for_rollout()
        start_pods_during("upgrade", *HELM, "scripts/chart", "--reuse-values", f"--set=image={MESHNET}")
        assert not [name for name in plugin.leftovers() if "by-meshnet" in name]
        start_pods_during("rollback", *HELM)
        assert "FailedCreatePodSandBox" not in cluster.kubectl("-n", namespace, "get", "events")
    finally:
        cluster.client("helm", "uninstall", *HELM)
    wait_until(lambda: not plugin.agents(), "an agent is still there")
    assert plugin.leftovers() == []
