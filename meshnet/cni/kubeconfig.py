"""Reads the API server's address and credentials from a kubeconfig. An unsupported setting is an error."""

from __future__ import annotations

import os
import re
from binascii import a2b_base64, b2a_base64
from typing import Any

from meshnet.cni.config_file import read_config_file
from meshnet.cni.protocol import NOT_AVAILABLE
from meshnet.core.kernel import debug
from meshnet.core.kernel.process.run import run
from meshnet.core.model.errors import CniError, ToolError
from meshnet.core.model.value import rare_value, replace
from meshnet.core.spec.jsontext import decode, encode

UNSUPPORTED_USER_KEYS = ("auth-provider", "username", "password", "as", "as-uid", "as-groups", "as-user-extra")
EXEC_TIMEOUT_SECONDS = 10.0


@rare_value
class Credentials:
    """The API server's URL and the credentials for it. Certificates and the key are PEM text.

    ``server_name`` is the name to expect in the server's certificate, if that differs from the host in the URL.
    """

    server: str
    ca_certificate: str = ""
    token: str = ""
    certificate: str = ""
    key: str = ""
    insecure: bool = False
    server_name: str = ""
    proxy_url: str = ""


def read_kubeconfig(path: str) -> Credentials:
    """Return the credentials of a kubeconfig's current context. This runs its ``exec`` command, if it has one.

    Raises CniError (NOT_AVAILABLE) if the file is unreadable or invalid, or if that command fails.
    """
    try:
        data = _parse_json_or_yaml(read_text(path))
        contexts = _index_by_name(data, "contexts")
        clusters = _index_by_name(data, "clusters")
        users = _index_by_name(data, "users")
        current = data.get("current-context") or next(iter(contexts))
        context = contexts[current]["context"]
        cluster = clusters[context["cluster"]]["cluster"]
        user_name = context.get("user")
        user = (users[user_name].get("user") or {}) if user_name else {}
        if unsupported := [key for key in UNSUPPORTED_USER_KEYS if user.get(key)]:
            message = f"kubeconfig {path}: {unsupported[0]} is not supported"
            raise CniError(NOT_AVAILABLE, message, "use a token, a client certificate or exec")
        credentials = _build_credentials(cluster, user, directory=os.path.dirname(path))
        if user.get("exec") and not (credentials.token or credentials.certificate):
            return _with_exec_credentials(credentials, user["exec"], cluster, path)
        return credentials
    except OSError as error:
        raise CniError(NOT_AVAILABLE, f"kubeconfig {path}: cannot read {error.filename}: {error.strerror}") from error
    except (KeyError, TypeError, AttributeError, StopIteration, ValueError) as error:
        detail = f"{type(error).__name__}: {str(error)[:120]}"
        raise CniError(NOT_AVAILABLE, f"invalid kubeconfig {path}", detail) from error


def read_text(path: str) -> str:
    return read_config_file(path).decode()


def _parse_json_or_yaml(text: str) -> dict[str, Any]:
    """Parse a JSON or YAML mapping. The YAML parser is slow to import, so it is loaded only if needed."""
    if text.lstrip().startswith("{"):
        data = decode(text)
    else:
        from meshnet.core.kernel.process.site_packages import make_importable

        make_importable("yaml")
        import yaml

        from meshnet.core.spec.bounded_yaml import load_documents

        try:
            data = next(iter(load_documents(text)), None)
        except yaml.YAMLError as error:
            raise ValueError(str(error).replace("\n", " ")) from None
    if not isinstance(data, dict):
        raise ValueError("expected a mapping at the top level")
    return data


def _index_by_name(data: dict[str, Any], key: str) -> dict[str, dict[str, Any]]:
    """Index the kubeconfig list ``data[key]`` by the names of its items."""
    return {item["name"]: item for item in data.get(key) or []}


