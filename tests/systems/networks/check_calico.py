"""NetworkPolicies on Calico's two dataplanes. Real connections judge what `kubectl meshnet` says."""

import json

import pytest
from cluster_build import MESHNET
from cluster_control import CONTROL_ADDRESS, NODES, wait_until
from cluster_providers import Calico
from cluster_workloads import PORT, Workloads, deployment, service

CLIENTS = {"friend": "node1", "stranger": "node1", "neighbour": "node2", "confined": "node1"}


def network_policy(name, app, **spec):
    spec["podSelector"] = {"matchLabels": {"app": app}}
    return {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": name}, "spec": spec}


def use_dataplane(cluster, name):
    def has_switched(node):
        has_table = "table ip calico" in cluster.on(node, "nft", "list", "tables")
        has_chains = ":cali-FORWARD" in cluster.on(node, "iptables-save", check=False)
        return (has_table, has_chains) == (name == "nftables", name == "iptables")

    settings = {"spec": {"nftablesMode": "Enabled" if name == "nftables" else "Disabled"}}
    cluster.api("PATCH", "/apis/crd.projectcalico.org/v1/felixconfigurations/default", settings)
    wait_until(lambda: all(map(has_switched, NODES)), f"Felix doesn't use {name}")
    Calico(cluster).wait()


@pytest.fixture(scope="module")
def pods(cluster, installed_plugin):
    """A proxied server that admits all clients but the stranger. The confined client may reach nobody."""
    pods = Workloads(cluster, cluster.create_namespace("check"))
    admitted = {"key": "app", "operator": "In", "values": ["friend", "neighbour", "confined"]}
    ingress = {"from": [{"podSelector": {"matchExpressions": [admitted]}}], "ports": [{"port": PORT}]}
    try:
        pods.apply(
            pods.inject(deployment("web", "node2", bind="::"), "--cni"),
            *(deployment(name, node) for name, node in CLIENTS.items()),
            service("web", "web", type="NodePort", ipFamilyPolicy="RequireDualStack"),
            network_policy("admit", "web", ingress=[ingress]),
            network_policy("confine", "confined", policyTypes=["Egress"]),
        )
        yield pods
    finally:
        cluster.delete_namespace(pods.namespace)


@pytest.fixture(scope="module", params=["nftables", "iptables"])
def _dataplane(request, cluster, pods):
    use_dataplane(cluster, request.param)
    pods.seen(pods.address("web"), pod="deploy/friend")


def plugin(pods, *arguments):
    argv = ("kubectl", "meshnet", "-n", pods.namespace, f"--image={MESHNET}", "-o", "json", *arguments)
    result = pods.cluster.client(*argv, check=False)
    assert result.stdout, result.stderr
    print(result.stdout)  # shown if the check fails
    return result.returncode, json.loads(result.stdout)


@pytest.mark.usefixtures("_dataplane")
@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize("family", [0, 1], ids=["ipv4", "ipv6"])
def test_explain_says_whether_a_policy_denies_a_pod(pods, client, family):
    address = pods.addresses(client)[family]
    seen = pods.ask(pods.get("services", "web")["spec"]["clusterIPs"][family], 80, pod=f"deploy/{client}")
    assert seen == (address if client in ("friend", "neighbour") else "")
    code, report = plugin(pods, "explain", "svc/web", f"--from={address}")
    (path,) = report["paths"]
    assert (code, path["app_sees"] or "") == (0 if seen else 1, seen)
    assert ("NetworkPolicy denies" in json.dumps(path)) == (not seen)


@pytest.mark.usefixtures("_dataplane")
def test_explain_says_that_a_policy_denies_an_outside_client(pods):
    code, report = plugin(pods, "explain", "svc/web", f"--from={CONTROL_ADDRESS}")
    assert code != 3 and report["paths"]
    for path in report["paths"]:
        seen = pods.ask(path["entrance"]["address"], path["entrance"]["port"])
        assert (path["app_sees"] or "", "NetworkPolicy denies" in json.dumps(path)) == (seen, not seen)


@pytest.mark.usefixtures("_dataplane")
def test_doctor_takes_a_policy_for_no_fault(pods):
    code, report = plugin(pods, "doctor")
    assert (code, {row["state"] for row in report["pods"]}, report["unchecked"]) == (0, {"ok"}, [])
