"""Workloads for the checks of inject and the kubectl plugin. Their application replies with its peer's address."""

import collections
import errno
import json
import tempfile

from click.testing import CliRunner
from cluster_build import MESHNET
from cluster_control import TIMEOUT_SECONDS, wait_until
from prometheus_client.parser import text_string_to_metric_families

from meshnet.cli.commands.inject import inject

PORT = 8080
HIDING_SPEC = {"inbound": {"mode": "redirect", "originalSource": False, "excludeSources": ["node"]}}
SERVER = f"""
import signal, socket, sys
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
options = dict(family=socket.AF_INET6, dualstack_ipv6=True) if sys.argv[1] == "::" else dict()
server = socket.create_server((sys.argv[1], {PORT}), **options)
while True:
    sock, (address, *_) = server.accept()
    with sock:
        try:
            sock.sendall(address.removeprefix("::ffff:").encode())
        except OSError:
            pass
"""
CLIENT = """
import socket, sys
print(socket.create_connection((sys.argv[1], int(sys.argv[2])), 3).recv(99).decode(), end="")
"""


def deployment(name, node, *, replicas=1, bind="0.0.0.0", uid=1000, **container):
    """Return a Deployment that Pod Security `restricted` admits."""
    security = {
        "runAsUser": uid,
        "runAsGroup": 1000,
        "runAsNonRoot": True,
        "seccompProfile": {"type": "RuntimeDefault"},
    }
    app = {
        "name": "app",
        "image": MESHNET,
        "command": ["python3", "-ISc", SERVER, bind],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
        **container,
    }
    pod = {"nodeName": node, "securityContext": security, "containers": [app]}
    template = {"metadata": {"labels": {"app": name}}, "spec": pod}
    spec = {"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template}
    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec}


def service(name, app, **spec):
    spec = {"selector": {"app": app}, "ports": [{"port": 80, "targetPort": PORT}], **spec}
    return {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec}


class Workloads:
    def __init__(self, cluster, namespace):
        self.cluster, self.namespace = cluster, namespace

    def kubectl(self, *argv, **options):
        return self.cluster.kubectl("-n", self.namespace, *argv, **options)

    def inject(self, manifest, *options, spec=None):
        with tempfile.NamedTemporaryFile("w") as file:
            json.dump({"apiVersion": "meshnet/v1", "kind": "Interception", **(spec or {})}, file)
            file.flush()
            options += ("--spec", file.name) if spec else ()
            arguments = ("-", "--image", MESHNET, *options)
            result = CliRunner().invoke(inject, arguments, json.dumps(manifest), catch_exceptions=False)
            assert result.exit_code == 0, result.output
            return json.loads(result.stdout)

    def apply(self, *manifests):
        """Apply the manifests, and wait until every Deployment is ready."""
        self.kubectl("apply", "-f", "-", stdin="\n".join(map(json.dumps, manifests)))
        self.kubectl("rollout", "status", "deployment", f"--timeout={TIMEOUT_SECONDS}s")

    def get(self, kind, name):
        return self.cluster.api("GET", f"/api/v1/namespaces/{self.namespace}/{kind}/{name}")

    def pods(self, app=""):
        query = f"?labelSelector=app={app}" if app else ""
        pods = self.cluster.api("GET", f"/api/v1/namespaces/{self.namespace}/pods{query}")["items"]
        return [pod for pod in pods if "deletionTimestamp" not in pod["metadata"]]

    def address(self, app):
        return self.pods(app)[0]["status"]["podIP"]

    def addresses(self, app):
        """Return the IPv4 and the IPv6 address of the application's first pod."""
        return [entry["ip"] for entry in self.pods(app)[0]["status"]["podIPs"]]

    def metrics(self, app, **labels):
        """Return the sum of each of the proxy's metrics, over the samples with these labels."""
        totals = collections.Counter()
        page = self.cluster.on("control", "curl", "-sf", f"{self.address(app)}:15021/metrics")
        for family in text_string_to_metric_families(page):
            for sample in family.samples:
                totals[sample.name] += sample.value * (labels.items() <= sample.labels.items())
        return totals

    def assert_proxied(self, app):
        """Only a proxy accepts a connection to a port on which nothing listens."""
        connect = f"import socket; print(socket.socket().connect_ex(('{self.address(app)}', 9)))"
        assert int(self.cluster.client("python3", "-c", connect).stdout) in (0, errno.ECONNRESET)

    def ask(self, address, port=PORT, *, pod=""):
        """Return the address that the application sees, or "". The client is a pod, or else outside the nodes."""
        command = ("python3", "-ISc", CLIENT, address, str(port))
        if pod:
            return self.kubectl("exec", pod, "-c", "app", "--", *command, check=False)
        return self.cluster.client(*command, check=False).stdout

    def seen(self, address, port=PORT, *, pod=""):
        return wait_until(lambda: self.ask(address, port, pod=pod), f"no reply from {address}:{port}", 90)
