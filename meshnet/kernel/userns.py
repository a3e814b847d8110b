"""Find and enter the user namespace that owns a network namespace.

The kernel only accepts the iptables owner match from the user namespace that owns the network namespace (owner_check in
net/netfilter/xt_owner.c), and interprets its ids there. For a pod with its own user namespace, meshnet must therefore
enter both.
"""

from __future__ import annotations

import fcntl
import os

from meshnet.kernel.netns import CLONE_NEWNET, setns
from meshnet.model.errors import NamespaceError, PermissionMissing

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.kernel.netns import Namespace

CLONE_NEWUSER = 0x10000000
NS_GET_USERNS = 0xB701
"""From linux/nsfs.h; see ioctl_ns(2)."""

CURRENT_USERNS_PATH = "/proc/self/ns/user"


def open_owner(namespace: Namespace) -> int | None:
    """Return a descriptor for the user namespace that owns ``namespace``, or None if the caller is already in it.

    Raises PermissionMissing if the owner is outside the caller's user namespace.
    """
    try:
        fd = fcntl.ioctl(namespace.fd, NS_GET_USERNS)
    except PermissionError as error:
        raise PermissionMissing(
            f"{namespace.ref} belongs to a user namespace outside the current one", hint="run it on the node itself"
        ) from error
    except OSError as error:
        raise NamespaceError(f"cannot determine which user namespace owns {namespace.ref}: {error.strerror}") from error
    owner, current = os.fstat(fd), os.stat(CURRENT_USERNS_PATH)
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
            f"cannot enter the user namespace of {namespace.ref}: {error.strerror}", hint="run it as root on the node"
        ) from error
    except OSError as error:
        raise NamespaceError(f"cannot enter the user namespace of {namespace.ref}: {error.strerror}") from error
    if not namespace.is_current:
        raise NamespaceError(f"entered the wrong network namespace: expected {namespace.ref}")


def _become_root() -> None:
    try:
        if _may_set_groups():
            os.setgroups([])
        os.setgid(0)
        os.setuid(0)
    except OSError as error:
        raise OSError(error.errno, f"cannot switch to uid 0 ({error.strerror}); check that it is mapped") from error


def _may_set_groups() -> bool:
    """Return whether setgroups(2) is allowed. It is denied if an unprivileged user wrote the gid map."""
    with open("/proc/self/setgroups", encoding="ascii") as file:
        return file.read().strip() == "allow"
