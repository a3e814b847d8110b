"""Finds a pod's sandbox (its network namespace) in the records of the plugin and the container runtime.

Looking at /proc/PID/ns/net instead would be unreliable, because a pod can move its processes into other namespaces.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from dataclasses import dataclass

from meshnet.cni.plugin.attachments import AttachmentStore
from meshnet.cni.protocol import BAD_NAMESPACE, UNKNOWN_CONTAINER
from meshnet.core.kernel import debug
from meshnet.core.kernel.netns import NETNS_DIRECTORIES, Namespace, NamespaceRef, open_namespace
from meshnet.core.model.errors import CniError
from meshnet.core.spec.jsontext import decode

RESULT_CACHE_DIR = "/var/lib/cni/results"
"""libcni, used by containerd and CRI-O, caches the result of each ADD here until DEL."""

MULTUS_CACHE_DIR = "/var/lib/cni/multus/results"
"""The same for each network that Multus runs."""


@dataclass(frozen=True, slots=True)
class Sandbox:
    """The path of a pod's network namespace. ``device`` and ``inode`` are 0 unless the plugin recorded them."""

    path: str
    device: int = 0
    inode: int = 0


@dataclass(frozen=True, slots=True)
class CachedResult:
    """An entry in libcni's cache. ``config_base64`` is the network configuration that the container started with."""

    cni_args: dict[str, str]
    netns_paths: list[str]
    config_base64: str


class SandboxIndex:
    """The sandboxes recorded on a node, by pod. ``root`` is where the node's file system is mounted.

    Raises CniError if the plugin's records cannot be read.
    """

    def __init__(self, root: str, state_dir: str) -> None:
        self._root = root
        self._by_pod: dict[str, dict[str, Sandbox]] = {}
        """Maps a pod's uid (or ``namespace/name`` if the uid is unknown) to its sandboxes, by path."""
        self._specs: dict[str, dict[str, object] | None] = {}
        for cached in read_cached_results(root):  # the container runtime's records
            cni_args = cached.cni_args
            pod = cni_args.get("K8S_POD_UID") or f"{cni_args.get('K8S_POD_NAMESPACE')}/{cni_args.get('K8S_POD_NAME')}"
            by_path = self._by_pod.setdefault(str(pod), {})
            by_path.update({_normalise_path(path): Sandbox(path) for path in cached.netns_paths})
        for attachment in AttachmentStore(root + state_dir).all():  # the plugin's records, which take precedence
            by_path = self._by_pod.setdefault(attachment.uid or attachment.pod, {})
            by_path[_normalise_path(attachment.netns)] = Sandbox(attachment.netns, attachment.device, attachment.inode)
            self._specs[attachment.uid or attachment.pod] = attachment.spec

    def recorded_spec(self, pod: str, uid: str) -> dict[str, object] | None:
        """Return the spec that the plugin applied to a pod, or None if it has no record of the pod."""
        return self._specs.get(uid) or self._specs.get(pod)

    def find(self, pod: str, uid: str) -> list[Sandbox]:
        """Return a pod's existing sandboxes, by its Kubernetes UID or else by ``pod`` ("namespace/name")."""
        by_path = self._by_pod.get(uid) or self._by_pod.get(pod, {})
        return [sandbox for path, sandbox in sorted(by_path.items()) if os.path.lexists(self._root + path)]

    def open(self, sandbox: Sandbox) -> Namespace:
        """Open a sandbox's network namespace.

        Raises CniError if it is gone, is not a root-owned mount in /run/netns, or no longer has the recorded inode.
        """
        directory, _, name = _normalise_path(sandbox.path).rpartition("/")
        path = f"{self._root}{directory}/{name}"
        supported_directory = NETNS_DIRECTORIES[0]  # /run/netns
        if directory != supported_directory:
            raise CniError(
                BAD_NAMESPACE,
                f"cannot open the pod's network namespace {sandbox.path}: it must be in {supported_directory}",
            )
        try:
            status = os.lstat(path)
        except OSError as error:
            raise CniError(UNKNOWN_CONTAINER, f"cannot open network namespace {path}: {error.strerror}") from None
        if stat.S_ISLNK(status.st_mode):
            raise CniError(BAD_NAMESPACE, f"refusing to open network namespace {path}: it is a symlink")
        if status.st_uid != 0:
            raise CniError(BAD_NAMESPACE, f"refusing to open network namespace {path}: it is not owned by root")
        namespace = open_namespace(NamespaceRef("path", path))
        if sandbox.inode and (sandbox.device, sandbox.inode) != (namespace.device, namespace.inode):
            namespace.close()
            raise CniError(BAD_NAMESPACE, f"{path} no longer refers to the pod's original network namespace")
        return namespace


def _normalise_path(path: str) -> str:
    """Replace a leading /var/run, which containerd uses, with /run."""
    return path.removeprefix("/var") if path.startswith("/var/run/") else path


def read_cached_results(root: str, directory: str = RESULT_CACHE_DIR) -> Iterator[CachedResult]:
    """Yield the entries in libcni's result cache. ``root`` is where the node's file system is mounted."""
    try:
        names = os.listdir(root + directory)
    except OSError:
        return
    for name in names:
        try:
            with open(f"{root}{directory}/{name}", encoding="utf-8") as file:
                document = decode(file.read())
        except (OSError, ValueError) as error:  # not JSON, or deleted since the directory was listed
            debug.log_discarded(error)
            continue
        if entry := _parse_cached_result(document):
            yield entry


def _parse_cached_result(document: object) -> CachedResult | None:
    """Return the entry in a decoded file, or None if libcni didn't write the file."""
    if not isinstance(document, dict) or not isinstance(document.get("result"), dict):
        return None
    interfaces = document["result"].get("interfaces") or []
    if not isinstance(interfaces, list) or not all(isinstance(interface, dict) for interface in interfaces):
        return None
    pairs = document.get("cniArgs") or []
    if not isinstance(pairs, list) or not all(isinstance(pair, list) and len(pair) == 2 for pair in pairs):
        return None
    # A network without interfaces has only "netns", which libcni has written since version 1.2.
    paths = [interface.get("sandbox") for interface in interfaces] or [document.get("netns")]
    return CachedResult(
        cni_args={str(name): str(text) for name, text in pairs},
        netns_paths=[str(path) for path in paths if path],
        config_base64=str(document.get("config")),
    )
