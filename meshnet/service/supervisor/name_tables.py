"""The files in which the proxies keep their names. They outlast a supervisor, so cached answers stay valid."""

from __future__ import annotations

import contextlib
import os
import re
import time
from pathlib import Path

from meshnet.core.kernel import libc
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import Cidr
from meshnet.host import store
from meshnet.host.unwrap_containers import identify

DIRECTORY = store.DIRECTORY.with_name("names")
KEEP_SECONDS = 86400
MIN_FREE_BYTES = 1 << 20
PAGE_BYTES = 4096


def open_table(namespace: Namespace, cidrs: tuple[Cidr, Cidr], *, creates: bool = True) -> int:
    """Return the descriptor of the table for these ranges. If there can be no file, the table is in memory."""
    with contextlib.suppress(OSError):
        if creates and store.is_private(DIRECTORY.parent):
            DIRECTORY.mkdir(0o700, exist_ok=True)
        if store.is_private(DIRECTORY):
            path = DIRECTORY / re.sub("[^0-9a-f.]", "-", f"{identify(namespace)} {cidrs[0]} {cidrs[1]}")
            if creates:
                for other in DIRECTORY.iterdir():
                    if other != path and time.time() - other.stat().st_mtime > KEEP_SECONDS:
                        other.unlink(missing_ok=True)
            return os.open(path, os.O_RDWR | os.O_NOFOLLOW | (os.O_CREAT if creates else 0), 0o600)
    return libc.memfd_create("names")


def lacks_room(fd: int) -> bool:
    """Return whether a table's file system is so full that lookups would soon fail."""
    status = os.fstatvfs(fd)
    return status.f_blocks > 0 and status.f_bavail * status.f_frsize < MIN_FREE_BYTES


def move_to_memory(fd: int) -> int:
    """Return a copy of a table, and close its file."""
    copy = libc.memfd_create("names")
    empty = bytes(PAGE_BYTES)
    with open(fd, "rb") as file:
        for offset in range(0, os.fstat(fd).st_size, PAGE_BYTES):
            if (page := file.read(PAGE_BYTES)) != empty:
                os.pwrite(copy, page, offset)
    return copy


def table_key() -> bytes:
    """Return bytes that clients don't know, and that stay the same after a reboot."""
    try:
        return Path("/etc/machine-id").read_bytes().strip()
    except OSError:
        return b""
