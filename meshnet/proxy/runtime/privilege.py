"""Change the current process's ids, capabilities and prctl(2) settings. Failures raise OSError."""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import os
import signal
import struct
from collections.abc import Collection, Iterable

from meshnet.core.kernel import libc

# From linux/capability.h. SO_MARK and IP_TRANSPARENT both require CAP_NET_ADMIN.
CAP_DAC_OVERRIDE = 1
CAP_KILL = 5
CAP_NET_BIND_SERVICE = 10
CAP_NET_ADMIN = 12
CAP_SYS_PTRACE = 19

CAPABILITY_VERSION_3 = 0x20080522
PR_SET_PDEATHSIG = 1
PR_GET_PDEATHSIG = 2
PR_SET_KEEPCAPS = 8
PR_SET_CHILD_SUBREAPER = 36
PR_CAP_AMBIENT = 47
PR_CAP_AMBIENT_RAISE = 2
PR_CAPBSET_DROP = 24
PR_SET_NO_NEW_PRIVS = 38


def drop_privileges(uid: int | None, gid: int | None, capabilities: Iterable[int]) -> None:
    """Permanently switch to ``uid`` and ``gid``, keeping only ``capabilities``. None leaves an id unchanged.

    Call this before opening any socket. Netfilter's owner match uses the ids that a socket was created with, so replies
    from a listener opened by root would count as root's traffic.
    """
    _prctl(PR_SET_KEEPCAPS, 1)
    change_ids(uid, gid)
    limit_capabilities(capabilities)


def forbid_new_privileges(capabilities: Collection[int]) -> None:
    """Let no setuid or file-capability program add privileges, and shrink the bounding set to ``capabilities``.

    Call this before ``drop_privileges``. Without CAP_SETPCAP the bounding set stays, but nothing can be gained from it.
    """
    _prctl(PR_SET_NO_NEW_PRIVS, 1)
    with contextlib.suppress(OSError):  # EINVAL follows the kernel's last capability
        for capability in itertools.count():
            if capability not in capabilities:
                _prctl(PR_CAPBSET_DROP, capability)


def change_ids(uid: int | None, gid: int | None) -> None:
    """Permanently switch to ``uid`` and ``gid`` and drop supplementary groups. None leaves an id unchanged."""
    if uid is not None or gid is not None:
        os.setgroups([])  # inherited groups could match an iptables --suppl-groups rule
    if gid is not None:
        os.setresgid(gid, gid, gid)
    if uid is not None:
        os.setresuid(uid, uid, uid)


def set_socket_owner(uid: int | None, gid: int | None) -> None:
    """Give this thread's new sockets other ids, and drop supplementary groups. None leaves an id unchanged.

    Call this in a thread of its own, because it also clears the setting of ``die_with_parent``.
    """
    for function, number in (("setfsgid", gid), ("setfsuid", uid)):
        if number is not None:
            with contextlib.suppress(PermissionError):  # the ids are already right then
                os.setgroups([])
            libc.call(function, number)


def limit_capabilities(capabilities: Iterable[int]) -> None:
    """Drop all capabilities except the listed ones, and clear the inheritable set."""
    _capset(tuple(capabilities))


def set_ambient_capabilities(capabilities: Iterable[int], *, keep_until_exec: Iterable[int] = ()) -> None:
    """Make ``capabilities`` ambient, so that a non-root process keeps them across exec.

    The process also keeps the capabilities in ``keep_until_exec``, but loses them on exec. All others are dropped now.
    """
    ambient = tuple(capabilities)
    _capset((*ambient, *keep_until_exec), inheritable=ambient)
    for capability in ambient:
        _prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_RAISE, capability)


def die_with_parent() -> None:
    """Make the kernel kill this process when the thread that started it exits.

    Call this after ``drop_privileges``, because changing ids clears the setting. It has no effect if the parent has
    already exited.
    """
    _prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def dies_with_parent() -> bool:
    """Return whether this process gets a signal when its parent exits."""
    number = ctypes.c_int()
    libc.call_described("prctl", "prctl", PR_GET_PDEATHSIG, ctypes.byref(number), 0, 0, 0)
    return bool(number.value)


def kill_child(pid: int) -> None:
    """Kill a child that has switched to another user, even in a container without CAP_KILL."""
    try:
        os.kill(pid, signal.SIGKILL)
    except PermissionError:
        own_uid = os.getuid()
        os.setresuid(os.stat(f"/proc/{pid}").st_uid, -1, -1)  # noqa: PTH116
        try:
            os.kill(pid, signal.SIGKILL)
        finally:
            os.setresuid(own_uid, -1, -1)


def set_subreaper(*, enabled: bool = True) -> None:
    """Set whether this process adopts its orphaned descendants."""
    _prctl(PR_SET_CHILD_SUBREAPER, enabled)


def _capset(capabilities: tuple[int, ...], *, inheritable: tuple[int, ...] = ()) -> None:
    """Set the effective and permitted sets to ``capabilities``, and the inheritable set to ``inheritable``."""
    bits = sum(1 << capability for capability in set(capabilities))
    inheritable_bits = sum(1 << capability for capability in set(inheritable))
    # The kernel takes two structs: one for capabilities 0 to 31, and one for the higher ones, which are never needed.
    sets = struct.pack("6I", bits, bits, inheritable_bits, 0, 0, 0)
    libc.call_described("capset", "capset", struct.pack("Ii", CAPABILITY_VERSION_3, 0), sets)


def _prctl(option: int, argument: int, second_argument: int = 0) -> None:
    libc.call_described("prctl", "prctl", option, argument, second_argument, 0, 0)
