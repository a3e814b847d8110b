"""The Kubernetes API, as much of it as a node's plugin needs: a kubeconfig, one pod, the pods of a node.

On ``http.client`` and ``ssl``, loaded when a request is made: a client library takes longer to load than a whole ADD.
"""

from __future__ import annotations

import os
import time

from meshnet.cni.protocol import NOT_AVAILABLE, TRY_LATER
from meshnet.kernel.run import DEFAULT_TIMEOUT, start_fork
from meshnet.model.errors import ApiError, CniError, DeadlineExceeded
from meshnet.model.value import value
from meshnet.spec.jsontext import decode, encode

TYPE_CHECKING = False
if TYPE_CHECKING:
    import socket
    import ssl
    from collections.abc import Iterator
    from http.client import HTTPConnection, HTTPResponse
    from typing import Any, NoReturn

ONE_TRY = 5.0
"""Seconds until one connection or answer counts as lost."""

STATIC_UID = "kubernetes.io/config.mirror"
"""The annotation with the uid that kubelet gave a static pod. The API has another one for it."""

SERVICE_ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"

FIRST_PAUSE, LONGEST_PAUSE = 0.1, 2.0
LARGEST = 64 * 1024 * 1024
"""Bytes of an answer: a node holds some hundred pods of at most 1.5 MB each, and mostly a thousandth of it."""


@value
class Access:
    """Where the API is and how to get in."""

    server: str
    authority: str = ""
    token: str = ""
    certificate: str = ""
    key: str = ""
    insecure: bool = False


def own_server() -> str:
    """Return the API server's address, which is in the environment of every pod, or nothing outside of one."""
    host, port = os.environ.get("KUBERNETES_SERVICE_HOST", ""), os.environ.get("KUBERNETES_SERVICE_PORT", "443")
    if not host:
        return ""
    return f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"


def own_account() -> str:
    """Return the folder with the account that Kubernetes gives to this pod, or nothing outside of a pod."""
    return SERVICE_ACCOUNT if own_server() and os.path.exists(f"{SERVICE_ACCOUNT}/token") else ""


def read_access(path: str) -> Access:
    """Return the access in a kubeconfig, or in the folder of ``own_account``. OSError for that one, CniError 50."""
    if path == SERVICE_ACCOUNT:
        return Access(own_server(), _read(f"{path}/ca.crt"), _read(f"{path}/token").strip())
    return read_kubeconfig(path)


def read_kubeconfig(path: str) -> Access:
    """The access that the file's current context names. CniError 50 when it can't be read or understood.

    JSON, as ``meshnet cni install`` writes it, is read without loading a YAML reader.
    """
    try:
        data = _plain(_read(path))
        contexts, clusters, users = (_by_name(data, key) for key in ("contexts", "clusters", "users"))
        current = data.get("current-context") or next(iter(contexts))
        context = contexts[current]["context"]
        cluster = clusters[context["cluster"]]["cluster"]
        user = users[context["user"]].get("user") or {} if context.get("user") else {}
        return _access(cluster, user, path.rpartition("/")[0])
    except OSError as error:
        raise CniError(
            NOT_AVAILABLE, f"the kubeconfig {path}: can't read {error.filename}: {error.strerror}"
        ) from error
    except (KeyError, TypeError, AttributeError, StopIteration, ValueError) as error:
        said = f"{type(error).__name__}: {str(error)[:120]}"
        raise CniError(NOT_AVAILABLE, f"the kubeconfig {path} can't be understood", said) from error


def _plain(text: str) -> dict[str, Any]:
    if text.lstrip()[:1] == "{":
        found = decode(text)
    else:
        import yaml

        try:
            found = yaml.safe_load(text)
        except yaml.YAMLError as error:
            raise ValueError(str(error).replace("\n", " ")) from None
    if not isinstance(found, dict):
        raise ValueError("no keys and values")
    return found


def _by_name(data: dict[str, Any], key: str) -> dict[str, dict[str, Any]]:
    return {item["name"]: item for item in data.get(key) or []}


def _access(cluster: dict[str, Any], user: dict[str, Any], folder: str) -> Access:
    def content(inside: dict[str, Any], key: str) -> str:
        """What stands under a key with -data, or in the file that the key names."""
        if inside.get(f"{key}-data"):
            from binascii import a2b_base64

            return a2b_base64(str(inside[f"{key}-data"])).decode("ascii")
        return _read(os.path.join(folder, str(inside[key]))) if inside.get(key) else ""

    server = str(cluster["server"])
    if not server.startswith(("https://", "http://")):
        raise ValueError(f"server is no address of the web ({server})")
    return Access(
        server.rstrip("/"),
        content(cluster, "certificate-authority"),
        content(user, "tokenFile").strip() or str(user.get("token") or ""),
        content(user, "client-certificate"),
        content(user, "client-key"),
        cluster.get("insecure-skip-tls-verify") is True,
    )


