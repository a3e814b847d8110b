"""Records pods of the real mesh, with what their clients got, for tests/unit/kube/test_plugin_istio.py.

To renew that test's data, copy istio-cluster.json from $MESHNET_CLUSTER to tests/data.
"""

import json

from cluster_build import CACHE, MESHNET
from cluster_control import wait_until
from istio.peer import PORTS
from istio_workloads import NO_SIDECAR, TPROXY, annotated, printed_recipe, recipe, with_variables

from meshnet.kube import wire

ANSWERS = {
    "redirect": {"sidecar": "127.0.0.6 mtls", "plain": "127.0.0.6"},
    "tproxy": {"sidecar": "client mtls", "plain": "client"},
    "strict": {"sidecar": "127.0.0.6 mtls", "plain": "closed"},
    "excluded": {"sidecar": "503", "plain": "client"},
    "no-return-path": {"sidecar": "timeout", "plain": "timeout"},
}
BULKY_FIELDS = ("managedFields", "env", "command", "volumes", "volumeMounts", "images", "nodeInfo", "resources")


def take_snapshots(apps, node, uids):
    subjects = ",".join([wire.NODE, *uids])
    command = ["meshnet", "doctor", "--all", "--timeout=120", f"--for-kubectl={subjects}", "--snapshots"]
    container = {"name": "scan", "image": MESHNET, "command": command, "securityContext": {"privileged": True}}
    spec = {"nodeName": node, "hostPID": True, "hostNetwork": True, "restartPolicy": "Never", "containers": [container]}
    apps.cluster.api("POST", f"{apps.path}/pods", {"metadata": {"name": node, **NO_SIDECAR["metadata"]}, "spec": spec})
    wait_until(lambda: apps.get("pods", node)["status"]["phase"] in ("Succeeded", "Failed"), "the scan hasn't ended")
    entries, other_output = wire.parse_log(apps.kubectl("logs", node))
    snapshots = {subject: entry.snapshot for subject, entry in entries.items() if entry.snapshot}
    assert set(snapshots) == {wire.NODE, *uids}, other_output
    return snapshots


def without_bulk(mapping):
    return {key: value for key, value in mapping.items() if key not in BULKY_FIELDS}


def test_clients_get_the_recorded_answers(cluster, mesh, neighbours, apps):
    mesh.configure(recipe("cni", "proxy_init"))
    envoy_filter, patch = printed_recipe(cluster, "web", mode="redirect")
    apps.kubectl("apply", "-f", "-", stdin=envoy_filter)
    apps.configure("PeerAuthentication", "strict", selector={"matchLabels": {"app": "strict"}}, mtls={"mode": "STRICT"})
    apps.start("redirect", ports=("http", "tcp-greeting"))
    apps.start("tproxy", TPROXY)
    apps.start("strict")
    apps.start("excluded", annotated("traffic.sidecar.istio.io/excludeInboundPorts", str(PORTS["http"])))
    apps.start("no-return-path", patch, with_variables(MESHNET_PROFILE="meshnet"))
    services = {}
    for name, answers in ANSWERS.items():
        for client, answer in answers.items():
            neighbours.client(client).expect(answer, "http", apps.service(name))
        apps.client(name).ask_all({"own call": ("http", apps.service(name), PORTS["http"])})
        slices = json.loads(apps.kubectl("get", "endpointslices", f"-lkubernetes.io/service-name={name}", "-ojson"))
        services[name] = {"manifest": apps.get("services", name), "slices": slices["items"], "answers": answers}

    pods = apps.pods()
    uids = [pod["metadata"]["uid"] for pod in pods]
    recording = {
        "pods": [{"kind": "Pod", **pod} for pod in pods + neighbours.pods()],
        "nodes": cluster.api("GET", "/api/v1/nodes")["items"],
        "services": services,
        "logs": {"node1": take_snapshots(apps, "node1", uids), "node2": take_snapshots(apps, "node2", [])},
    }
    recording = json.loads(json.dumps(recording), object_hook=without_bulk)
    (CACHE / "istio-cluster.json").write_text(json.dumps(recording) + "\n")
