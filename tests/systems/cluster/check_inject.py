"""`meshnet inject` on a real cluster. Real connections show which address the application sees."""

import json
import re

import pytest
from cluster_build import MESHNET
from cluster_control import CONTROL_ADDRESS, NODES, wait_until
from cluster_workloads import HIDING_SPEC, PORT, deployment, service

ENFORCE = "pod-security.kubernetes.io/enforce"
HTTP_SERVER = f"""
import signal, socket, sys
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
server = socket.create_server(("", {PORT}))
while True:
    sock, (address, _) = server.accept()
    with sock:
        if sock.recv(9999):
            head = "HTTP/1.1 200 OK\\r\\nConnection: close\\r\\nContent-Length: %d\\r\\n\\r\\n" % len(address)
            sock.sendall((head + address).encode())
"""
HTTP_CLIENT = f"""
import socket, sys
sock = socket.create_connection((sys.argv[1], {PORT}), 5)
sock.sendall(b"GET / HTTP/1.1\\r\\nHost: web\\r\\nConnection: close\\r\\nX-Forwarded-For: 203.0.113.9\\r\\n\\r\\n")
print(sock.makefile().read().splitlines()[-1], end="")
"""


@pytest.mark.parametrize("rules", ["init", "cni"])
def test_application_sees_its_client_across_nodes(workloads, installed_plugin, proxy, rules):
    options = (*proxy, *["--cni"] * (rules == "cni"))
    web = deployment("web", "node2", readinessProbe={"tcpSocket": {"port": PORT}, "periodSeconds": 1})
    workloads.apply(
        workloads.inject(web, *options),
        workloads.inject(deployment("client", "node1"), *options),
        service("web", "web", type="NodePort", externalTrafficPolicy="Local"),
    )
    spec = workloads.get("services", "web")["spec"]
    workloads.assert_proxied("web")
    assert workloads.seen(spec["clusterIP"], 80, pod="deploy/client") == workloads.address("client")
    assert workloads.seen(NODES["node2"], spec["ports"][0]["nodePort"]) == CONTROL_ADDRESS
    assert {one["restartCount"] for pod in workloads.pods() for one in pod["status"]["initContainerStatuses"]} == {0}


def test_application_sees_the_client_that_a_trusted_ingress_names(workloads, proxy):
    workloads.apply(deployment("ingress", "node1"), deployment("stranger", "node1"))
    web = deployment("web", "node2", command=["python3", "-ISc", HTTP_SERVER])
    options = ("--forwarded-for", f"{workloads.address('ingress')}/32", *("--http", str(PORT)) * bool(proxy))
    workloads.apply(workloads.inject(web, *proxy, *options))

    def seen_from(name):
        command = ("exec", f"deploy/{name}", "--", "python3", "-ISc", HTTP_CLIENT, workloads.address("web"))
        return wait_until(lambda: workloads.kubectl(*command, check=False), f"no reply to {name}", 90)

    assert (seen_from("ingress"), seen_from("stranger")) == ("203.0.113.9", workloads.address("stranger"))


def test_a_pod_that_the_plugin_skipped_does_not_start(workloads, proxy):
    manifest = json.dumps(workloads.inject(deployment("web", "node2"), "--cni", *proxy))
    workloads.kubectl("apply", "-f", "-", stdin=re.sub(r"meshnet/spec(?!\.)", "unread/spec", manifest))

    def has_logged_why():
        logs = workloads.cluster.client(
            "kubectl", "-n", workloads.namespace, "logs", "deploy/web", "-c", "meshnet-proxy", check=False
        )
        return "interception rules are missing" in logs.stdout

    wait_until(has_logged_why, "the proxy didn't say that its rules are missing")
    assert [pod["status"]["phase"] for pod in workloads.pods("web")] == ["Pending"]


def test_kubelet_probes_reach_the_application_itself(workloads):
    probe = {"tcpSocket": {"port": 9}, "periodSeconds": 1}
    workloads.kubectl(
        "apply", "-f", "-", stdin=json.dumps(workloads.inject(deployment("web", "node1", readinessProbe=probe)))
    )
    wait_until(lambda: ":9: connect: connection refused" in workloads.kubectl("get", "events"), "the probe didn't fail")
    workloads.assert_proxied("web")


def test_redirect_with_the_plugin_runs_under_restricted(workloads, installed_plugin, proxy):
    workloads.kubectl("label", "namespace", workloads.namespace, f"{ENFORCE}=restricted")
    workloads.apply(workloads.inject(deployment("web", "node2"), "--cni", *proxy, spec=HIDING_SPEC))
    assert workloads.seen(workloads.address("web")) == "127.0.0.6"


@pytest.mark.parametrize(("options", "spec"), [((), HIDING_SPEC), (("--cni",), None)], ids=["init", "address"])
def test_net_admin_needs_the_level_privileged(workloads, options, spec):
    workloads.kubectl("label", "namespace", workloads.namespace, f"{ENFORCE}=baseline")
    template = workloads.inject(deployment("web", "node2"), *options, spec=spec)["spec"]["template"]
    pod = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": template["metadata"] | {"name": "web"},
        "spec": template["spec"],
    }
    with pytest.raises(AssertionError, match=r"violates PodSecurity.*NET_ADMIN"):
        workloads.kubectl("create", "-f", "-", stdin=json.dumps(pod))


def test_a_live_deployment_is_injected_and_restored(workloads):
    def change(*options):
        text = workloads.cluster.meshnet(
            "inject", "-", *options, stdin=workloads.kubectl("get", "deploy", "-o", "yaml")
        )
        workloads.kubectl("replace", "-f", "-", stdin=text)
        workloads.kubectl("rollout", "status", "deployment/web", "--timeout=300s")

    def template():
        return json.loads(workloads.kubectl("get", "deploy/web", "-o", "json"))["spec"]["template"]

    workloads.apply(deployment("web", "node1"))
    original = template()
    change("--image", MESHNET)
    workloads.assert_proxied("web")
    change("--remove")
    assert template() == original


def test_a_job_completes_and_its_init_container_has_a_network(workloads):
    workloads.apply(deployment("web", "node2"))
    workloads.seen(workloads.address("web"))
    connect = f"import socket; assert socket.create_connection(('{workloads.address('web')}', {PORT}), 9).recv(99)"
    first, second = ({"name": name, "image": MESHNET, "command": ["python3", "-c", connect]} for name in ("a", "b"))
    pod = {"restartPolicy": "Never", "initContainers": [first], "containers": [second]}
    job = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "once"}}
    workloads.apply(workloads.inject(job | {"spec": {"backoffLimit": 0, "template": {"spec": pod}}}))
    workloads.kubectl("wait", "--for=condition=Complete", "job/once", "--timeout=200s")
