"""Finds out whether the node's runtime reads a network's folder of plugins.

An older runtime ignores the folder without a message, and its version doesn't tell, because distributions build it with
their own libcni. So the evidence is the executable: libcni has had the key below since it has read the folder.
"""

from __future__ import annotations

import functools
import itertools
import os
import re
from collections.abc import Iterator, Sequence

from meshnet.cni.install.node_files import file_fingerprint, list_directory
from meshnet.cni.install.paths import NodePaths, resolve_links
from meshnet.cni.install.runtimes import CONTAINERD, CRIO

LIBCNI_KEY = re.compile(rb"loadOnlyInlinedPlugins")
CHUNK_BYTES = 1 << 20

PROGRAMS = {CONTAINERD: "containerd", CRIO: "crio"}
PROGRAM_DIRS = ("/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin")
BUNDLED_PROGRAM_DIRS = {
    "k3s": ("/var/lib/rancher/k3s/data/current/bin",),
    "microk8s": ("/snap/microk8s/current/bin",),
}

MULTUS_SHIM = "multus-shim"
MULTUS_KEY = re.compile(rb"github\.com/containernetworking/cni\tv1\.(?:[3-9]|[1-9][0-9])\.")
"""Multus has read the folder since it has used libcni 1.3. Its shim on the node lists its libraries."""

Fingerprint = tuple[int, ...]


def installed_runtimes(paths: NodePaths) -> list[str]:
    """Return the names of the runtimes whose executable is on the node."""
    return [name for name, program in PROGRAMS.items() if _installed(paths, program)]


def runtime_reads_folders(paths: NodePaths, runtime_names: Sequence[str]) -> bool:
    """Return whether each of these runtimes is known to read the folder."""
    return bool(runtime_names) and all(_reads_folders(paths, PROGRAMS[name]) for name in runtime_names)


def multus_reads_folders(paths: NodePaths) -> bool:
    """Return whether Multus's daemon is known to read the folder of its main network."""
    return _contains(paths.root + resolve_links(paths.root, f"{paths.bin_dir}/{MULTUS_SHIM}"), MULTUS_KEY)


def runtime_fingerprint(paths: NodePaths) -> tuple[Fingerprint, ...]:
    """Return a value that changes when a runtime's executable is replaced. It reads no file."""
    return tuple(file_fingerprint(path) for program in PROGRAMS.values() for path in _installed(paths, program))


def _reads_folders(paths: NodePaths, program: str) -> bool:
    """A running process may be older than its file, and the next boot may start any of the installed files."""
    is_known = False
    # Lazily, because the search for processes is slow, and pods on an older runtime miss the entry meanwhile.
    for path in itertools.chain(_installed(paths, program), _running(paths.root, program)):
        if not _contains(path, LIBCNI_KEY):
            return False
        is_known = True
    return is_known


def _installed(paths: NodePaths, program: str) -> list[str]:
    """Return the executable that the node's PATH would find, or [] if there is none."""
    for directory in BUNDLED_PROGRAM_DIRS.get(paths.distribution, PROGRAM_DIRS):
        path = paths.root + resolve_links(paths.root, f"{directory}/{program}")
        if os.path.isfile(path):
            return [path]
    return []


def _running(root: str, program: str) -> Iterator[str]:
    """Yield the executable of each process with this name that root runs on the node itself, and not in a pod."""
    for pid in filter(str.isdigit, list_directory(f"{root}/proc")):
        process = f"{root}/proc/{pid}"
        try:
            with open(f"{process}/comm", "rb") as file:
                if file.read().strip() != program.encode():
                    continue
            is_on_node = os.stat(process).st_uid == 0 and os.path.samefile(f"{process}/root", root or "/")
        except OSError:
            continue  # it has ended
        if is_on_node:
            yield f"{process}/exe"


def _contains(path: str, key: re.Pattern[bytes]) -> bool:
    """Return whether a file has the key, or False if it is unreadable. Each version of a file is read once."""
    try:
        return os.path.isfile(path) and _search(path, key, file_fingerprint(path))
    except OSError:
        return False


@functools.lru_cache(maxsize=16)
def _search(path: str, key: re.Pattern[bytes], fingerprint: Fingerprint) -> bool:
    del fingerprint  # it only keys the cache
    with open(path, "rb") as file:
        tail = b""
        while chunk := file.read(CHUNK_BYTES):
            if key.search(tail + chunk):
                return True
            tail = chunk[-len(key.pattern) :]
    return False
