"""Open the network namespaces that are attached to a namespace's bridges."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from meshnet.core.kernel import debug
from meshnet.core.kernel.netlink.interfaces import bridged_veths, veths_into
from meshnet.core.kernel.netns import NETNS_DIRECTORIES, Namespace, NamespaceRef, open_namespace
from meshnet.core.model.errors import MeshnetError

MAX_CONTAINERS = 64


def open_bridged_namespaces(namespace: Namespace, stack: ExitStack) -> list[Namespace]:
    """Return those that can be opened. ``stack`` closes them."""
    with namespace.entered():
        if not bridged_veths():
            return []
    bridged: list[Namespace] = []
    inodes = {namespace.inode}
    for ref, path in all_namespaces():
        with debug.suppress(OSError, MeshnetError), ExitStack() as attempt:
            if (inode := path.stat().st_ino) in inodes or len(bridged) >= MAX_CONTAINERS:
                continue
            inodes.add(inode)
            other = attempt.enter_context(open_namespace(ref))
            with namespace.entered():
                if any(veths_into(other.fd).values()):
                    bridged.append(other)
                    stack.push(attempt.pop_all())
    return bridged


def all_namespaces() -> Iterator[tuple[NamespaceRef, Path]]:
    """Yield the namespace of each process, and then the named ones. A namespace may come several times."""
    for pid in sorted(int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdecimal()):
        yield NamespaceRef("pid", str(pid)), Path(f"/proc/{pid}/ns/net")
    for path in (path for directory in NETNS_DIRECTORIES for path in Path(directory).glob("*")):
        yield NamespaceRef("path", os.fspath(path)), path
