"""Tell a network namespace from an earlier one with the same inode number, and find out which ones are gone."""

from __future__ import annotations

import ctypes
import errno
import os
import re
import socket
import struct
import time
from collections.abc import Iterator
from pathlib import Path

from meshnet.core.kernel import libc
from meshnet.core.kernel.netns import Namespace, missing_capabilities, open_namespace

SO_NETNS_COOKIE = 71
AT_EMPTY_PATH = 0x1000
MAX_HANDLE_BYTES = 128

# PROC_PID_INIT_INO and PROC_USER_INIT_INO from linux/proc_ns.h.
INITIAL_PID_NAMESPACE = 0xEFFFFFFC
INITIAL_USER_NAMESPACE = 0xEFFFFFFD

NAMESPACE_LINK = re.compile(r"\bnet:\[(\d+)\]")
SEARCH_SECONDS = 1.0
EXITED = (FileNotFoundError, ProcessLookupError)


def cookie(namespace: Namespace) -> int:
    """Return a number that no other namespace gets until the next boot, or 0 before Linux 5.14."""
    with namespace.entered(), socket.socket(socket.AF_NETLINK, socket.SOCK_RAW) as sock:
        try:
            return memoryview(sock.getsockopt(socket.SOL_SOCKET, SO_NETNS_COOKIE, 8)).cast("Q")[0]
        except OSError:
            return 0


def handle(namespace: Namespace) -> bytes:
    """Return a file handle, which names a namespace without keeping it alive. It is empty before Linux 6.18."""
    buffer = ctypes.create_string_buffer(struct.pack("=Ii", MAX_HANDLE_BYTES, 0), 8 + MAX_HANDLE_BYTES)
    try:
        libc.call("name_to_handle_at", namespace.fd, b"", buffer, ctypes.byref(ctypes.c_int()), AT_EMPTY_PATH)
    except OSError:
        return b""
    return buffer.raw[: 8 + struct.unpack_from("=I", buffer)[0]]


def sees_all_namespaces() -> bool:
    is_machine_root = Path("/proc/self/ns/user").stat().st_ino == INITIAL_USER_NAMESPACE
    return is_machine_root and pid_namespace() == INITIAL_PID_NAMESPACE and not missing_capabilities(("CAP_SYS_ADMIN",))


def is_stale(file_handle: bytes) -> bool:
    """Return whether the namespace of a handle is gone. Needs ``sees_all_namespaces``: a refusal looks the same."""
    with open_namespace() as current:
        try:
            buffer = file_handle.ljust(8 + MAX_HANDLE_BYTES, b"\0")
            os.close(libc.call("open_by_handle_at", current.fd, buffer, os.O_RDONLY | os.O_CLOEXEC))
        except OSError as error:
            return error.errno == errno.ESTALE
    return False


def boot_id() -> str:
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    except OSError:  # hidden in some sandboxes
        return ""


def pid_namespace() -> int:
    return Path("/proc/self/ns/pid").stat().st_ino


def belongs_to_init(namespace: Namespace) -> bool:
    try:
        return Path("/proc/1/ns/net").stat().st_ino == namespace.inode
    except OSError:
        return False


def dead_namespaces(inodes: set[int]) -> set[int]:
    """Without handles: return the inode numbers that no visible thread, open file or mount refers to.

    If a process can't be inspected, that is unknown, and none is returned.
    """
    remaining = set(inodes)
    deadline = time.monotonic() + SEARCH_SECONDS
    try:
        for _ in range(2):  # a namespace can pass from one holder to another during a search
            for text in _references():
                remaining -= set(map(int, NAMESPACE_LINK.findall(text)))
                if not remaining or time.monotonic() > deadline:
                    return set()
    except OSError:
        return set()
    return remaining


def _references() -> Iterator[str]:
    """Yield texts that may name namespaces, the most likely ones first."""
    yield Path("/proc/thread-self/mountinfo").read_text(errors="replace")
    processes = _processes()
    yield from (_link(process / "ns/net") for process in processes)
    mount_namespaces = set()
    for process in processes:
        try:
            yield from (_link(task / "ns/net") for task in (process / "task").iterdir())
            yield from map(_link, (process / "fd").iterdir())
            if (mounts := _link(process / "ns/mnt")) and mounts not in mount_namespaces:
                yield (process / "mountinfo").read_text(errors="replace")
                mount_namespaces.add(mounts)
        except EXITED:
            continue


def _processes() -> list[Path]:
    return [entry for entry in Path("/proc").iterdir() if entry.name.isdigit()]


def _link(path: Path) -> str:
    """Return what a link in /proc refers to. A namespace that was opened through a mount shows only that path."""
    try:
        target = os.readlink(path)
        is_mounted_namespace = target == "/" or "/netns/" in target
        return f"net:[{path.stat().st_ino}]" if is_mounted_namespace else target
    except EXITED:
        return ""
