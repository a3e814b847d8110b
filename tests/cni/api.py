"""A Kubernetes API server as far as the plugin asks one: pods, labels, evictions, nodes; with roles and faults."""

from __future__ import annotations

import json
import ssl
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qs, urlsplit

from meshnet.cni.manifests import ClusterOptions, install_manifests

if TYPE_CHECKING:
    from pathlib import Path

TOKEN = "first-token"


class FakeApi:
    """``pods`` by ``namespace/name``. ``failing``: statuses that the next requests get instead of their answer.
    ``events`` are those of each watch.

    ``token`` is the only valid one. ``role`` are the rules of what it may do; None for everything. Pods in ``budgets``
    can't be evicted. ``evictions`` is the version of that API.
    """

    def __init__(self) -> None:
        self.pods: dict[str, dict[str, Any]] = {}
        self.nodes: dict[str, dict[str, Any]] = {}
        self.token = TOKEN
        self.role: list[dict[str, Any]] | None = None
        self.budgets: set[str] = set()
        self.evictions = "policy/v1"
        self.failing: list[int] = []
        self.requests: list[str] = []
        self.events: list[dict[str, Any]] = []
        self.deleted: list[str] = []
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), _handler(self))
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.01,), daemon=True)
        self._thread.start()

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self._server.server_address[1]}"

    def over_tls(self, key: Path, certificate: Path, *, asks_client: bool = False) -> str:
        """From now on by TLS; the new address."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificate, key)
        if asks_client:
            context.verify_mode = ssl.CERT_REQUIRED
            context.load_verify_locations(certificate)
        self._server.socket = context.wrap_socket(self._server.socket, server_side=True)
        return self.url.replace("http:", "https:")

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()

    def put(self, pod: dict[str, Any]) -> None:
        metadata = pod["metadata"]
        self.pods[f"{metadata['namespace']}/{metadata['name']}"] = pod

    def kubeconfig(self, folder: Path) -> str:
        """A kubeconfig with a token's file beside it, as the installer leaves one."""
        (folder / "token").write_text(TOKEN)
        path = folder / "kubeconfig"
        cluster = {"server": self.url}
        path.write_text(
            json.dumps(
                {
                    "apiVersion": "v1",
                    "kind": "Config",
                    "clusters": [{"name": "local", "cluster": cluster}],
                    "users": [{"name": "agent", "user": {"tokenFile": str(folder / "token")}}],
                    "contexts": [{"name": "agent@local", "context": {"cluster": "local", "user": "agent"}}],
                    "current-context": "agent@local",
                }
            )
        )
        return str(path)

    def answer(self, method: str, path: str, body: dict[str, Any]) -> tuple[int, dict[str, Any]]:
        parts = urlsplit(path)
        words = parts.path.strip("/").split("/")
        if parts.path == "/api/v1/pods":
            node = parse_qs(parts.query)["fieldSelector"][0].removeprefix("spec.nodeName=")
            return 200, {"items": [pod for pod in self.pods.values() if pod["spec"].get("nodeName") == node]}
        if words[-1] == "token":
            return 201, {"spec": body["spec"], "status": {"token": f"{words[-2]}-{len(self.requests)}"}}
        found = self.nodes.get(words[-1]) if words[-2] == "nodes" else self.pods.get(f"{words[-3]}/{words[-1]}")
        if found is None:
            return 404, {"kind": "Status", "message": f"{words[-1]} not found"}
        if method == "PATCH":
            labels = found["metadata"].get("labels", {}) | body.get("metadata", {}).get("labels", {})
            found["metadata"]["labels"] = {key: word for key, word in labels.items() if word is not None}
            found["spec"].update(body.get("spec", {}))
        return 200, found

    def evict(self, path: str, body: dict[str, Any]) -> tuple[int, dict[str, Any]]:
        *_, namespace, _, name, _ = path.split("/")
        pod = self.pods.get(f"{namespace}/{name}")
        if body["apiVersion"] != self.evictions:
            return 400, {"message": f'no kind "Eviction" is registered for version "{body["apiVersion"]}"'}
        if pod is None:
            return 404, {"message": f'pods "{name}" not found'}
        if body["deleteOptions"]["preconditions"]["uid"] != pod["metadata"]["uid"]:
            return 409, {"message": "the UID in the precondition does not match"}
        if name in self.budgets:
            return 429, {"message": "Cannot evict pod as it would violate the pod's disruption budget."}
        self.deleted.append(name)
        del self.pods[f"{namespace}/{name}"]
        return 201, {"kind": "Status"}

    def allows(self, method: str, path: str) -> bool:
        """Whether the role has this verb for this resource, as Kubernetes derives them from a request."""
        if self.role is None:
            return True
        parts = urlsplit(path)
        words = parts.path.strip("/").split("/")
        group, words = ("", words[2:]) if words[0] == "api" else (words[1], words[3:])
        words = words[2:] if words[0] == "namespaces" and len(words) > 2 else words
        resource, name = "/".join((words[0], *words[2:])), words[1] if len(words) > 1 else ""
        verb = {"GET": "get" if name else "list", "POST": "create"}.get(method, method.lower())
        return any(
            group in rule["apiGroups"]
            and resource in rule["resources"]
            and verb in rule["verbs"]
            and name in rule.get("resourceNames", [name])
            for rule in self.role
        )


