"""Create a user namespace, or find and enter the one that owns a network namespace.

If a pod has its own user namespace, meshnet must enter that too. The kernel rejects ``-m owner`` rules that are added
from any other user namespace (owner_check in net/netfilter/xt_owner.c).
"""

from __future__ import annotations

import errno
import fcntl
import os

from meshnet.core.kernel.netns import CLONE_NEWNET, Namespace, missing_capabilities, setns, unshare
from meshnet.core.model.errors import NamespaceError, PermissionMissing

CLONE_NEWUSER = 0x10000000
NS_GET_USERNS = 0xB701
"""From linux/nsfs.h; see ioctl_ns(2)."""

CURRENT_USERNS_PATH = "/proc/self/ns/user"


def open_owner(namespace: Namespace) -> int | None:
    """Open the user namespace that owns a network namespace, and return its descriptor.

    Returns None if the caller is already in that user namespace. Raises PermissionMissing if it is inaccessible.
    """
    try:
        fd = fcntl.ioctl(namespace.fd, NS_GET_USERNS)
    except PermissionError as error:
        raise PermissionMissing(
            f"cannot access the user namespace that owns {namespace.ref}",
            hint="if meshnet is running in a container, run it directly on the node instead",
        ) from error
    except OSError as error:
        raise NamespaceError(f"cannot determine which user namespace owns {namespace.ref}: {error.strerror}") from error
    owner = os.fstat(fd)
    current = os.stat(CURRENT_USERNS_PATH)
    if (owner.st_dev, owner.st_ino) == (current.st_dev, current.st_ino):
        os.close(fd)
        return None
    os.set_inheritable(fd, False)
    return fd


def enter_as_root(userns_fd: int, namespace: Namespace) -> None:
    """Enter a user namespace and its network namespace, and become root there.

    This cannot be undone, so call it in a child process. Raises PermissionMissing or NamespaceError on failure.
    """
    try:
        setns(userns_fd, CLONE_NEWUSER)
        setns(namespace.fd, CLONE_NEWNET)
        _become_root()
    except PermissionError as error:
        raise PermissionMissing(
            f"cannot enter the user namespace of {namespace.ref}: {error.strerror}",
            hint="run meshnet as root on the node",
        ) from error
    except OSError as error:
        raise NamespaceError(f"cannot enter the user namespace of {namespace.ref}: {error.strerror}") from error
    if not namespace.is_current:
        raise NamespaceError(
            f"cannot enter {namespace.ref}: setns succeeded, but meshnet is still in another network namespace"
        )


def unshare_as_root() -> None:
    """Become root of new user and network namespaces with a single uid, like ``unshare -rn``.

    This cannot be undone. Raises PermissionMissing if the system forbids it.
    """
    uid = os.geteuid()
    gid = os.getegid()
    lacks_setfcap = uid == 0 and missing_capabilities(("CAP_SETFCAP",))
    try:
        unshare(CLONE_NEWUSER | CLONE_NEWNET)
    except OSError as error:
        if error.errno == errno.ENOSPC:
            raise PermissionMissing("user.max_user_namespaces or user.max_net_namespaces allows no more") from error
        raise PermissionMissing(f"unshare: {error.strerror}") from error
    try:
        for name, text in (("setgroups", "deny"), ("uid_map", f"0 {uid} 1"), ("gid_map", f"0 {gid} 1")):
            with open(f"/proc/self/{name}", "wb", buffering=0) as file:
                file.write(text.encode())
    except OSError as error:
        cause = "root needs CAP_SETFCAP for it" if lacks_setfcap else error.strerror
        raise PermissionMissing(f"cannot map uid {uid}: {cause}") from error


def allows_ids(*ids: int) -> bool:
    """Return whether the current user namespace lets a process switch to each of ``ids``, as a uid and as a gid."""
    if not os.path.exists(CURRENT_USERNS_PATH):  # the kernel has no user namespaces
        return True
    for name in ("uid_map", "gid_map"):
        with open(f"/proc/self/{name}", encoding="ascii") as file:
            ranges = [range(int(first), int(first) + int(count)) for first, _, count in map(str.split, file)]
        if not all(any(number in mapped for mapped in ranges) for number in ids):
            return False
    return _may_set_groups()


def _become_root() -> None:
    try:
        if _may_set_groups():
            os.setgroups([])
        os.setgid(0)
        os.setuid(0)
    except OSError as error:
        raise OSError(error.errno, f"cannot switch to uid 0 ({error.strerror}); check the uid mapping") from error


def _may_set_groups() -> bool:
    """Return whether setgroups(2) is allowed. It is denied if an unprivileged user wrote the gid map."""
    with open("/proc/self/setgroups", encoding="ascii") as file:
        return file.read().strip() == "allow"
