"""Pods in the real mesh, their clients, and what the kubectl plugin says about them."""

import json
import re
import time
from pathlib import Path

import yaml
from cluster_build import CHECKOUT, MESHNET
from cluster_control import wait_until
from cluster_workloads import Workloads
from istio import peer
from istio_mesh import merged

PEER = ("python3", "-ISc", Path(peer.__file__).read_text())
NO_SIDECAR = {"metadata": {"labels": {"sidecar.istio.io/inject": "false"}}}
TPROXY = {"metadata": {"annotations": {"sidecar.istio.io/interceptionMode": "TPROXY"}}}


def recipe(guide, text):
    """Return the block of YAML in a guide that contains ``text``, with the test's image."""
    page = (CHECKOUT / f"docs/guides/{guide}.md").read_text()
    page = re.sub(r"registry\.example\.com/meshnet:[\d.]+", MESHNET, page)
    (block,) = [block for block in re.findall(r"```yaml\n(.*?)```", page, re.DOTALL) if text in block]
    return yaml.safe_load(block)


def annotated(key, value):
    return {"metadata": {"annotations": {key: value}}}


def with_variables(**variables):
    return annotated("proxy.istio.io/config", json.dumps({"proxyMetadata": variables}))


def printed_recipe(cluster, name, **inbound):
    """Return the EnvoyFilter and the pod's patch that `meshnet envoy --envoyfilter` prints."""
    spec = {"apiVersion": "meshnet/v1", "kind": "Interception", "name": name}
    spec["inbound"] = {"originalSource": True, **inbound}
    output = cluster.meshnet("envoy", "-", "--envoyfilter", stdin=json.dumps(spec))
    envoy_filter, _, comments = output.partition("\n---\n")
    patch = re.sub(r"(?m)^# ", "", comments[comments.index("# metadata:") :])
    return envoy_filter, yaml.safe_load(patch)


def assert_soon(read, expected):
    """Wait for a value, because istiod's configuration takes a moment to reach each proxy."""
    deadline = time.monotonic() + 40
    while (actual := read()) != expected and time.monotonic() < deadline:
        time.sleep(1)
    assert actual == expected


class Client:
    """Runs peer.py in a pod, or outside the nodes."""

    def __init__(self, cluster, address, *prefix):
        self.cluster = cluster
        self.address = address
        self.command = (*prefix, *PEER)

    def run(self, *arguments):
        """Return the result, with "client" in place of this client's address."""
        output = self.cluster.client(*self.command, *map(str, arguments)).stdout
        return json.loads(re.sub(rf"{re.escape(self.address)}\b", "client", output))

    def ask_all(self, requests):
        return self.run("ask", json.dumps(requests))

    def expect(self, expected, protocol, host, port=None, text=""):
        request = (protocol, host, port or peer.PORTS[protocol], text)
        assert_soon(lambda: self.ask_all({"": request})[""], expected)


class Apps(Workloads):
    """A namespace in which Istio injects sidecars."""

    def __init__(self, cluster, namespace):
        super().__init__(cluster, namespace)
        self.path = f"/api/v1/namespaces/{namespace}"
        cluster.api("PATCH", self.path, {"metadata": {"labels": {"istio-injection": "enabled"}}})

    def start(self, name, *patches, on_localhost=False, ports=("http", "tcp", "http-other")):
        """Create a pod, and a Service of the same name."""
        app = {"name": "app", "image": MESHNET, "command": [*PEER, "serve"], "securityContext": {"runAsUser": 1000}}
        app["readinessProbe"] = {"httpGet": {"port": peer.PORTS["http"]}, "periodSeconds": 3, "timeoutSeconds": 9}
        service_ports = [{"name": port, "port": peer.PORTS[port]} for port in ports]
        if on_localhost:
            app["command"].append("localhost")
            service_ports.append({"name": "http-localhost", "port": peer.LOCALHOST_PORT})
        service = {"metadata": {"name": name}, "spec": {"selector": {"app": name}, "ports": service_ports}}
        self.cluster.api("POST", f"{self.path}/services", service)
        pod = {"metadata": {"name": name, "labels": {"app": name}}, "spec": {"nodeName": "node1", "containers": [app]}}
        self.cluster.api("POST", f"{self.path}/pods", merged(pod, *patches))

    def is_ready(self, name):
        conditions = self.get("pods", name)["status"].get("conditions", ())
        return any((condition["type"], condition["status"]) == ("Ready", "True") for condition in conditions)

    def address(self, app):
        """Wait until the pod is ready, and return its address."""
        wait_until(lambda: self.is_ready(app), f"{app} isn't ready", 180)
        return super().address(app)

    def service(self, name):
        self.address(name)
        return self.get("services", name)["spec"]["clusterIP"]

    def client(self, name):
        prefix = ("kubectl", "-n", self.namespace, "exec", "-i", name, "-c", "app", "--")
        return Client(self.cluster, self.address(name), *prefix)

    def configure(self, kind, name, **spec):
        """Apply one of Istio's resources."""
        group = "security" if kind == "PeerAuthentication" else "networking"
        resource = {"apiVersion": f"{group}.istio.io/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
        self.kubectl("apply", "-f", "-", stdin=json.dumps(resource))

    def route_from(self, gateway, name):
        """Let a Gateway send the requests for the host NAME.test to a Service."""
        destination = {"host": name, "port": {"number": peer.PORTS["http"]}}
        routes = [{"route": [{"destination": destination}]}]
        self.configure("VirtualService", name, hosts=[f"{name}.test"], gateways=[gateway], http=routes)

    def in_network(self, name, script):
        """Run a shell script of node1 in a pod's network namespace."""
        uid = self.get("pods", name)["metadata"]["uid"]
        records = (path.read_text() for path in self.cluster.file("node1", "/var/lib/cni/results").glob("*-eth0"))
        netns = re.search(r'"(/var/run/netns/[\w-]+)"', next(text for text in records if uid in text))[1]
        return self.cluster.on("node1", "nsenter", f"--net={netns}", "sh", "-c", script)

    def profile(self, name):
        rules = self.in_network(name, "iptables-legacy-save; iptables-nft-save")
        return "istio" if "ISTIO_OUTPUT" in rules else "meshnet"

    def plugin(self, *arguments, image=MESHNET):
        command = ("kubectl", "meshnet", "-n", self.namespace, f"--image={image}", *arguments, "-o", "json")
        result = self.cluster.client(*command, check=False)
        assert result.stdout, result.stderr
        print(result.stdout)  # shown if the check fails
        return json.loads(result.stdout)

    def doctor(self):
        """Return each pod's row by its name, and the findings."""
        report = self.plugin("doctor")
        return {row["name"].partition("/")[2]: row for row in report["pods"]}, report["findings"]

    def explain(self, name, client, port):
        """Return the path from a pod to a port of a Service."""
        (path,) = self.plugin("explain", f"svc/{name}", f"--from={client.address}", f"--port={port}")["paths"]
        return path
