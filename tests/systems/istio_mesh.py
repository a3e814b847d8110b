"""Installs Istio in the test cluster with its own charts, and changes its settings."""

import json
import secrets

from cluster_control import CONTROL_ADDRESS, CONTROL_IPV6, NODES, TIMEOUT_SECONDS, ApiRequestError, wait_until
from istio_images import CHARTS, HUB, ISTIO_IMAGES, build_istio_images

SYSTEM = "istio-system"
SMALL = {"requests": {"cpu": "10m", "memory": "32Mi"}}
IMAGES = {"global": {"hub": HUB, "tag": "1", "imagePullPolicy": "IfNotPresent"}}
DUAL_STACK = {"ISTIO_DUAL_STACK": "true"}
ISTIOD = {
    "global": {"proxy": {"resources": SMALL}},
    "meshConfig": {"defaultConfig": {"concurrency": 1, "proxyMetadata": DUAL_STACK}},
    # Upstream Envoy lacks Istio's filters for these three. Mutual TLS works without them.
    "telemetry": {"enabled": False},
    "pilot": {
        "env": {"PILOT_ENABLE_METADATA_EXCHANGE": "false", "PILOT_ENABLE_ALPN_FILTER": "false", **DUAL_STACK},
        "autoscaleEnabled": False,
        "resources": SMALL,
    },
}


def merged(*documents):
    """Merge mappings at every depth, and join lists."""
    result = {}
    for document in documents:
        for key, value in document.items():
            if isinstance(value, dict):
                result[key] = merged(result.get(key, {}), value)
            elif isinstance(value, list):
                result[key] = [*result.get(key, []), *value]
            else:
                result[key] = value
    return result


def proxy_metadata(**variables):
    return {"meshConfig": {"defaultConfig": {"proxyMetadata": variables}}}


class Mesh:
    def __init__(self, cluster):
        self.cluster = cluster
        self._values = None

    def install(self):
        """Install istiod, unless an earlier run has."""
        if all(self.cluster.on(node, "cat", "/etc/resolv.conf") for node in NODES):
            return
        build_istio_images()
        self.cluster.load(*ISTIO_IMAGES)
        # The API server calls the injector at its Service's address.
        self.cluster.on("control", "ip", "route", "replace", "10.96.0.0/16", "via", NODES["node1"])
        self.helm("istio-base", "base", {})
        self.configure()
        self._serve_names()
        # Istio's DNS proxy listens only in its name servers' families, but a plugin captures both.
        servers = f"nameserver {CONTROL_ADDRESS}\nnameserver {CONTROL_IPV6}\n"
        for node in NODES:
            self.cluster.on(node, "tee", "/etc/resolv.conf", stdin=servers)

    def _serve_names(self):
        """Start a name server that knows only istiod. It ends with the control machine."""
        address = self.cluster.api("GET", f"/api/v1/namespaces/{SYSTEM}/services/istiod")["spec"]["clusterIP"]
        pid_namespace = self.cluster.file("control", "/proc/1/ns/pid")
        options = ["--conf-file=/dev/null", "--pid-file=", "--no-resolv", "--no-hosts", "--log-facility=/dev/null"]
        options += ["--local=/#/", f"--host-record=istiod.{SYSTEM}.svc,{address}"]
        self.cluster.client("nsenter", f"--pid={pid_namespace}", "dnsmasq", *options)

    def helm(self, release, chart, values):
        options = ["--namespace", SYSTEM, "--create-namespace", "--server-side=false", "--values=-"]
        self.cluster.client(
            "helm", "upgrade", "--install", release, str(CHARTS / chart), *options, stdin=json.dumps(values)
        )

    def wait_for_rollout(self, workload):
        self.cluster.kubectl("-n", SYSTEM, "rollout", "status", workload, f"--timeout={TIMEOUT_SECONDS}s")

    def configure(self, *values):
        """Replace istiod's Helm values, and wait until it injects new pods with them."""
        if merged(*values) == self._values:
            return
        # istiod reloads the injector's settings and the mesh's separately, so each gets a token.
        tokens = [f"t{secrets.token_hex(4)}" for _ in range(2)]
        annotation = {"sidecarInjectorWebhook": {"injectedAnnotations": {"token": tokens[0]}}}
        settings = merged(IMAGES, ISTIOD, annotation, proxy_metadata(TOKEN=tokens[1]), *values)
        self.helm("istiod", "istio-control/istio-discovery", settings)
        wait_until(lambda: all(token in self._injected_sample() for token in tokens), "istiod has its old settings")
        self._values = merged(*values)

    def _injected_sample(self):
        metadata = {"name": "sample", "labels": {"sidecar.istio.io/inject": "true"}}
        pod = {"metadata": metadata, "spec": {"containers": [{"name": "app", "image": "none"}]}}
        try:
            return json.dumps(self.cluster.api("POST", "/api/v1/namespaces/default/pods?dryRun=All", pod))
        except ApiRequestError:
            return ""  # istiod is starting

    def install_cni(self):
        self.helm("istio-cni", "istio-cni", IMAGES | {"resources": SMALL})
        self.wait_for_rollout("daemonset/istio-cni-node")

    def uninstall_cni(self):
        self.cluster.client("helm", "uninstall", "istio-cni", "-n", SYSTEM, "--ignore-not-found")
        wait_until(lambda: not self._pods("k8s-app=istio-cni-node"), "istio-cni is still there")

    def install_gateway(self):
        """Install an ingress gateway, and return its pod's address."""
        values = {"resources": SMALL, "imagePullPolicy": "IfNotPresent", "autoscaling": {"enabled": False}}
        self.helm("ingress", "gateway", values)
        self.wait_for_rollout("deployment/ingress")
        return self._pods("istio=ingress")[0]["status"]["podIP"]

    def _pods(self, labels):
        return self.cluster.api("GET", f"/api/v1/namespaces/{SYSTEM}/pods?labelSelector={labels}")["items"]
