"""Finds a pod's sandbox (its network namespace) in the records of the plugin and the container runtime.

The pod's processes are not a reliable source, because a pod can move them into other namespaces.
"""

from __future__ import annotations

import os
import stat

from meshnet.cni.attachments import AttachmentStore
from meshnet.cni.protocol import BAD_NAMESPACE, UNKNOWN_CONTAINER
from meshnet.kernel.netns import NETNS_DIRECTORIES, NamespaceRef, open_namespace
from meshnet.model.errors import CniError
from meshnet.model.value import value
from meshnet.spec.jsontext import decode

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from meshnet.kernel.netns import Namespace

RESULT_CACHE_DIR = "/var/lib/cni/results"
"""libcni, used by containerd and CRI-O, caches the result of each ADD here until DEL."""


@value
class Sandbox:
    """The path of a pod's network namespace. ``device`` and ``inode`` are 0 unless the plugin recorded them."""

    path: str
    device: int = 0
    inode: int = 0


class SandboxIndex:
    """The sandboxes recorded on a node, by pod. ``root`` is where the node's file system is mounted.

    Raises CniError if the plugin's records cannot be read.
    """

    def __init__(self, root: str, state_dir: str) -> None:
        self._root = root
        self._by_pod: dict[str, dict[str, Sandbox]] = {}
        for cni_args, paths, _ in read_cached_results(root):
            pod = cni_args.get("K8S_POD_UID") or f"{cni_args.get('K8S_POD_NAMESPACE')}/{cni_args.get('K8S_POD_NAME')}"
            self._by_pod.setdefault(str(pod), {}).update({_normalise_path(path): Sandbox(path) for path in paths})
        for attachment in AttachmentStore(root + state_dir).all():
            sandbox = Sandbox(attachment.netns, attachment.device, attachment.inode)
            self._by_pod.setdefault(attachment.uid or attachment.pod, {})[_normalise_path(attachment.netns)] = sandbox

    def find(self, pod: str, uid: str) -> list[Sandbox]:
        """Return a pod's sandboxes that still exist, by ``uid`` or else by ``pod`` (``namespace/name``)."""
        by_path = self._by_pod.get(uid) or self._by_pod.get(pod, {})
        return [sandbox for path, sandbox in sorted(by_path.items()) if os.path.lexists(self._root + path)]

    def open(self, sandbox: Sandbox) -> Namespace:
        """Open a sandbox's network namespace.

        Raises CniError if it is gone, is not a root-owned mount in /run/netns, or no longer has the recorded inode.
        """
        directory, _, name = _normalise_path(sandbox.path).rpartition("/")
        path = f"{self._root}{directory}/{name}"
        if directory != NETNS_DIRECTORIES[0]:
            raise CniError(
                BAD_NAMESPACE,
                f"the pod's network namespace {sandbox.path} is outside the supported directory {NETNS_DIRECTORIES[0]}",
            )
        try:
            status = os.lstat(path)
        except OSError as error:
            raise CniError(UNKNOWN_CONTAINER, f"cannot open network namespace {path}: {error.strerror}") from None
        if status.st_uid != 0 or stat.S_ISLNK(status.st_mode):
            raise CniError(BAD_NAMESPACE, f"{path} is not a namespace mount: it is a symlink or not owned by root")
        namespace = open_namespace(NamespaceRef("path", path))
        if sandbox.inode and (sandbox.device, sandbox.inode) != (namespace.device, namespace.inode):
            namespace.close()
            raise CniError(BAD_NAMESPACE, f"{path} no longer refers to the pod's original network namespace")
        return namespace


def _normalise_path(path: str) -> str:
    """Rewrite a path in /var/run, as containerd reports it, to the equivalent path in /run."""
    return path.removeprefix("/var") if path.startswith("/var/run/") else path


def read_cached_results(root: str) -> Iterator[tuple[dict[str, str], list[str], str]]:
    """Yield (CNI_ARGS, namespace paths, base64-encoded configuration) for each entry in libcni's result cache."""
    try:
        names = os.listdir(root + RESULT_CACHE_DIR)
    except OSError:
        return
    for name in names:
        try:
            with open(f"{root}{RESULT_CACHE_DIR}/{name}", encoding="utf-8") as file:
                cached = decode(file.read())
            paths = [interface.get("sandbox") for interface in cached["result"]["interfaces"]]
            entry = dict(cached.get("cniArgs") or ()), [str(path) for path in paths if path], str(cached.get("config"))
        except (OSError, LookupError, TypeError, ValueError, AttributeError):
            continue  # not a libcni result, or deleted since the directory was listed
        yield entry
