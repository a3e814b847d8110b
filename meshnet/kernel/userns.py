"""User namespaces: whose root owns a network namespace, and work done as that root.

The owner match is refused from any other user namespace than the network namespace's own (net/netfilter/xt_owner.c,
owner_check), and its ids are the inside's numbers. So a pod with a user namespace of its own is entered by both.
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
"""ioctl_ns(2), linux/nsfs.h."""

OWN = "/proc/self/ns/user"


def open_owner(namespace: Namespace) -> int | None:
    """An open file of the user namespace that owns a network namespace; None when it is the caller's own.

    PermissionMissing when that one lies outside of the caller's, which then has no say there anyway.
    """
    try:
        fd = fcntl.ioctl(namespace.fd, NS_GET_USERNS)
    except PermissionError as error:
        raise PermissionMissing(
            f"{namespace.ref} belongs to a user namespace outside of this one", hint="run it on the node itself"
        ) from error
    except OSError as error:
        raise NamespaceError(f"{namespace.ref}: whose it is can't be seen: {error.strerror}") from error
    there, here = os.fstat(fd), os.stat(OWN)
    if (there.st_dev, there.st_ino) == (here.st_dev, here.st_ino):
        os.close(fd)
        return None
    os.set_inheritable(fd, False)
    return fd


def enter_as_root(user: int, namespace: Namespace) -> None:
    """Move this process into a user namespace and a network namespace of it, as the inner user 0.

    No process comes back from there, so this is for a child. NamespaceError, PermissionMissing.
    """
    try:
        setns(user, CLONE_NEWUSER)
        setns(namespace.fd, CLONE_NEWNET)
        _become_root()
    except PermissionError as error:
        raise PermissionMissing(
            f"can't enter the user namespace of {namespace.ref}: {error.strerror}", hint="run it as root of the node"
        ) from error
    except OSError as error:
        raise NamespaceError(f"can't enter the user namespace of {namespace.ref}: {error.strerror}") from error
    if not namespace.is_current:
        raise NamespaceError(f"entered another network namespace than {namespace.ref}")


def _become_root() -> None:
    try:
        if _may_set_groups():
            os.setgroups([])
        os.setgid(0)
        os.setuid(0)
    except OSError as error:
        raise OSError(error.errno, f"can't become its user 0 ({error.strerror}), which may not be mapped") from error


def _may_set_groups() -> bool:
    """A map that an ordinary user wrote forbids it (user_namespaces(7)); the node's groups mean nothing inside then."""
    with open("/proc/self/setgroups", encoding="ascii") as file:
        return file.read().strip() == "allow"
