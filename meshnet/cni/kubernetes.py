"""A minimal Kubernetes API client for the plugin and the node agent.

Importing a full client library would take longer than setting up a pod.

``Retry-After`` is honoured within the request's time limit.
"""

from __future__ import annotations

import os
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NoReturn

from meshnet.cni.api_http import Response, parse_server_url, read_response, send_request
from meshnet.cni.kubeconfig import Credentials as Credentials
from meshnet.cni.kubeconfig import read_kubeconfig as read_kubeconfig
from meshnet.cni.kubeconfig import read_text
from meshnet.cni.protocol import TRY_LATER
from meshnet.core.kernel import libc
from meshnet.core.kernel.process.run import DEFAULT_TIMEOUT, start_fork
from meshnet.core.model.errors import ApiError, CniError, DeadlineExceeded, describe_error
from meshnet.core.spec.jsontext import decode, encode

ATTEMPT_TIMEOUT_SECONDS = 5.0
"""Timeout for one connection attempt or response."""

MIRROR_ANNOTATION = "kubernetes.io/config.mirror"
"""Holds the uid that kubelet assigned to a static pod. Its mirror pod in the API has a different uid."""

SERVICE_ACCOUNT_DIR = "/var/run/secrets/kubernetes.io/serviceaccount"

MIN_RETRY_SECONDS = 0.1
MAX_RETRY_SECONDS = 2.0
MAX_RETRY_AFTER_SECONDS = 300.0
MAX_ERROR_LENGTH = 500
MAX_RESPONSE_BYTES = 64 * 1024 * 1024
"""Enough to list a node's pods: a few hundred, usually of a few kilobytes each and at most 1.5 MB."""


def in_cluster_server() -> str:
    """Return the API server's URL from the pod's environment, or "" outside a pod."""
    host = os.environ.get("KUBERNETES_SERVICE_HOST", "")
    port = os.environ.get("KUBERNETES_SERVICE_PORT", "443")
    if not host:
        return ""
    return f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"


def in_cluster_account_dir() -> str:
    """Return the directory with this pod's service account credentials, or "" if there are none."""
    return SERVICE_ACCOUNT_DIR if in_cluster_server() and os.path.exists(f"{SERVICE_ACCOUNT_DIR}/token") else ""


def load_credentials(path: str) -> Credentials:
    """Load credentials from ``path``, which is a kubeconfig or this pod's service account directory.

    Raises CniError for an unusable kubeconfig, and OSError for an unreadable service account.
    """
    if path == SERVICE_ACCOUNT_DIR:
        return Credentials(in_cluster_server(), read_text(f"{path}/ca.crt"), read_text(f"{path}/token").strip())
    return read_kubeconfig(path)


def pods_path(node: str) -> str:
    return f"/api/v1/pods?fieldSelector=spec.nodeName%3D{node}"


