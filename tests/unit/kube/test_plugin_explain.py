"""The snapshots are from the test cluster. The expected addresses are what real connections showed there."""

import json

import pytest

from meshnet.kube import wire
from tests.unit.kube.shop import outcomes, shop
from tests.unit.kube.simulated import waiting


def test_cluster_policy_loses_the_address_on_both_nodes(plugin):
    code, out, _ = plugin(shop("web"), "explain", "svc/web", "-o", "json")
    assert code == 0 and outcomes(out) == {
        ("ClusterIP", "node1", "10.244.1.44"),
        ("ClusterIP", "node2", "10.244.2.254"),  # made up, because node2 runs only endpoints
        ("NodePort", "node1", "10.77.0.11"),
        ("NodePort", "node2", "10.244.2.1"),
    }
    assert {path["share"] for path in json.loads(out)["paths"]} == {0.5}


def test_text_names_each_hop_and_its_fix(plugin):
    code, out, _ = plugin(shop("cart"), "explain", "svc", "cart", "--from=203.0.113.7", "-v")
    assert code == 0 and "outside (203.0.113.7)" in out and "ClusterIP" not in out
    assert "changes the source to 127.0.0.6: the proxy opens a new connection" in out
    assert "fix: set inbound.originalSource: true" in out and "only nodes that run one of the pods answer" in out


def test_bridge_without_br_netfilter_loses_the_reply(plugin):
    def edit(text):
        snapshot = json.loads(text)
        for link in snapshot["network"]["interfaces"]:
            link["bridge_netfilter"] = []
        return json.dumps(snapshot)

    result = outcomes(plugin(shop("cart", edit), "explain", "svc/cart", "-o", "json")[1])
    assert {("ClusterIP", "node1", "fails"), ("NodePort", "node1", "127.0.0.6")} <= result


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        ("10.96.", "10.97.", "no rule translates the Service's address"),
        ('"eth0"', '"kube-ipvs0"', "IPVS"),
        ('"network"', '"\\u001b"', "not a valid snapshot"),
    ],
)
def test_what_cannot_be_simulated_is_unknown(plugin, old, new, reason):
    code, out, _ = plugin(shop("web", lambda text: text.replace(old, new)), "explain", "svc/web")
    assert code == 3 and reason in out and "\x1b" not in out
    assert all(" unknown " in line for line in out.splitlines() if "ClusterIP" in line)


def test_unchecked_node_makes_only_its_paths_unknown(plugin):
    cluster = shop("web")
    cluster.statuses["node1"] = waiting("ErrImagePull")
    code, out, _ = plugin(cluster, "explain", "svc/web", "-o", "json")
    assert code == 3 and {("NodePort", "node1", "unknown"), ("NodePort", "node2", "10.244.2.1")} <= outcomes(out)


@pytest.mark.parametrize("arguments", [("--port=81",), ("--node=node9",), ("--from=here",), ("svc/cart",)], ids=str)
def test_bad_options_start_no_job(plugin, arguments):
    cluster = shop("web")
    assert (plugin(cluster, "explain", "svc/web", *arguments)[0], cluster.created) == (2, 0)


def test_service_without_endpoints(plugin):
    cluster = shop("web")
    cluster.lists["endpointslices"] = []
    code, _, err = plugin(cluster, "explain", "svc/web")
    assert code == 1 and "no ready endpoints" in err
    assert "--show-labels" in err and "doctor" not in err  # doctor would find no pod to check


@pytest.mark.parametrize("packed", ["not base64", "AAAA", wire.compress("x" * 200)], ids=["text", "bytes", "large"])
def test_invalid_compressed_snapshot(packed, monkeypatch):
    monkeypatch.setattr(wire, "MAX_FILE_BYTES", 100)
    with pytest.raises(ValueError):
        wire.decompress(packed)


def test_a_client_is_found_by_its_address_in_the_second_family(plugin):
    cluster = shop("web")
    pod = next(pod for pod in cluster.lists["pods"] if pod["metadata"]["name"].startswith("client"))
    pod["status"]["podIPs"].insert(0, {"ip": "fd44::7"})
    for node in cluster.lists["nodes"]:
        node["status"]["addresses"].insert(0, {"type": "InternalIP", "address": "fd77::11"})
    _, out, _ = plugin(cluster, "explain", "svc/web", f"--from={pod['status']['podIPs'][1]['ip']}", "-o", "json")
    names = {path["entrance"]["client"]["name"] for path in json.loads(out)["paths"]}
    assert names == {f"{pod['metadata']['namespace']}/{pod['metadata']['name']}"}
