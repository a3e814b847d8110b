"""Socket operations that keep the last bytes of a TCP connection from being lost."""

import asyncio
import contextlib
import fcntl
import os
import socket
import struct
import sys
import termios
import time
import weakref
from array import array
from collections.abc import Callable
from typing import Any

# From include/net/tcp_states.h.
ESTABLISHED = 1
SYN_SENT = 2
CLOSE = 7
CLOSE_WAIT = 8

SIOCOUTQNSD = 0x894B
BYTES_ACKED = slice(120, 128)
"""The position of tcpi_bytes_acked in struct tcp_info."""

NO_LINGER = struct.pack("ii", 0, 0)
FLUSH_STALL_SECONDS = 10.0
MIN_POLL_SECONDS = 0.002
MAX_POLL_SECONDS = 0.25
DISCARD_BYTES = 1 << 20

_ONE_INT = array("i", [0])

_failed_sends: weakref.WeakKeyDictionary[socket.socket, int] = weakref.WeakKeyDictionary()
"""The kernel reports a reset only once. If a write gets the error, later reads see what looks like a clean EOF."""


class Socket(socket.socket):
    """A socket that skips the Python code of ``socket.socket``, which only ``makefile`` needs."""

    _closed = False
    _io_refs = 0
    __init__ = socket.SocketType.__init__
    close = socket.SocketType.close
    family = socket.SocketType.family  # type: ignore[assignment]


def accept(listener: socket.socket) -> tuple[socket.socket, Any]:
    """Return a non-blocking socket and its peer's address. ``listener.accept`` spends most of its time on enums."""
    fd, address = listener._accept()  # type: ignore[attr-defined]
    sock = Socket(socket.AF_INET if len(address) == 2 else socket.AF_INET6, socket.SOCK_STREAM, 0, fd)
    sock.setblocking(False)
    return sock, address


def state(sock: socket.socket) -> int:
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0]


def acknowledged_bytes(sock: socket.socket) -> int:
    info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, BYTES_ACKED.stop)
    return int.from_bytes(info[BYTES_ACKED], sys.byteorder)


def unread_bytes(sock: socket.socket) -> int:
    return _queue_size(sock, termios.FIONREAD)


def unsent_bytes(sock: socket.socket) -> int:
    return 0 if state(sock) == CLOSE else _queue_size(sock, SIOCOUTQNSD)


def is_flushed(sock: socket.socket) -> bool:
    """Return whether the peer has acknowledged everything, or never will."""
    return not _queue_size(sock, termios.TIOCOUTQ) or state(sock) == CLOSE


def finish_on_close(sock: socket.socket) -> None:
    """Undo ``reset_on_close``."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, NO_LINGER)


def send_eof(sock: socket.socket) -> None:
    try:
        sock.shutdown(socket.SHUT_WR)
    except OSError:  # the socket has failed, which its next read reports
        return


async def connect(sock: socket.socket, address: Any) -> None:
    with contextlib.suppress(BlockingIOError):
        sock.connect(address)
    await wait_connected(sock)


async def wait_connected(sock: socket.socket) -> None:
    """Wait for a connect to finish. Unlike in asyncio, it succeeds if the server has sent data and then a reset."""
    loop = asyncio.get_running_loop()
    writable = asyncio.Event()
    loop.add_writer(sock.fileno(), writable.set)
    try:
        await writable.wait()
    finally:
        loop.remove_writer(sock.fileno())
    is_connected(sock)


def is_connected(sock: socket.socket) -> bool:
    """Return whether a non-blocking connect has finished. Raises OSError if it failed."""
    current = state(sock)
    if current == CLOSE and not unread_bytes(sock) and (code := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)):
        raise OSError(code, os.strerror(code))
    return current != SYN_SENT


async def send(sock: socket.socket, data: bytes) -> None:
    """Send all of ``data``. If the connection breaks, ``receive`` reports that too."""
    try:
        await asyncio.get_running_loop().sock_sendall(sock, data)
    except OSError as error:
        if error.errno and not isinstance(error, BrokenPipeError):  # with EPIPE, a real EOF came before the reset
            _failed_sends[sock] = error.errno
        raise


async def receive(sock: socket.socket, size: int) -> bytes:
    data = await asyncio.get_running_loop().sock_recv(sock, size)
    if not data:
        await asyncio.sleep(0)  # a send that has just failed may not have resumed yet
        if code := _failed_sends.get(sock):
            raise OSError(code, os.strerror(code))
    return data


async def flush(sock: socket.socket, is_written: Callable[[], bool]) -> None:
    """Wait until ``is_written()`` and the peer has it all, or stops reading. A reset would drop the send queue."""
    acknowledged = -1
    deadline = 0.0
    delay = MIN_POLL_SECONDS
    is_slow = False
    while state(sock) != CLOSE and not (is_written() and is_flushed(sock)):
        if (total := acknowledged_bytes(sock)) != acknowledged:
            acknowledged = total
            deadline = time.monotonic() + FLUSH_STALL_SECONDS
        elif time.monotonic() > deadline:
            return
        is_slow |= delay == MAX_POLL_SECONDS
        with contextlib.suppress(OSError):
            if is_slow and sock.recv(DISCARD_BYTES):  # the peer may read only after it has finished writing
                delay = MIN_POLL_SECONDS
        await asyncio.sleep(delay)
        delay = min(2 * delay, MAX_POLL_SECONDS)


def _queue_size(sock: socket.socket, request: int) -> int:
    size = _ONE_INT[:]  # with an immutable buffer, ioctl raises and catches an exception inside
    fcntl.ioctl(sock.fileno(), request, size)
    return size[0]