class Api:
    """A Kubernetes API client that retries temporary failures until the caller's ``Deadline`` expires.

    ``credentials`` may be the path of a kubeconfig or service account directory. It is then re-read for each request,
    because tokens are rotated. Methods raise CniError: TRY_LATER if the request fails, NOT_AVAILABLE if the kubeconfig
    is unusable.
    """

    def __init__(self, credentials: Credentials | str, *, retries: bool = True) -> None:
        self._retries = retries
        self._credentials = credentials
        self._not_before = 0.0
        """When the last Retry-After ends. It outlasts a deadline, so that the caller's next request waits too."""

    def pod(self, namespace: str, name: str, uid: str = "") -> dict[str, Any]:
        """Return a pod's manifest.

        The API's cache may still hold an earlier pod with the same name. If ``uid`` is given, retry until it matches.
        """

        def fetch_pod() -> dict[str, Any]:
            pod = self._request("GET", f"/api/v1/namespaces/{namespace}/pods/{name}")
            metadata = pod.get("metadata") or {}
            api_uid = metadata.get("uid")
            # For a static pod, the API has a mirror pod, which stores the original uid in an annotation.
            static_uid = (metadata.get("annotations") or {}).get(MIRROR_ANNOTATION)
            if uid and api_uid and uid not in (api_uid, static_uid):
                raise ApiError(
                    404,
                    f"pod {namespace}/{name} has uid {api_uid} in the API, "
                    f"but uid {uid} on this node (it was probably recreated)",
                )
            return pod

        return self._retry(fetch_pod, f"pod {namespace}/{name}")

    def list_pods(self, node: str) -> list[dict[str, Any]]:
        """Return the pods on a node, from the API server's cache."""
        pods, _ = self.list_pods_with_version(node)
        return pods

    def list_pods_with_version(self, node: str) -> tuple[list[dict[str, Any]], str]:
        """Like ``list_pods``, but also return the version from which a watch can continue."""
        path = f"{pods_path(node)}&resourceVersion=0"
        reply = self._retry(lambda: self._request("GET", path), f"the pods on {node}")
        items = reply.get("items")
        pods = [item for item in items if isinstance(item, dict)] if isinstance(items, list) else []
        return pods, str((reply.get("metadata") or {}).get("resourceVersion", ""))

    def label(self, namespace: str, name: str, labels: dict[str, str | None]) -> None:
        """Set labels on a pod. A value of None removes the label."""
        path = f"/api/v1/namespaces/{namespace}/pods/{name}"
        self._retry(lambda: self._request("PATCH", path, {"metadata": {"labels": labels}}), path)

    def evict(self, namespace: str, name: str, uid: str) -> str:
        """Evict a pod. Return "" on success, otherwise the API's reason, such as an exhausted PodDisruptionBudget."""
        path = f"/api/v1/namespaces/{namespace}/pods/{name}/eviction"
        metadata = {"namespace": namespace, "name": name}
        # The uid precondition prevents evicting a newer pod with the same name.
        body = {"kind": "Eviction", "metadata": metadata, "deleteOptions": {"preconditions": {"uid": uid}}}

        def post_eviction(version: str = "v1") -> dict[str, Any]:
            try:
                return self._request("POST", path, {"apiVersion": f"policy/{version}", **body})
            except ApiError as error:
                if error.status == 400 and version == "v1":
                    return post_eviction("v1beta1")  # Kubernetes before 1.22
                if error.status in (404, 429):  # already gone, or blocked by a disruption budget
                    return {"denial_reason": str(error)}
                raise

        return str(self._retry(post_eviction, f"the eviction of {namespace}/{name}").get("denial_reason", ""))

    def token(self, namespace: str, account: str, seconds: int) -> tuple[str, int]:
        """Request a service account token valid for ``seconds``. Return (token, granted lifetime in seconds)."""
        path = f"/api/v1/namespaces/{namespace}/serviceaccounts/{account}/token"
        spec = {"expirationSeconds": seconds}
        body = {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": spec}
        reply = self._retry(lambda: self._request("POST", path, body), f"a token for {namespace}/{account}")
        return str(reply["status"]["token"]), int(reply["spec"]["expirationSeconds"])

    def is_allowed(self, verb: str, resource: str) -> bool:
        """Return whether these credentials may use ``verb`` on ``resource`` throughout the cluster."""
        path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
        spec = {"resourceAttributes": {"verb": verb, "resource": resource}}
        body = {"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview", "spec": spec}
        return bool(self._retry(lambda: self._request("POST", path, body), "an access review")["status"]["allowed"])

    def remove_taint(self, node: str, key: str) -> bool:
        """Remove a taint from a node. Return whether the node had it."""
        path = f"/api/v1/nodes/{node}"
        manifest = self._retry(lambda: self._request("GET", path), path)
        taints = (manifest.get("spec") or {}).get("taints") or []
        remaining = [taint for taint in taints if taint.get("key") != key]
        if len(remaining) == len(taints):
            return False
        version = (manifest.get("metadata") or {}).get("resourceVersion")
        body = {"metadata": {"resourceVersion": version}, "spec": {"taints": remaining}}
        self._retry(lambda: self._request("PATCH", path, body), path)
        return True

    def _retry(self, send_request: Any, subject: str) -> dict[str, Any]:
        """Call ``send_request`` until it succeeds, with exponential backoff. ``subject`` is used in error messages."""
        delay = MIN_RETRY_SECONDS
        problem = "no response"
        try:
            while True:
                try:
                    reply: dict[str, Any] = send_request()
                    return reply
                except ApiError as error:
                    problem = f"{error.status} {error}"
                    # Retry 401 because the token may just have been rotated, and 404 because the API's cache may lag.
                    should_retry = error.status in (401, 404, 408, 429) or error.status >= 500
                    if not should_retry:
                        raise CniError(
                            TRY_LATER, f"the Kubernetes API rejected the request for {subject}", problem
                        ) from None
                except (OSError, ValueError) as error:
                    problem = (describe_error(error) or type(error).__name__)[:MAX_ERROR_LENGTH]
                if not self._retries:
                    raise CniError(TRY_LATER, f"the Kubernetes API request for {subject} failed", problem)
                time.sleep(delay)
                delay = min(2 * delay, MAX_RETRY_SECONDS)
        except DeadlineExceeded as expired:
            expired.add_note(f"the Kubernetes API request for {subject} failed: {problem}")
            raise

    def get(self, path: str) -> dict[str, Any]:
        """Return the object at an API path, without retrying. Raises ApiError, OSError or ValueError on failure."""
        return self._request("GET", path)

    def events(self, path: str, seconds: int, *, only_metadata: bool = True) -> Iterator[dict[str, Any]]:
        """Watch an API path for ``seconds`` and yield its events.

        Does not retry. Raises ApiError, OSError or ValueError on failure.
        """
        accept = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1" if only_metadata else "application/json"
        path = f"{path}&watch=1&timeoutSeconds={seconds}"
        with self._send("GET", path, None, accept, timeout=seconds + ATTEMPT_TIMEOUT_SECONDS) as response:
            if response.status >= 300:
                _parse_response(response.status, response.body.read(MAX_RESPONSE_BYTES))  # raises ApiError
            while line := response.body.readline(MAX_RESPONSE_BYTES):
                yield _parse_response(response.status, line)

    def _request(self, method: str, path: str, body: dict[str, Any] | None = None) -> dict[str, Any]:
        """Send one request and return the decoded JSON response."""
        with self._send(method, path, body) as response:
            return _parse_response(response.status, response.body.read(MAX_RESPONSE_BYTES + 1))

    @contextmanager
    def _send(
        self,
        method: str,
        path: str,
        body: dict[str, Any] | None,
        accept: str = "application/json",
        timeout: float = ATTEMPT_TIMEOUT_SECONDS,
    ) -> Iterator[Response]:
        """Send a request on a new connection, which stays open while the caller reads the response."""
        if (pause := self._not_before - time.monotonic()) > 0:
            time.sleep(pause)
        credentials = (
            self._credentials if isinstance(self._credentials, Credentials) else load_credentials(self._credentials)
        )
        url = parse_server_url(credentials.server)
        headers = {"Host": url.authority, "Accept": accept, "User-Agent": "meshnet-cni", "Connection": "close"}
        if credentials.token:
            headers["Authorization"] = f"Bearer {credentials.token}"
        if body is not None:
            headers["Content-Type"] = "application/merge-patch+json" if method == "PATCH" else "application/json"
        with ExitStack() as stack:
            sock = stack.enter_context(_connect_through(credentials.proxy_url, url.host, url.port))
            if url.scheme == "https":
                name = (credentials.server_name or url.host).encode()  # a str would load the IDNA codec
                sock = stack.enter_context(_tls_context(credentials).wrap_socket(sock, server_hostname=name))
            sock.settimeout(timeout)
            if timeout > ATTEMPT_TIMEOUT_SECONDS:
                _notice_silence(sock)
            send_request(sock, method, url.prefix + path, headers, b"" if body is None else encode(body).encode())
            response = read_response(stack.enter_context(sock.makefile("rb")))
            # For an eviction, the header refers to that pod's disruption budget, and not to this client.
            if (response.status == 429 or response.status >= 500) and not path.endswith("/eviction"):
                self._not_before = time.monotonic() + _retry_after_seconds(response.headers.get("retry-after", ""))
            yield response


def _notice_silence(sock: socket.socket) -> None:
    """Make a watch fail within half a minute if the server has vanished, and so can't close it."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 15)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 5)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3)


def _retry_after_seconds(header: str) -> float:
    """Like client-go, accept only a number of seconds, which is the form that the API server sends."""
    return min(float(header), MAX_RETRY_AFTER_SECONDS) if header.strip().isdecimal() else 0.0


def _connect_through(proxy_url: str, host: str, port: int) -> socket.socket:
    """Connect to the API server, through a proxy unless ``proxy_url`` is empty."""
    if not proxy_url:
        return _connect(host, port)
    from meshnet.cni.api_proxy import open_tunnel, parse_proxy_url

    proxy = parse_proxy_url(proxy_url)
    sock = _connect(proxy.hostname or "", proxy.port or (80 if proxy.scheme == "http" else 1080))
    try:
        open_tunnel(sock, proxy, host, port)
    except BaseException:
        sock.close()
        raise
    return sock


def _tls_context(credentials: Credentials) -> ssl.SSLContext:
    context = ssl.create_default_context(cadata=credentials.ca_certificate or None)
    # Python 3.13 turns this on. It rejects certificates that Go accepts, such as a CA without a key usage extension.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    if credentials.insecure:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    if credentials.certificate:
        # ssl loads keys only from files. An in-memory file keeps the private key off the disk.
        fd = libc.memfd_create("meshnet-credential")
        try:
            os.write(fd, f"{credentials.certificate}\n{credentials.key}".encode())
            context.load_cert_chain(f"/proc/self/fd/{fd}")
        finally:
            os.close(fd)
    return context


def _connect(host: str, port: int) -> socket.socket:
    """Connect to the first reachable address of ``host``. Raises the last OSError if all fail."""
    last_error = OSError(f"cannot resolve {host}: no addresses found")
    for address in _resolve(host):
        try:
            # A str would load the IDNA codec.
            return socket.create_connection((address.encode(), port), ATTEMPT_TIMEOUT_SECONDS)  # type: ignore[arg-type]
        except OSError as error:
            last_error = error
    raise last_error


def _resolve(host: str) -> list[str]:
    """Return the IP addresses of ``host``.

    The lookup runs in a child process, because getaddrinfo() cannot be interrupted when the request times out.
    """

    def look_up(stdout_fd: int, stderr_fd: int) -> NoReturn:
        try:
            records = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
            addresses = dict.fromkeys(str(sockaddr[0]) for *_, sockaddr in records)  # without duplicates
            os.write(stdout_fd, "\n".join(addresses).encode())
        except OSError as error:
            os.write(stderr_fd, describe_error(error).encode())
        os._exit(0)

    if ":" in host or host.replace(".", "").isdigit():
        return [host]  # already an IP address
    result = start_fork(f"DNS lookup of {host}", look_up, timeout=DEFAULT_TIMEOUT).wait()
    if result.err:
        raise OSError(f"cannot resolve {host}: {result.err}")
    return result.out.split()


def _parse_response(status: int, text: bytes) -> dict[str, Any]:
    """Decode a JSON response. Raises ApiError for an error status, and ValueError if the body is not an object."""
    try:
        body = decode(text.decode("utf-8"))
    except ValueError:
        body = None
    if status >= 300:
        message = body.get("message") if isinstance(body, dict) else None
        raise ApiError(status, str(message or "no reason given")[:300])
    if not isinstance(body, dict):
        raise ValueError("the API response is not a JSON object")
    return body
