"""Reach the cluster through kubectl, so that its contexts and login plugins apply."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import NamedTuple
from urllib.parse import quote, urlencode, urlsplit

from meshnet.core.kernel import debug
from meshnet.core.model.errors import MeshnetError, MissingToolError, PermissionMissing, ToolError, UsageError
from meshnet.core.model.text import printable
from meshnet.kube.objects import Object, objects_at, text_at

TIMEOUT_SECONDS = 60
LOGIN_SECONDS = 300
PAGE_SIZE = 500
MAX_MESSAGE_LENGTH = 1000


class Output(NamedTuple):
    text: str
    warnings: str


class Kubectl:
    """Runs kubectl. ``flags``, such as ``--context=prod``, are passed to every call."""

    def __init__(self, flags: Sequence[str] = ()) -> None:
        self._command = ("kubectl", *flags)

    def log_in(self) -> None:
        """Make one request with the terminal attached, because a login plugin may have to ask the user."""
        result = self._run(("version", "--output=json"), LOGIN_SECONDS, stdin=None, is_attached=True)
        if result.returncode:
            raise ToolError("kubectl cannot reach the cluster", "check that `kubectl version` works with these flags")

    def run(self, *arguments: str, stdin: str = "") -> Output:
        """Raises PermissionMissing if the cluster refuses, UsageError if an object is unknown, or else ToolError."""
        result = self._run(arguments, TIMEOUT_SECONDS, stdin=stdin.encode())
        errors = result.stderr.decode(errors="replace").strip()
        if result.returncode:
            raise _to_error(arguments[0], errors)
        return Output(result.stdout.decode(errors="replace"), errors)

    def _run(
        self, arguments: Sequence[str], seconds: float, *, stdin: bytes | None, is_attached: bool = False
    ) -> subprocess.CompletedProcess[bytes]:
        debug.log_program((*self._command, *arguments))
        stderr = None if is_attached else subprocess.PIPE
        try:
            return subprocess.run(
                (*self._command, *arguments), input=stdin, stdout=subprocess.PIPE, stderr=stderr, timeout=seconds
            )
        except FileNotFoundError:
            raise MissingToolError("kubectl is not installed", "install it, or add it to PATH") from None
        except subprocess.TimeoutExpired:
            raise ToolError(f"kubectl {arguments[0]} timed out after {seconds:g} s") from None

    def get(self, namespace: str, *reference: str) -> Object:
        """Return one object, named in any way that ``kubectl get`` accepts."""
        return self._json("get", f"--namespace={namespace}", "--output=json", "--", *reference)

    def get_path(self, path: str) -> Object:
        return self._json("get", "--raw", f"{self._path_prefix}/{path}")

    def list(self, resource: str, namespace: str = "", *, api: str = "api/v1", **selectors: str) -> Iterator[Object]:
        """Yield objects page by page. For ``get -o json``, kubectl would hold all of them in memory."""
        scope = f"namespaces/{quote(namespace, safe='')}/" if namespace else ""
        query = {key: value for key, value in selectors.items() if value} | {"limit": str(PAGE_SIZE)}
        while True:
            page = self.get_path(f"{api}/{scope}{resource}?{urlencode(query)}")
            yield from objects_at(page, "items")
            query["continue"] = text_at(page, "metadata", "continue")
            if not query["continue"]:
                return

    def _json(self, *arguments: str) -> Object:
        try:
            data = json.loads(self.run(*arguments).text)
        except (ValueError, RecursionError):
            data = None
        if not isinstance(data, dict):
            raise ToolError(f"kubectl {arguments[0]} did not print a JSON object")
        return data

    @cached_property
    def _config(self) -> Object:
        try:
            return self._json("config", "view", "--minify", "--output=json")
        except ToolError as error:
            if "current-context must exist" in error.message:  # in a pod, or with only --server
                return {}
            raise

    @property
    def default_namespace(self) -> str:
        names = (text_at(context, "context", "namespace") for context in objects_at(self._config, "contexts"))
        return next(names, "") or "default"

    @cached_property
    def _path_prefix(self) -> str:
        """Return the path of the server's URL, as in Rancher's, if this version of kubectl drops it with ``--raw``."""
        servers = [flag.removeprefix("--server=") for flag in self._command if flag.startswith("--server=")]
        servers += [text_at(cluster, "cluster", "server") for cluster in objects_at(self._config, "clusters")]
        prefix = urlsplit(servers[0]).path.rstrip("/") if servers and "://" in servers[0] else ""
        try:
            return prefix if prefix and "gitVersion" in self._json("get", "--raw", f"{prefix}/version") else ""
        except (UsageError, PermissionMissing):  # the path was sent twice
            return ""


def _to_error(verb: str, errors: str) -> MeshnetError:
    lines = [line for line in errors.splitlines() if not line.startswith("Warning:")]
    line = next((line for line in lines if line.lower().startswith("error")), lines[-1] if lines else "no message")
    message = printable(line.removeprefix("error: "), MAX_MESSAGE_LENGTH)
    if "(Forbidden)" in line or " is forbidden: " in line:
        return PermissionMissing(message.removeprefix("Error from server (Forbidden): "))
    if "(NotFound)" in line or "have a resource type" in line:
        return UsageError(message.removeprefix("Error from server (NotFound): "), "check the name, and the namespace")
    return ToolError(f"kubectl {verb} failed: {message}")
