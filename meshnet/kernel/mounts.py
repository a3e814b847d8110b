"""Give a process a private /dev/shm that disappears when the process and its children exit."""

from __future__ import annotations

import ctypes
import os

CLONE_NEWNS = 0x00020000
MS_NOSUID, MS_NODEV, MS_REC, MS_PRIVATE = 0x2, 0x4, 0x4000, 0x40000
"""From linux/sched.h and linux/mount.h."""

SHARED_MEMORY = "/dev/shm"  # noqa: S108  replaced by a private mount before use


def mount_private_shared_memory(size: str = "256m") -> None:
    """Move this process into a new mount namespace with an empty /dev/shm.

    Envoy leaves shared memory files behind when it is killed. On a private mount the host never sees them, and they
    disappear with the last process in the namespace.

    Requires CAP_SYS_ADMIN, which may come from a user namespace. Raises OSError on failure.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    _check_libc(libc.unshare(CLONE_NEWNS), "unshare")
    _check_libc(libc.mount(b"none", b"/", None, ctypes.c_ulong(MS_REC | MS_PRIVATE), None), "making mounts private")
    flags = ctypes.c_ulong(MS_NOSUID | MS_NODEV)
    options = f"size={size},mode=1777".encode()
    _check_libc(libc.mount(b"tmpfs", SHARED_MEMORY.encode(), b"tmpfs", flags, options), f"mounting {SHARED_MEMORY}")


def _check_libc(code: int, action: str) -> None:
    """Raise OSError from errno if a libc call returned a non-zero ``code``."""
    if code:
        error_number = ctypes.get_errno()
        raise OSError(error_number, f"{action}: {os.strerror(error_number)}")
