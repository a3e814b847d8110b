"""Move this process into new namespaces, and drop the privileges that would let it escape them.

This works for both root and unprivileged users. Failed system calls raise OSError or PermissionMissing.
"""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Iterable, Iterator

from meshnet.core.kernel import libc
from meshnet.core.kernel.netns import CLONE_NEWNET, missing_capabilities, unshare
from meshnet.core.kernel.process.userns import CLONE_NEWUSER
from meshnet.core.model.errors import MeshnetError, PermissionMissing, UnsupportedError

# linux/sched.h and linux/mount.h.
CLONE_NEWNS = 0x00020000
MS_NOSUID = 0x2
MS_NODEV = 0x4
MS_NOEXEC = 0x8
MS_BIND = 0x1000
MS_REC = 0x4000
MS_PRIVATE = 0x40000

MNT_DETACH = 2

SCRATCH_DIR = "/tmp"  # noqa: S108
"""A directory that exists on every system, used briefly as the mount point of a private tmpfs."""

RESOLVER_DIRS = ("/run/systemd/resolve", "/run/nscd", "/var/run/nscd", "/run/avahi-daemon")
"""Socket directories of services that resolve names outside the sandbox. Without them, libc falls back to DNS."""

NAMESPACE_SYSCTLS = {
    "kernel.apparmor_restrict_unprivileged_userns": ("1", "0"),
    "kernel.unprivileged_userns_clone": ("0", "1"),
    "user.max_user_namespaces": ("0", "10000"),
    "user.max_net_namespaces": ("0", "10000"),
}
"""Sysctls that can block namespace creation, each with its (blocking value, suggested value)."""

DROPPED_CAPABILITIES = (12, 13, 16, 17, 19, 21, 38, 39)
"""CAP_NET_ADMIN, NET_RAW, SYS_MODULE, SYS_RAWIO, SYS_PTRACE, SYS_ADMIN, PERFMON and BPF (linux/capability.h).
They would let root in the sandbox change its rules and mounts."""

PR_CAPBSET_DROP = 24
PR_SET_NO_NEW_PRIVS = 38


def can_map_other_users() -> bool:
    """Return whether this process can map other users' ids into a user namespace."""
    return not missing_capabilities(("CAP_SYS_ADMIN", "CAP_SETUID", "CAP_SETGID"))


def unshare_namespaces() -> None:
    """Enter new user, network and mount namespaces, with no ids mapped yet. Raises UnsupportedError if not allowed."""
    try:
        unshare(CLONE_NEWUSER | CLONE_NEWNET | CLONE_NEWNS)
    except OSError as error:
        raise namespace_error(error) from error


def namespace_error(error: OSError | MeshnetError) -> UnsupportedError:
    """Return the error to report when namespaces cannot be created, naming the responsible sysctl if there is one."""
    blocking_sysctls = []
    for name, (blocking_value, suggested_value) in NAMESPACE_SYSCTLS.items():
        with contextlib.suppress(OSError):
            if _read(f"/proc/sys/{name.replace('.', '/')}").strip() == blocking_value:
                blocking_sysctls.append((name, blocking_value, suggested_value))
    user = os.environ.get("USER") or os.getuid()
    sudo_hint = f"run meshnet as root: sudo meshnet run --user {user} -- COMMAND"
    if not blocking_sysctls:
        reason = error.strerror if isinstance(error, OSError) else error.message
        return UnsupportedError(
            f"cannot create a user namespace: {reason}",
            hint=f"{sudo_hint}\nin a container, allow user namespaces in its seccomp and AppArmor profiles",
        )
    name, current_value, suggested_value = blocking_sysctls[0]
    allow_hint = f"allow namespaces with `sudo sysctl -w {name}={suggested_value}`"
    is_root_blocked = name.startswith("user.")  # the user.max_* limits apply to root too
    return UnsupportedError(
        f"cannot create the sandbox: namespaces are restricted ({name} = {current_value})",
        hint=allow_hint if is_root_blocked else f"{sudo_hint}\nor {allow_hint}",
    )


def lacks_setfcap() -> bool:
    return bool(missing_capabilities(("CAP_SETFCAP",)))


@contextlib.contextmanager
def explain_mapping_failure(*, lacks_setfcap: bool) -> Iterator[None]:
    try:
        yield
    except PermissionError as error:
        if not lacks_setfcap:  # which Linux requires since 5.12
            raise namespace_error(error) from error
        raise UnsupportedError(
            "cannot create the sandbox: mapping root into a user namespace needs CAP_SETFCAP",
            hint="add that capability (in Docker: --cap-add SETFCAP), or run meshnet as an ordinary user",
        ) from error


def map_own_ids(uid: int, gid: int) -> None:
    """Map ``uid`` and ``gid`` to themselves in the user namespace that this process has just entered."""
    _write("/proc/self/setgroups", "deny")
    _write("/proc/self/uid_map", f"{uid} {uid} 1")
    _write("/proc/self/gid_map", f"{gid} {gid} 1")


