"""The guide's steps from istio-cni to meshnet's plugin and back, while a client uses the pods."""

import contextlib
import json
import subprocess

import pytest
from cluster_control import wait_until
from istio.peer import PORTS
from istio_workloads import TPROXY, recipe, with_variables


@contextlib.contextmanager
def steady_traffic(client, host):
    """Use one connection and keep opening others. The application must see the client in each."""
    client.expect("client mtls", "http", host)
    command = client.cluster.client_command(*client.command, "hold", host, str(PORTS["tcp"]))
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, env=client.cluster.environment, text=True, **pipes) as process:
        assert process.stdout.readline() == "connected\n"
        yield
        output, _ = process.communicate(timeout=90)
    print(output)
    assert process.returncode == 0
    assert list(json.loads(output)) == [client.address]


def agent_logs(cluster, *options):
    selector = "--selector=app.kubernetes.io/name=meshnet-cni"
    return cluster.kubectl("-n", "kube-system", "logs", selector, "--tail=-1", *options, check=False)


def assert_repair_is_quiet_and_alive(cluster, plugin):
    agent = plugin.agents()[0]
    (repair,) = [container for container in agent["spec"]["containers"] if container["name"] == "repair"]
    probe = ("kubectl", "-n", "kube-system", "exec", agent["metadata"]["name"], "-c", "repair", "--")
    probe += tuple(repair["livenessProbe"]["exec"]["command"])
    wait_until(lambda: cluster.client(*probe, check=False).returncode == 0, "the liveness probe fails", 90)
    assert "# TYPE" not in agent_logs(cluster, "-c", "repair")


@pytest.mark.usefixtures("_istio_cni")
def test_from_istio_cni_and_back(cluster, mesh, sidecar, plugin, apps):
    mesh.configure(recipe("cni", "pilot:"))
    settings = (TPROXY, with_variables(MESHNET_PROFILE="meshnet"))
    apps.start("before", TPROXY)
    with steady_traffic(sidecar, apps.service("before")):
        plugin.apply("--repair", "apply")
        wait_until(lambda: "uninstall istio-cni" in agent_logs(cluster), "the agent doesn't say what to do")
        mesh.uninstall_cni()
        plugin.wait_for_rollout()
        apps.start("moved", *settings)
        with steady_traffic(sidecar, apps.service("moved")):
            assert_repair_is_quiet_and_alive(cluster, plugin)
            plugin.uninstall()
            assert not plugin.leftovers()
            apps.start("between", *settings)
            wait_until(lambda: '"exitCode": 126' in json.dumps(apps.get("pods", "between")), "it started without rules")
            mesh.install_cni()
            apps.start("after", *settings)
            for name in ("between", "after"):
                sidecar.expect("client mtls", "http", apps.service(name))
    assert [apps.profile(name) for name in ("before", "moved", "after")] == ["istio", "meshnet", "istio"]
