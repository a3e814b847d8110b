"""The manifests of docs/guides/pod-spec.md, with an application that tells each client its address."""

import json
import re
import shlex
from pathlib import Path

import pytest
import yaml
from cluster_build import MESHNET
from cluster_workloads import PORT, SERVER, deployment

ROOT = Path(__file__).resolve().parents[3]
GUIDE = (ROOT / "docs/guides/pod-spec.md").read_text()
SPEC = re.search(r"(?s)```yaml\n(.*?)```", GUIDE)[1]
EXAMPLE = "docs/inject/web.yaml"
METRICS_PORT = 9090
DATABASE_PORT = 5432
CONNECTIONS = "meshnet_proxy_connections_total"
OWN_PROXY = {
    "name": "proxy",
    "image": MESHNET,
    "command": ["meshnet", "sidecar", "--ready-port=15021"],
    "env": [{"name": "MESHNET_SPEC", "value": SPEC}],
    "readinessProbe": {"tcpSocket": {"port": 15021}, "periodSeconds": 1},
    "securityContext": {"runAsUser": 0, "runAsNonRoot": False, "capabilities": {"add": ["NET_ADMIN"]}},
}


def with_second_port(name, node, port):
    manifest = deployment(name, node)
    containers = manifest["spec"]["template"]["spec"]["containers"]
    command = ["python3", "-ISc", SERVER.replace(str(PORT), str(port)), "0.0.0.0"]
    containers.append(containers[0] | {"name": "second", "command": command})
    return manifest


@pytest.fixture
def printed_by(cluster, tmp_path):
    """Return a function that runs the guide's command with some words, and parses the manifest that it prints."""
    (tmp_path / "pod.yaml").write_text(SPEC)
    replacements = {"IMAGE": MESHNET, "pod.yaml": str(tmp_path / "pod.yaml"), EXAMPLE: "-"}

    def run(words, workload=None):
        (line,) = [line for line in re.findall(r"(?m)^\$ meshnet (.*)", GUIDE) if words in line]
        arguments = [replacements.get(word, word) for word in shlex.split(line.partition(" > ")[0])]
        return yaml.safe_load(cluster.meshnet(*arguments, stdin=json.dumps(workload)))

    return run


@pytest.mark.parametrize("way", ["init-container", "web-init.yaml", "web-cni.yaml"])
def test_only_web_requests_and_other_services_use_the_proxy(workloads, installed_plugin, printed_by, way):
    web = with_second_port("web", "node2", METRICS_PORT)
    if way == "init-container":
        pod = web["spec"]["template"]["spec"]
        pod.update(printed_by(way)["spec"])
        pod["containers"].append(OWN_PROXY)
    else:
        web = printed_by(way, web)
    workloads.apply(web, with_second_port("peer", "node1", DATABASE_PORT))

    def is_proxied(client, server, port):
        before = workloads.metrics("web")[CONNECTIONS]
        assert workloads.seen(workloads.address(server), port, pod=f"deploy/{client}") == workloads.address(client)
        return workloads.metrics("web")[CONNECTIONS] > before

    assert not is_proxied("peer", "web", METRICS_PORT)
    assert not is_proxied("web", "peer", DATABASE_PORT)
    assert is_proxied("peer", "web", PORT)
    assert is_proxied("web", "peer", PORT)