def map_all_ids(pid: int) -> None:
    """Map every uid and gid of the current user namespace, unchanged, into the namespace of child process ``pid``."""
    for name in ("uid_map", "gid_map"):
        id_ranges = [line.split() for line in _read(f"/proc/self/{name}").splitlines()]
        with explain_mapping_failure(lacks_setfcap=lacks_setfcap()):
            _write(
                f"/proc/{pid}/{name}", "".join(f"{first_id} {first_id} {count}\n" for first_id, _, count in id_ranges)
            )


def hide_resolvers() -> None:
    """Force all name lookups through the sandbox's DNS server.

    This hides the sockets of services such as systemd-resolved, and replaces /etc/resolv.conf and /etc/hosts.
    """
    _mount("none", "/", flags=MS_REC | MS_PRIVATE)
    tmpfs_dirs = {os.path.realpath(directory) for directory in RESOLVER_DIRS if os.path.isdir(directory)}
    for directory in sorted(tmpfs_dirs):
        _mount("tmpfs", directory, "tmpfs", MS_NOSUID | MS_NODEV | MS_NOEXEC, "mode=755,size=64k")
    # No search domains are needed, because the proxy adds them (proxy/dns/search_list.py).
    replace_file("/etc/resolv.conf", "nameserver 127.0.0.1\n", tmpfs_dirs)
    hostname = os.uname().nodename
    replace_file("/etc/hosts", f"127.0.0.1 localhost\n::1 localhost ip6-localhost\n127.0.1.1 {hostname}\n", tmpfs_dirs)


def fix_ssh_config_owner() -> None:
    """Replace the system's ssh include files, inside the sandbox only, with copies owned by the current user.

    ssh refuses to start unless these files belong to root or to the user. In an unprivileged user namespace, root's
    files appear to belong to "nobody", so the originals fail that check.
    """
    include_dir = "/etc/ssh/ssh_config.d"
    names = sorted(os.listdir(include_dir)) if os.path.isdir(include_dir) else []
    for path in (*(f"{include_dir}/{name}" for name in names), "/etc/crypto-policies/back-ends/openssh.config"):
        with contextlib.suppress(OSError), open(path, "rb") as file:  # skip missing or unreadable files
            replace_file(path, file.read())


def replace_file(path: str, content: str | bytes, tmpfs_dirs: Iterable[str] = ()) -> None:
    """Bind-mount ``content`` over a file, in this mount namespace only. Do nothing if the file does not exist.

    ``tmpfs_dirs`` are directories already covered by a private tmpfs. A file inside one is written directly.
    """
    target = os.path.realpath(path)
    if any(target.startswith(f"{directory}/") for directory in tmpfs_dirs):
        _write(target, content)
        return
    if not os.path.isfile(target):
        return
    # A bind mount needs a source file, so create one in a temporary tmpfs. (A memfd would break nested sandboxes.)
    target_fd = os.open(target, os.O_PATH | os.O_CLOEXEC)
    try:
        _mount("tmpfs", SCRATCH_DIR, "tmpfs", MS_NOSUID | MS_NODEV | MS_NOEXEC, "mode=755,size=8m")
        try:
            _write(f"{SCRATCH_DIR}/file", content)
            _mount(f"{SCRATCH_DIR}/file", f"/proc/self/fd/{target_fd}", flags=MS_BIND)
        finally:
            _call(f"umount {SCRATCH_DIR}", "umount2", SCRATCH_DIR.encode(), MNT_DETACH)
    finally:
        os.close(target_fd)


def drop_bounding_capabilities() -> None:
    """Shrink the capability bounding set, so that sandboxed programs cannot change netfilter rules or mounts."""
    for capability in DROPPED_CAPABILITIES:
        _call("prctl", "prctl", PR_CAPBSET_DROP, capability, 0, 0, 0)


def set_no_new_privs() -> None:
    """Set no_new_privs, so that the command cannot escape the sandbox with a setuid program such as sudo."""
    _call("prctl", "prctl", PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)


def close_host_sockets_on_exec() -> None:
    """Mark inherited network sockets close-on-exec, because they belong to the host's network.

    The standard streams stay open. So do unix sockets, which the command could reach by path anyway.
    """
    for fd in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):  # not a socket
            inherited = socket.socket(fileno=fd)
            if fd > 2 and inherited.family != socket.AF_UNIX:
                os.set_inheritable(fd, False)
            inherited.detach()


def _read(path: str) -> str:
    with open(path, encoding="utf-8") as file:
        return file.read()


def _write(path: str, content: str | bytes) -> None:
    with open(path, "wb", buffering=0) as file:
        file.write(content.encode() if isinstance(content, str) else content)


def _mount(source: str, target: str, fs_type: str = "", flags: int = 0, options: str = "") -> None:
    source_arg = os.fsencode(source) if source else None
    target_arg = os.fsencode(target) if target else None
    type_arg = os.fsencode(fs_type) if fs_type else None
    options_arg = os.fsencode(options) if options else None
    _call(f"mount on {target}", "mount", source_arg, target_arg, type_arg, flags, options_arg)


def _call(operation: str, name: str, *arguments: object) -> None:
    try:
        libc.call_described(f"{operation} failed", name, *arguments)
    except PermissionError as error:  # typically AppArmor or SELinux
        raise PermissionMissing(str(error.strerror)) from error
