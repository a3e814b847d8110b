"""Wake up when files change. What changed is left to the caller, who compares ``stat`` results."""

from __future__ import annotations

import contextlib
import os
import struct
from collections.abc import Iterable

from meshnet.core.kernel import libc

# From linux/inotify.h.
ATTRIB = 0x4
CLOSE_WRITE = 0x8
CLOSE_NOWRITE = 0x10
MOVED_FROM = 0x40
MOVED_TO = 0x80
CREATE = 0x100
DELETE = 0x200
DELETE_SELF = 0x400
MOVE_SELF = 0x800
MASK_ADD = 0x20000000

ENTRIES = CREATE | DELETE | MOVED_FROM | MOVED_TO | DELETE_SELF | MOVE_SELF
CONTENT = CLOSE_WRITE | ATTRIB | DELETE_SELF | MOVE_SELF
USE = CLOSE_WRITE | CLOSE_NOWRITE
EXISTENCE = 0
EVENT = struct.Struct("=iIII")


class Inotify:
    """An inotify instance that signals changes to files.

    Watches are best effort, because the kernel limits their number. ``fd`` is -1 if there can be none.
    """

    def __init__(self) -> None:
        self._watches: set[tuple[int, bytes]] = set()
        try:
            self.fd = libc.call("inotify_init1", os.O_NONBLOCK | os.O_CLOEXEC)
        except OSError:
            self.fd = -1

    def follow(self, paths: Iterable[tuple[str, int]]) -> None:
        """Watch exactly these (path, event mask) pairs. Each also reports that the file comes, goes or is replaced."""
        watches = set()
        for path, mask in paths:
            watches.add(self._add_entry(path))
            with contextlib.suppress(OSError):
                watches |= {(self._add(path, mask), b"")} if mask else set()
        for watch in {number for number, _ in self._watches} - {number for number, _ in watches}:
            with contextlib.suppress(OSError):  # the file is gone, and its watch with it
                libc.call("inotify_rm_watch", self.fd, watch)
        self._watches = watches

    def has_news(self) -> bool:
        """Read the queued events, and return whether one concerns a followed path."""
        data = os.read(self.fd, 1 << 16)
        offset = 0
        while offset < len(data):
            watch, _, _, length = EVENT.unpack_from(data, offset)
            offset += EVENT.size + length
            name = data[offset - length : offset].rstrip(b"\0")
            if not name or (watch, name) in self._watches:  # an overflow has no name either
                return True
        return False

    def discard_events(self) -> None:
        """Empty the queue, for a caller to whom every event matters."""
        with contextlib.suppress(BlockingIOError):
            while os.read(self.fd, 1 << 16):
                pass

    def close(self) -> None:
        if self.fd >= 0:
            os.close(self.fd)

    def _add_entry(self, path: str) -> tuple[int, bytes]:
        """Watch the closest directory above a path that exists."""
        parent, name = os.path.split(path)
        try:
            return self._add(parent, ENTRIES), os.fsencode(name)
        except FileNotFoundError:
            return self._add_entry(parent) if name else (-1, b"")
        except OSError:
            return -1, b""

    def _add(self, path: str, mask: int) -> int:
        return libc.call("inotify_add_watch", self.fd, os.fsencode(path), mask | MASK_ADD)