def _handler(api: FakeApi) -> type[BaseHTTPRequestHandler]:
    class Handler(BaseHTTPRequestHandler):
        def _any(self) -> None:
            api.requests.append(f"{self.command} {self.path}")
            body = json.loads(self.rfile.read(int(self.headers.get("Content-Length") or 0)) or b"{}")
            if self.headers.get("Authorization") != f"Bearer {api.token}":
                status, said = 401, {"kind": "Status", "message": "Unauthorized"}
            elif not api.allows(self.command, self.path):
                status, said = 403, {"kind": "Status", "message": f"forbidden: {self.command} {self.path}"}
            elif api.failing:
                status, said = api.failing.pop(0), {"kind": "Status", "message": "not now"}
            elif self.path.endswith("/eviction"):
                status, said = api.evict(self.path, body)
            else:
                status, said = api.answer(self.command, self.path, body)
            text = json.dumps(said).encode()
            if status == 200 and "&watch=1" in self.path:
                text = b"".join(json.dumps(event).encode() + b"\n" for event in api.events)
            self.send_response(status)
            self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text)

        do_GET = do_PATCH = do_POST = _any  # noqa: N815 (the library looks for these names)

        def log_message(self, *_: object) -> None:
            pass

    return Handler


def certified(folder: Path) -> tuple[Path, Path]:
    """A key and a certificate for 127.0.0.1 that certifies itself."""
    key, certificate = folder / "key", folder / "certificate"
    subject = ("-subj", "/CN=api", "-addext", "subjectAltName=IP:127.0.0.1")
    argv = ("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", *subject)
    subprocess.run((*argv, "-keyout", key, "-out", certificate, "-days", "1"), check=True, capture_output=True)
    return key, certificate


def injected(name: str = "web", namespace: str = "shop", **annotations: str) -> dict[str, Any]:
    """A pod that Istio's injector has been at, and that a ReplicaSet has created."""
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": name,
            "namespace": namespace,
            "uid": f"uid-{name}",
            "labels": {},
            "ownerReferences": [{"kind": "ReplicaSet", "name": "web", "uid": "uid-of-set", "controller": True}],
            "annotations": {"sidecar.istio.io/status": '{"containers":["istio-proxy"]}', **annotations},
        },
        "spec": {
            "nodeName": "here",
            "containers": [
                {"name": "application"},
                {
                    "name": "istio-proxy",
                    "args": ["proxy", "sidecar"],
                    "env": [],
                    "securityContext": {"runAsUser": 1337, "runAsGroup": 1337},
                },
            ],
        },
        "status": {"phase": "Running"},
    }


def role_of(account: str, **options: str) -> list[dict[str, Any]]:
    """The rules that the manifests give to a service account."""
    objects = install_manifests(ClusterOptions("meshnet:1", **options))  # type: ignore[arg-type]
    roles = {(item["kind"], item["metadata"]["name"]): item for item in objects if "rules" in item}
    bindings = [item for item in objects if account in [subject["name"] for subject in item.get("subjects", [])]]
    return [rule for item in bindings for rule in roles[item["roleRef"]["kind"], item["roleRef"]["name"]]["rules"]]
