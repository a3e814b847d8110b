"""Private mounts that disappear when a process and its children exit."""

from __future__ import annotations

import contextlib
import os

from meshnet.core.kernel import libc

# From linux/sched.h and linux/mount.h.
CLONE_NEWNS = 0x00020000
MS_NOSUID = 0x2
MS_NODEV = 0x4
MS_BIND = 0x1000
MS_REC = 0x4000
MS_PRIVATE = 0x40000

SHARED_MEMORY = "/dev/shm"  # noqa: S108  replaced by a private mount before use


def mount_private_shared_memory(size: str = "256m") -> None:
    """Move this process into a new mount namespace with an empty /dev/shm.

    Envoy leaves shared memory files behind when it is killed. On a private mount the host never sees them, and they
    disappear with the last process in the namespace.

    Requires CAP_SYS_ADMIN, which may come from a user namespace. Raises OSError on failure.
    """
    _call("unshare", "unshare", CLONE_NEWNS)
    _call("making mounts private", "mount", b"none", b"/", None, MS_REC | MS_PRIVATE, None)
    flags = MS_NOSUID | MS_NODEV
    options = f"size={size},mode=1777".encode()
    _call(f"mounting {SHARED_MEMORY}", "mount", b"tmpfs", SHARED_MEMORY.encode(), b"tmpfs", flags, options)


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
        if status.st_uid == uid:
            search_bit = 0o100
        elif status.st_gid == gid:
            search_bit = 0o010
        else:
            search_bit = 0o001
        if not status.st_mode & search_bit:
            _cover_with_public_view(path)


def _cover_with_public_view(directory: str) -> None:
    """Mount a world-readable directory over ``directory``, and bind the original entries into it."""
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        flags = MS_NOSUID | MS_NODEV
        _call(f"covering {directory}", "mount", b"tmpfs", os.fsencode(directory), b"tmpfs", flags, b"mode=755")
        for name in os.listdir(fd):
            source = f"/proc/self/fd/{fd}/{name}"
            target = os.path.join(directory, name)
            with contextlib.suppress(FileNotFoundError, PermissionError):  # just deleted, or another user's FUSE mount
                if os.path.islink(source):
                    os.symlink(os.readlink(source), target)
                    continue
                (os.mkdir if os.path.isdir(source) else os.mknod)(target)
                flags = MS_BIND | MS_REC
                _call(f"binding {target}", "mount", os.fsencode(source), os.fsencode(target), None, flags, None)
    finally:
        os.close(fd)


def _call(action: str, function: str, *arguments: object) -> None:
    try:
        libc.call(function, *arguments)
    except OSError as error:
        raise OSError(error.errno, f"{action}: {error.strerror}") from None
