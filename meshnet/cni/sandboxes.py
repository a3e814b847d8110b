"""Which network namespace a pod has, by what the plugin and the container runtime recorded.

Processes don't tell: a pod can put its own into other namespaces.
"""

from __future__ import annotations

import os
import stat

from meshnet.cni.attachments import Attachments
from meshnet.cni.protocol import BAD_NAMESPACE, UNKNOWN_CONTAINER
from meshnet.kernel.netns import NETNS_DIRECTORIES, NamespaceRef, open_namespace
from meshnet.model.errors import CniError
from meshnet.model.value import value
from meshnet.spec.jsontext import decode

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from meshnet.kernel.netns import Namespace

RESULTS = "/var/lib/cni/results"
"""Where libcni, which containerd and CRI-O use, keeps the result of each ADD until DEL."""


@value
class Sandbox:
    """The path of a pod's namespace on the node, and its inode if the plugin has recorded it."""

    path: str
    device: int = 0
    inode: int = 0


class Sandboxes:
    """What is recorded on a node. ``root`` is where its file system is mounted. CniError 5."""

    def __init__(self, root: str, state_folder: str) -> None:
        self._root = root
        self._by_pod: dict[str, dict[str, Sandbox]] = {}
        for given, paths, _ in results(root):
            pod = given.get("K8S_POD_UID") or f"{given.get('K8S_POD_NAMESPACE')}/{given.get('K8S_POD_NAME')}"
            self._by_pod.setdefault(str(pod), {}).update({_usual(path): Sandbox(path) for path in paths})
        for item in Attachments(root + state_folder).all():
            sandbox = Sandbox(item.netns, item.device, item.inode)
            self._by_pod.setdefault(item.uid or item.pod, {})[_usual(item.netns)] = sandbox

    def of(self, pod: str, uid: str) -> list[Sandbox]:
        """Return those of a pod that still exist. ``pod`` is ``namespace/name``, for runtimes that give no uid."""
        found = self._by_pod.get(uid) or self._by_pod.get(pod, {})
        return [sandbox for path, sandbox in sorted(found.items()) if os.path.lexists(self._root + path)]

    def open(self, sandbox: Sandbox) -> Namespace:
        """Return the open namespace. CniError 8 for a path that a runtime doesn't make, or another inode."""
        folder, _, name = _usual(sandbox.path).rpartition("/")
        path = f"{self._root}{folder}/{name}"
        if folder != NETNS_DIRECTORIES[0]:
            raise CniError(BAD_NAMESPACE, f"its namespace {sandbox.path} isn't in {NETNS_DIRECTORIES[0]}")
        try:
            status = os.lstat(path)
        except OSError as error:
            raise CniError(UNKNOWN_CONTAINER, f"{path}: {error.strerror}") from None
        if status.st_uid != 0 or stat.S_ISLNK(status.st_mode):
            raise CniError(BAD_NAMESPACE, f"{path} isn't the mount of a namespace")
        namespace = open_namespace(NamespaceRef("path", path))
        if sandbox.inode and (sandbox.device, sandbox.inode) != (namespace.device, namespace.inode):
            namespace.close()
            raise CniError(BAD_NAMESPACE, f"{path} isn't the namespace any more that the pod got")
        return namespace


def _usual(path: str) -> str:
    """/var/run is a link to /run, and containerd uses the first."""
    return path.removeprefix("/var") if path.startswith("/var/run/") else path


def results(root: str) -> Iterator[tuple[dict[str, str], list[str], str]]:
    """Yield CNI_ARGS, the namespaces' paths, and the configuration in base64 for each result in libcni's cache."""
    try:
        names = os.listdir(root + RESULTS)
    except OSError:
        return
    for name in names:
        try:
            with open(f"{root}{RESULTS}/{name}", encoding="utf-8") as file:
                cached = decode(file.read())
            paths = [interface.get("sandbox") for interface in cached["result"]["interfaces"]]
            found = dict(cached.get("cniArgs") or ()), [str(path) for path in paths if path], str(cached.get("config"))
        except (OSError, LookupError, TypeError, ValueError, AttributeError):
            continue  # of another program, or removed meanwhile
        yield found
