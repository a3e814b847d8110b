"""A file in memory on which each worker posts a message, for the other workers and for its own replacement.

There is no lock, because a worker may be stopped or killed at any moment. Instead, each worker writes to two places in
turn, and a reader takes the newer one whose checksum is right.
"""

from __future__ import annotations

import binascii
import os
import struct

from meshnet.core.kernel import libc

HEADER = struct.Struct("=QII")
"""A message's number, length and checksum."""

PLACE_BYTES = 1 << 20
"""The file is sparse, so only what is written takes memory."""


class Board:
    """The last message of each of ``count`` workers. The supervisor creates it, and the workers inherit ``fd``."""

    def __init__(self, count: int) -> None:
        self.count = count
        self.fd = libc.memfd_create("board")

    def read(self, index: int) -> bytes:
        """Return a worker's message, which is empty if it has posted none."""
        _, message = self._newest(index)
        return message

    def post(self, index: int, message: bytes) -> None:
        """Replace a worker's message. One that is too long leaves the previous one."""
        number, previous = self._newest(index)
        if message == previous or HEADER.size + len(message) > PLACE_BYTES:
            return
        header = HEADER.pack(number + 1, len(message), binascii.crc32(message))
        os.pwrite(self.fd, header + message, _offset(index, number + 1))

    def close(self) -> None:
        os.close(self.fd)

    def _newest(self, index: int) -> tuple[int, bytes]:
        return max(self._read_place(_offset(index, 0)), self._read_place(_offset(index, 1)))

    def _read_place(self, offset: int) -> tuple[int, bytes]:
        header = os.pread(self.fd, HEADER.size, offset).ljust(HEADER.size, b"\0")
        number, length, checksum = HEADER.unpack(header)
        message = os.pread(self.fd, min(length, PLACE_BYTES), offset + HEADER.size)
        return (number, message) if binascii.crc32(message) == checksum else (0, b"")


def _offset(index: int, number: int) -> int:
    return (2 * index + number % 2) * PLACE_BYTES