def _build_credentials(cluster: dict[str, Any], user: dict[str, Any], directory: str) -> Credentials:
    """Build credentials from a kubeconfig's cluster and user sections. File paths are relative to ``directory``."""

    def load_field(section: dict[str, Any], key: str) -> str:
        """Return a credential that is inline (``<key>-data``, in base64) or in a file (``<key>``), or "" if unset."""
        if section.get(f"{key}-data"):
            return a2b_base64(str(section[f"{key}-data"])).decode("ascii")
        return read_text(os.path.join(directory, str(section[key]))) if section.get(key) else ""

    server = str(cluster["server"])
    if not server.startswith(("https://", "http://")):
        raise ValueError(f"invalid server URL {server}: it must start with https:// or http://")
    proxy_url = str(cluster.get("proxy-url") or "")
    if proxy_url:
        from meshnet.cni.api_proxy import parse_proxy_url

        parse_proxy_url(proxy_url)
    server_name = str(cluster.get("tls-server-name") or "")
    if server_name and not re.fullmatch(r"[\w.:-]+", server_name, re.ASCII):
        raise ValueError("invalid tls-server-name: use a host name or an IP address")
    return Credentials(
        server=server.rstrip("/"),
        ca_certificate=load_field(cluster, "certificate-authority"),
        token=load_field(user, "tokenFile").strip() or str(user.get("token") or ""),
        certificate=load_field(user, "client-certificate"),
        key=load_field(user, "client-key"),
        insecure=cluster.get("insecure-skip-tls-verify") is True,
        server_name=server_name,
        proxy_url=proxy_url,
    )


def _with_exec_credentials(
    credentials: Credentials, plugin: dict[str, Any], cluster: dict[str, Any], path: str
) -> Credentials:
    """Run a credential plugin, as client-go does without a terminal, and add its token or client certificate."""
    command = str(plugin["command"])
    failure = f"kubeconfig {path}: the exec command {command}"
    if plugin.get("interactiveMode") == "Always":
        raise CniError(NOT_AVAILABLE, f"{failure} needs a terminal", "use a command that doesn't ask for input")
    request: dict[str, Any] = {"interactive": False}
    if plugin.get("provideClusterInfo"):
        keys = ("server", "tls-server-name", "insecure-skip-tls-verify", "proxy-url")
        request["cluster"] = {key: cluster[key] for key in keys if key in cluster}
        authority = b2a_base64(credentials.ca_certificate.encode(), newline=False).decode()
        request["cluster"]["certificate-authority-data"] = authority
    environment = {str(entry["name"]): str(entry["value"]) for entry in plugin.get("env") or ()}
    info = {"apiVersion": plugin["apiVersion"], "kind": "ExecCredential", "spec": request}
    program = os.path.join(os.path.dirname(path), command) if "/" in command else command
    argv = [program, *map(str, plugin.get("args") or ())]
    try:
        result = run(argv, env=environment | {"KUBERNETES_EXEC_INFO": encode(info)}, timeout=EXEC_TIMEOUT_SECONDS)
    except ToolError as error:
        raise CniError(NOT_AVAILABLE, f"{failure} failed", error.message) from None
    # The output may hold secrets, and the error may reach the pod's owner.
    if not result.ok:
        raise CniError(NOT_AVAILABLE, f"{failure} exited with code {result.code}", "run it by hand to see why")
    status = _exec_status(result.out)
    token = status.get("token", "")
    certificate = status.get("clientCertificateData", "")
    key = status.get("clientKeyData", "") if certificate else ""
    is_complete = bool(key) if certificate else bool(token)
    if not is_complete:
        raise CniError(NOT_AVAILABLE, f"{failure} printed no ExecCredential with a token or a client certificate")
    return replace(credentials, token=token, certificate=certificate, key=key)


def _exec_status(output: str) -> dict[str, str]:
    """Return the text fields in the status of an ExecCredential, or none if the output is something else."""
    with debug.suppress(ValueError):
        match decode(output):
            case {"status": dict(status)}:
                return {name: text for name, text in status.items() if isinstance(text, str)}
    return {}
