"""Light pods that show whether the CNI plugin intercepts them, and whether it delays other pods."""

import itertools
import threading
import time

from cluster_build import MESHNET, PAUSE
from cluster_control import TIMEOUT_SECONDS, ApiRequestError, wait_until

ISTIO_STATUS = {"sidecar.istio.io/status": '{"containers": ["istio-proxy"]}'}

PROXY = """
import signal, socket, sys, threading
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
def serve(port):
    server = socket.create_server(("", port))
    while True:
        client = server.accept()[0]
        client.sendall(str(port).encode())
        client.close()
for port in (15001, 15006, 15011): threading.Thread(target=serve, args=(port,), daemon=True).start()
signal.pause()
"""
"""A fake sidecar that replies to each connection with the port it arrived on."""

APPLICATION = """
import socket, time
for attempt in range(120):
    try:
        with socket.create_connection(("192.0.2.1", 80), 10) as server:
            answer = server.recv(100).decode()
        break
    except ConnectionRefusedError:
        answer = "the proxy isn't listening"
        time.sleep(0.5)
    except OSError as error:
        answer = f"not intercepted: {error}"
        break
with open("/dev/termination-log", "w") as log: log.write(answer)
"""
"""Connects to an unused address (RFC 5737) and reports which proxy port replied."""


def python_container(name, program, user):
    command = ["python3", "-ISc", program]
    return {"name": name, "image": MESHNET, "command": command, "securityContext": {"runAsUser": user}}


def pod(containers, annotations):
    spec = {"containers": containers, "restartPolicy": "Never", "automountServiceAccountToken": False}
    return {"metadata": {"generateName": "pod-", "annotations": annotations}, "spec": spec}


def proxy_ports(cluster, namespace, nodes=("node1", "node2"), annotations=ISTIO_STATUS, proxy_name="istio-proxy"):
    """Start a pod with a sidecar for each entry of ``nodes``, and return the set of proxy ports that they reached."""
    pods = f"/api/v1/namespaces/{namespace}/pods"
    containers = [python_container(proxy_name, PROXY, 1337), python_container("application", APPLICATION, 1000)]
    manifest = pod(containers, annotations)
    paths = []
    for node in nodes:
        manifest["spec"]["nodeName"] = node
        paths.append(f"{pods}/{cluster.api('POST', pods, manifest)['metadata']['name']}")
    replies = set()
    for path in paths:
        replies.add(wait_until(lambda path=path: _termination_message(cluster, path), f"{path} didn't start"))
        cluster.api("DELETE", f"{path}?gracePeriodSeconds=1")
    return replies


def _termination_message(cluster, path):
    """Return the application's termination message, or "" if it has not exited yet."""
    for status in cluster.api("GET", path)["status"].get("containerStatuses", []):
        if status["name"] == "application" and "terminated" in status["state"]:
            return status["state"]["terminated"].get("message") or "no reply"
    return ""


class Bystanders:
    """A context manager that starts one pod without a sidecar after the other. More would starve a slow machine.

    It fails if one of them, or any other pod in the namespace, doesn't start at the first attempt.
    """

    def __init__(self, cluster, namespace):
        self.cluster = cluster
        self.path = f"/api/v1/namespaces/{namespace}"
        self.pending = {}
        self.started = 0
        self.problems = []
        self.stop = threading.Event()
        self.thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, error_type, *_):
        self.stop.set()
        self.thread.join()
        if error_type is None:
            self.check()
            assert self.started, "no pod without a sidecar has started"

    def check(self):
        events = self.cluster.api("GET", f"{self.path}/events?fieldSelector=type=Warning,reason!=MissingClusterDNS")
        warnings = [f"{event['involvedObject']['name']}: {event['message']}" for event in events["items"]]
        assert not self.problems and not warnings, "\n".join([*self.problems, *warnings][:10])

    def _run(self):
        nodes = itertools.cycle(("node1", "node2"))
        while not self.stop.is_set() or self.pending:
            time.sleep(1)
            try:
                bystanders = self.cluster.api("GET", f"{self.path}/pods?labelSelector=bystander")["items"]
                if not self.stop.is_set() and not bystanders:
                    manifest = pod([{"name": "pause", "image": PAUSE}], {})
                    manifest["metadata"]["labels"] = {"bystander": ""}
                    manifest["spec"]["nodeName"] = next(nodes)
                    name = self.cluster.api("POST", f"{self.path}/pods", manifest)["metadata"]["name"]
                    self.pending[name] = time.monotonic()
                self._delete_started_pods(bystanders)
            except (ApiRequestError, OSError, ValueError) as error:
                self.problems.append(f"the API server: {error}")
                return

    def _delete_started_pods(self, bystanders):
        for item in bystanders:
            if item["status"]["phase"] == "Running" and self.pending.pop(name := item["metadata"]["name"], None):
                self.started += 1
                self.cluster.api("DELETE", f"{self.path}/pods/{name}?gracePeriodSeconds=1")
        for name in [name for name, start in self.pending.items() if time.monotonic() - start > TIMEOUT_SECONDS]:
            self.problems.append(f"{name} didn't start within {TIMEOUT_SECONDS} s")
            del self.pending[name]