def _read(path: str) -> str:
    with open(path, encoding="utf-8") as file:
        return file.read()


class Api:
    """Asks the API, and asks again while it doesn't answer or says that it can't now.

    ``access`` can be a path for ``read_access``. It is read again for each request, since tokens are renewed. Only a
    ``Deadline`` of the caller ends this. CniError 11, which has a runtime try again later, and 50 for a kubeconfig that
    can't be read.
    """

    def __init__(self, access: Access | str) -> None:
        self._given = access

    def pod(self, namespace: str, name: str, uid: str = "") -> dict[str, Any]:
        """Return one pod.

        ``uid``: a pod of the same name from before counts as not there yet, for the API's cache may be behind kubelet.
        """

        def ask() -> dict[str, Any]:
            found = self._request("GET", f"/api/v1/namespaces/{namespace}/pods/{name}")
            metadata = found.get("metadata") or {}
            known = (metadata.get("uid"), (metadata.get("annotations") or {}).get(STATIC_UID))
            if uid and known[0] and uid not in known:
                raise ApiError(404, f"the pod {namespace}/{name} that the API knows is another one (uid)")
            return found

        return self._patiently(ask, f"the pod {namespace}/{name}")

    def pods_of(self, node: str) -> list[dict[str, Any]]:
        """The pods of a node, as the API's cache has them."""
        query = f"fieldSelector=spec.nodeName%3D{node}&resourceVersion=0"
        found = self._patiently(lambda: self._request("GET", f"/api/v1/pods?{query}"), f"the pods of {node}")
        items = found.get("items")
        return [item for item in items if isinstance(item, dict)] if isinstance(items, list) else []

    def label(self, namespace: str, name: str, labels: dict[str, str | None]) -> None:
        """Set labels of a pod, and remove those that are None."""
        path = f"/api/v1/namespaces/{namespace}/pods/{name}"
        self._patiently(lambda: self._request("PATCH", path, {"metadata": {"labels": labels}}), path)

    def evict(self, namespace: str, name: str, uid: str) -> str:
        """Delete that very pod, and return nothing or why not, such as a PodDisruptionBudget that has no room now."""
        path = f"/api/v1/namespaces/{namespace}/pods/{name}/eviction"
        metadata = {"namespace": namespace, "name": name}
        # Without the uid it could be a successor of the same name.
        body = {"kind": "Eviction", "metadata": metadata, "deleteOptions": {"preconditions": {"uid": uid}}}

        def ask(version: str = "v1") -> dict[str, Any]:
            try:
                return self._request("POST", path, {"apiVersion": f"policy/{version}", **body})
            except ApiError as error:
                if error.status == 400 and version == "v1":
                    return ask("v1beta1")  # Kubernetes before 1.22
                if error.status in (404, 429):
                    return {"refusal": str(error)}
                raise

        return str(self._patiently(ask, f"the eviction of {namespace}/{name}").get("refusal", ""))

    def token(self, namespace: str, account: str, seconds: int) -> tuple[str, int]:
        """Return a new token of a service account, and for how many seconds it is valid."""
        path = f"/api/v1/namespaces/{namespace}/serviceaccounts/{account}/token"
        spec = {"expirationSeconds": seconds}
        body = {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": spec}
        found = self._patiently(lambda: self._request("POST", path, body), f"a token of {namespace}/{account}")
        return str(found["status"]["token"]), int(found["spec"]["expirationSeconds"])

    def untaint(self, node: str, key: str) -> bool:
        """Take a taint off a node; whether it was there."""
        path = f"/api/v1/nodes/{node}"
        found = self._patiently(lambda: self._request("GET", path), path)
        taints = (found.get("spec") or {}).get("taints") or []
        kept = [taint for taint in taints if taint.get("key") != key]
        if len(kept) == len(taints):
            return False
        version = (found.get("metadata") or {}).get("resourceVersion")
        body = {"metadata": {"resourceVersion": version}, "spec": {"taints": kept}}
        self._patiently(lambda: self._request("PATCH", path, body), path)
        return True

    def _patiently(self, ask: Any, what: str) -> dict[str, Any]:
        pause, problem = FIRST_PAUSE, "no answer yet"
        try:
            while True:
                try:
                    found: dict[str, Any] = ask()
                    return found
                except ApiError as error:
                    problem = f"{error.status} {error}"
                    # 401: the token was just replaced, and is read anew; 404: the API's cache is behind kubelet.
                    if error.status not in (401, 404, 408, 429) and error.status < 500:
                        raise CniError(TRY_LATER, f"the Kubernetes API refuses {what}", problem) from None
                except (OSError, ValueError) as error:
                    problem = (str(error) or type(error).__name__)[:500]
                time.sleep(pause)
                pause = min(2 * pause, LONGEST_PAUSE)
        except DeadlineExceeded as expired:
            expired.add_note(f"the Kubernetes API doesn't return {what}: {problem}")
            raise

    def get(self, path: str) -> dict[str, Any]:
        """Return what is at a path, without a second try. ApiError, OSError, ValueError."""
        return self._request("GET", path)

    def events(self, path: str, seconds: int) -> Iterator[dict[str, Any]]:
        """Yield a watch's events, with the objects' metadata only, for ``seconds``. ApiError, OSError, ValueError."""
        from http.client import HTTPException

        metadata = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1"
        connection, answer = self._send(
            "GET", f"{path}&watch=1&timeoutSeconds={seconds}", None, metadata, seconds + ONE_TRY
        )
        try:
            if answer.status >= 300:
                _understood(answer.status, answer.read(LARGEST))
            while line := answer.readline(LARGEST):
                yield _understood(answer.status, line)
        except HTTPException as error:
            raise OSError(f"the watch was interrupted: {type(error).__name__}") from error
        finally:
            answer.close()
            connection.close()

    def _request(self, method: str, path: str, body: dict[str, Any] | None = None) -> dict[str, Any]:
        from http.client import HTTPException

        connection, answer = self._send(method, path, body)
        try:
            text = answer.read(LARGEST + 1)
        except HTTPException as error:
            raise OSError(f"an incomplete answer: {type(error).__name__}") from error
        finally:
            connection.close()
        return _understood(answer.status, text)

    def _send(
        self,
        method: str,
        path: str,
        body: dict[str, Any] | None,
        accept: str = "application/json",
        timeout: float = ONE_TRY,
    ) -> tuple[HTTPConnection, HTTPResponse]:
        from http.client import HTTPConnection, HTTPException

        access = self._given if isinstance(self._given, Access) else read_access(self._given)
        scheme, _, rest = access.server.partition("://")
        server, slash, prefix = rest.partition("/")
        host, port = _host_and_port(server, 443 if scheme == "https" else 80)
        headers = {"Accept": accept, "User-Agent": "meshnet-cni", "Connection": "close"}
        if access.token:
            headers["Authorization"] = f"Bearer {access.token}"
        if body is not None:
            merge = "application/merge-patch+json"
            headers["Content-Type"] = merge if method == "PATCH" else "application/json"
        connection = HTTPConnection(host, port)
        try:
            connection.sock = _connect(host, port)
            if scheme == "https":
                connection.sock = _context(access).wrap_socket(connection.sock, server_hostname=host)
            connection.sock.settimeout(timeout)
            connection.request(method, f"{slash}{prefix}{path}", encode(body) if body is not None else None, headers)
            return connection, connection.getresponse()
        except HTTPException as error:
            connection.close()
            raise OSError(f"no HTTP from {server}: {type(error).__name__}") from error
        except BaseException:
            connection.close()
            raise


def _context(access: Access) -> ssl.SSLContext:
    import ssl

    context = ssl.create_default_context(cadata=access.authority or None)
    if access.insecure:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    if access.certificate:
        # The library takes only a file, and a private key is not to lie in one for that.
        fd = os.memfd_create("meshnet-credential")
        try:
            os.write(fd, f"{access.certificate}\n{access.key}".encode())
            context.load_cert_chain(f"/proc/self/fd/{fd}")
        finally:
            os.close(fd)
    return context


def _host_and_port(server: str, usual: int) -> tuple[str, int]:
    host, colon, port = server.rpartition(":")
    if not colon or port.endswith("]"):  # an IPv6 address without a port
        return server.strip("[]"), usual
    return host.strip("[]"), int(port)


def _connect(host: str, port: int) -> socket.socket:
    import socket

    problem = OSError(f"{host} has no address")
    for address in _addresses(host):
        try:
            return socket.create_connection((address, port), ONE_TRY)
        except OSError as error:
            problem = error
    raise problem


def _addresses(host: str) -> list[str]:
    """Look a name up in a child: no signal interrupts the C library while it waits for a name server."""
    import socket

    def look_up(out: int, err: int) -> NoReturn:
        try:
            found = dict.fromkeys(str(item[4][0]) for item in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM))
            os.write(out, "\n".join(found).encode())
        except OSError as error:
            os.write(err, str(error).encode())
        os._exit(0)

    if ":" in host or host.replace(".", "").isdigit():
        return [host]
    ran = start_fork(f"the name server for {host}", look_up, timeout=DEFAULT_TIMEOUT).wait()
    if ran.err:
        raise OSError(f"{host}: {ran.err}")
    return ran.out.split()


def _understood(status: int, text: bytes) -> dict[str, Any]:
    try:
        found = decode(text.decode("utf-8"))
    except ValueError:
        found = None
    if status >= 300:
        said = found.get("message") if isinstance(found, dict) else None
        raise ApiError(status, str(said or "no word about why")[:300])
    if not isinstance(found, dict):
        raise ValueError("an answer that is no object")
    return found
