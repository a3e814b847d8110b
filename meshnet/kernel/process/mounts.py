"""Private mounts that disappear when a process and its children exit."""

from __future__ import annotations

import contextlib
import ctypes
import os

CLONE_NEWNS = 0x00020000
MS_NOSUID, MS_NODEV, MS_BIND, MS_REC, MS_PRIVATE = 0x2, 0x4, 0x1000, 0x4000, 0x40000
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


def make_reachable(path: str, uid: int, gid: int) -> None:
    """Let a user pass through every directory of an absolute path, in this mount namespace only.

    Call ``mount_private_shared_memory`` first. Files and other directories keep their permissions.
    """
    parent = os.path.dirname(path)
    if parent == path:
        return
    make_reachable(parent, uid, gid)
    if os.path.isdir(path):
        status = os.stat(path)
        search_bit = 0o100 if status.st_uid == uid else 0o010 if status.st_gid == gid else 0o001
        if not status.st_mode & search_bit:
            _cover_with_public_view(path)


def _cover_with_public_view(directory: str) -> None:
    """Mount a world-readable directory over ``directory``, and bind the original entries into it."""
    libc = ctypes.CDLL(None, use_errno=True)
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        flags = ctypes.c_ulong(MS_NOSUID | MS_NODEV)
        _check_libc(libc.mount(b"tmpfs", os.fsencode(directory), b"tmpfs", flags, b"mode=755"), f"covering {directory}")
        for name in os.listdir(fd):
            source, target = f"/proc/self/fd/{fd}/{name}", os.path.join(directory, name)
            with contextlib.suppress(FileNotFoundError, PermissionError):  # just deleted, or another user's FUSE mount
                if os.path.islink(source):
                    os.symlink(os.readlink(source), target)
                    continue
                (os.mkdir if os.path.isdir(source) else os.mknod)(target)
                flags = ctypes.c_ulong(MS_BIND | MS_REC)
                _check_libc(
                    libc.mount(os.fsencode(source), os.fsencode(target), None, flags, None), f"binding {target}"
                )
    finally:
        os.close(fd)


def _check_libc(code: int, action: str) -> None:
    """Raise OSError from errno if a libc call returned a non-zero ``code``."""
    if code:
        error_number = ctypes.get_errno()
        raise OSError(error_number, f"{action}: {os.strerror(error_number)}")
