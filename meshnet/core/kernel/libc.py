"""Calls into the C library, for what Python or some of its builds leave out.

Python has only the calls that the C library of its build machine had. conda-forge builds against a very old one.
"""

from __future__ import annotations

import functools
import os
import signal
from typing import Any

MFD_CLOEXEC = 1

# The same on every architecture except Alpha and MIPS.
SYS_PIDFD_SEND_SIGNAL = 424
SYS_PIDFD_OPEN = 434
SYS_PIDFD_GETFD = 438


def call(name: str, *arguments: object) -> int:
    """Call a C function that returns -1 on failure, and raise OSError if it does."""
    ctypes, library = _load()
    # Variadic functions such as prctl and syscall read each number as a long.
    widened = (ctypes.c_long(argument) if isinstance(argument, int) else argument for argument in arguments)
    result: int = getattr(library, name)(*widened)
    if result == -1:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result


def call_described(description: str, name: str, *arguments: object) -> int:
    """Like ``call``, but the error's message starts with ``description``."""
    try:
        return call(name, *arguments)
    except OSError as error:
        raise OSError(error.errno, f"{description}: {error.strerror}") from None


def memfd_create(name: str) -> int:
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    return call("memfd_create", os.fsencode(name), MFD_CLOEXEC)


def pidfd_open(pid: int) -> int:
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return call("syscall", SYS_PIDFD_OPEN, pid, 0)


def pidfd_getfd(pidfd: int, fd: int) -> int:
    """Return a duplicate of another process's descriptor. That needs Linux 5.6, and the right to trace the process."""
    return call("syscall", SYS_PIDFD_GETFD, pidfd, fd, 0)


def socket_option(fd: int, level: int, name: int) -> int:
    """Return a socket's numeric option."""
    ctypes, _ = _load()
    number = ctypes.c_uint()
    size = ctypes.c_uint(ctypes.sizeof(number))
    call("getsockopt", fd, level, name, ctypes.byref(number), ctypes.byref(size))
    return int(number.value)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(pidfd, number)
    else:
        call("syscall", SYS_PIDFD_SEND_SIGNAL, pidfd, number, None, 0)


@functools.cache
def _load() -> tuple[Any, Any]:
    import ctypes  # slow to import, and meshnet-init needs it only on the builds described above

    return ctypes, ctypes.CDLL(None, use_errno=True)
