"""Upgrade a cluster from the image and chart of 0.2.0, with workloads that 0.2.0 injected."""

import json
import sys

from cluster_build import MESHNET
from cluster_control import CONTROL_ADDRESS, TIMEOUT_SECONDS, wait_until
from cluster_images import RELEASE, build_release
from cluster_probe_pods import proxy_ports
from cluster_workloads import HIDING_SPEC, deployment

HELM = ("meshnet-cni", "--namespace", "kube-system", "--wait", "--timeout", f"{TIMEOUT_SECONDS}s")


def test_the_chart_and_its_workloads_are_upgraded(cluster, workloads, plugin, tmp_path):
    def inject_as_released(name, *options):
        argv = ("env", "-C", str(source), sys.executable, "-m", "meshnet", "inject", "-", "--image", RELEASE, *options)
        return json.loads(cluster.client(*argv, stdin=json.dumps(deployment(name, "node2", image=RELEASE))).stdout)

    def seen():
        return {name: workloads.seen(workloads.address(name)) for name in expected}

    source = build_release()
    cluster.load(RELEASE)
    spec = tmp_path / "spec.json"
    spec.write_text(json.dumps({"apiVersion": "meshnet/v1", "kind": "Interception", **HIDING_SPEC}))
    expected = {"init": CONTROL_ADDRESS, "cni": "127.0.0.6"}
    try:
        settings = f"--set=image={RELEASE},interception.outbound.port=15011"
        cluster.client("helm", "install", *HELM, str(source / "scripts/chart"), settings)
        plugin.wait_for_rollout()
        workloads.apply(inject_as_released("init"), inject_as_released("cni", "--cni", "--spec", str(spec)))
        assert "livenessProbe" not in workloads.kubectl("get", "pods", "-o", "json") and seen() == expected

        cluster.client("helm", "upgrade", *HELM, "scripts/chart", "--reuse-values", f"--set=image={MESHNET}")
        plugin.wait_for_rollout()
        assert {agent["spec"]["containers"][0]["image"] for agent in plugin.agents()} == {MESHNET}
        assert seen() == expected and proxy_ports(cluster, workloads.namespace) == {"15011"}

        # Today's manifest works with the old image, as after `kubectl set image`.
        workloads.apply(workloads.inject(deployment("old-image", "node2"), "--image", RELEASE))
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
