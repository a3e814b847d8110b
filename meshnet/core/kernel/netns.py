"""Open, enter, create and delete network namespaces.

Namespaces are entered with setns(2), which moves only the calling thread. Sockets and processes created by that thread
belong to the namespace. /proc/net always shows the main thread's namespace, so read /proc/thread-self/net instead.
"""

from __future__ import annotations

import errno
import fcntl
import os
from typing import Literal

from meshnet.core.kernel import libc
from meshnet.core.kernel.process.run import run
from meshnet.core.kernel.release import is_gvisor
from meshnet.core.model.errors import MeshnetError, NamespaceError, PermissionMissing, UsageError, describe_error
from meshnet.core.model.value import rare_value

Kind = Literal["current", "name", "path", "pid"]

NETNS_DIRECTORIES = ("/run/netns", "/var/run/netns")
"""Where ip-netns(8) mounts named namespaces. /var/run is usually a symlink to /run, but not in every image."""

CLONE_NEWNET = 0x40000000
NS_GET_NSTYPE = 0xB703
"""From linux/nsfs.h; see ioctl_ns(2)."""

CURRENT_NAMESPACE_PATH = "/proc/thread-self/ns/net"
NAMESPACE_TYPES = {
    0x00020000: "mount",
    0x02000000: "cgroup",
    0x04000000: "UTS",
    0x08000000: "IPC",
    0x10000000: "user",
    0x20000000: "PID",
    0x00000080: "time",
}
"""Names of the other namespace types by CLONE_NEW* flag (linux/sched.h), for error messages."""

CAPABILITIES = {
    "CAP_DAC_OVERRIDE": 1,
    "CAP_KILL": 5,
    "CAP_SETGID": 6,
    "CAP_SETUID": 7,
    "CAP_NET_BIND_SERVICE": 10,
    "CAP_NET_ADMIN": 12,
    "CAP_NET_RAW": 13,
    "CAP_SYS_MODULE": 16,
    "CAP_SYS_PTRACE": 19,
    "CAP_SYS_ADMIN": 21,
    "CAP_SETFCAP": 31,
}
"""Bit numbers from linux/capability.h."""


@rare_value
class NamespaceRef:
    """A reference to a network namespace: the current one, or one given by name, path or pid.

    ``text`` is the name, path or pid. If ``label`` is set, messages show it instead.
    """

    kind: Kind = "current"
    text: str = ""
    label: str = ""

    def __post_init__(self) -> None:
        if self.kind == "name" and not _is_valid_name(self.text):
            raise NamespaceError(
                f"invalid network namespace name {self.text!r}",
                hint="use a name from `ip netns list`, or an absolute path such as /proc/4711/ns/net",
            )
        if self.kind == "pid" and not (self.text.isascii() and self.text.isdigit() and 0 < int(self.text) < 1 << 31):
            raise NamespaceError(f"invalid process id {self.text}", hint="use a positive integer, as shown by `ps`")

    def __str__(self) -> str:
        if self.label:
            return self.label
        if self.kind == "current":
            return "this network namespace"
        return f"process {self.text}" if self.kind == "pid" else self.text


CURRENT_NAMESPACE = NamespaceRef()


class ContainerPid(int):
    """The pid of a container, which goes wherever a pid does. ``name`` is what the user called it."""

    name = ""
    is_on_host = False


def namespace_ref(netns: str | None = None, pid: int | str | None = None) -> NamespaceRef:
    """Convert the ``--netns`` and ``--pid`` options to a reference. With neither, refer to the current namespace.

    ``netns`` is a path if it starts with a slash, and a name otherwise.
    """
    if netns is not None and pid is not None:
        raise UsageError("--netns and --pid cannot be used together", hint="use only one of them")
    if pid is not None:
        return NamespaceRef("pid", str(pid), f"container {pid.name}" if isinstance(pid, ContainerPid) else "")
    if netns is None:
        return CURRENT_NAMESPACE
    return NamespaceRef("path" if netns.startswith("/") else "name", netns)


class Namespace:
    """An open handle that keeps a network namespace alive. Close it, or use it as a context manager."""

    __slots__ = ("device", "fd", "inode", "ref")

    def __init__(self, ref: NamespaceRef, fd: int) -> None:
        self.ref = ref
        self.fd = fd
        status = os.fstat(fd)
        self.inode = status.st_ino
        self.device = status.st_dev

    @property
    def fd_ref(self) -> NamespaceRef:
        """A reference to this namespace as /proc/self/fd/N. Unlike a name or pid, it stays valid until ``close``."""
        return NamespaceRef("path", f"/proc/self/fd/{self.fd}", label=str(self.ref))

    @property
    def is_current(self) -> bool:
        """Whether the calling thread is in this namespace."""
        if self.ref.kind == "current" and is_gvisor():
            return True  # its older releases give a namespace no stable inode
        current = os.stat(CURRENT_NAMESPACE_PATH)
        return (current.st_dev, current.st_ino) == (self.device, self.inode)

    @property
    def is_initial(self) -> bool:
        """Whether this process started in this namespace."""
        return (self.device, self.inode) == _INITIAL_IDENTITY

    def entered(self) -> NamespaceSwitch:
        """Return a context manager that moves the calling thread into this namespace, and back on exit."""
        return NamespaceSwitch(self)

    def close(self) -> None:
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1

    def __enter__(self) -> Namespace:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"Namespace({self.ref}, net:[{self.inode}])"


class NamespaceSwitch:
    """A context manager that moves the calling thread into a namespace, and back on exit.

    Raises PermissionMissing if the thread lacks CAP_SYS_ADMIN.
    """

    __slots__ = ("_namespace", "_previous_fd")

    def __init__(self, namespace: Namespace) -> None:
        self._namespace = namespace
        self._previous_fd = -1

    def __enter__(self) -> Namespace:
        if not self._namespace.is_current:
            previous_fd = os.open(CURRENT_NAMESPACE_PATH, os.O_RDONLY | os.O_CLOEXEC)
            try:
                _enter_netns(self._namespace.fd, self._namespace.ref)
            except BaseException:
                os.close(previous_fd)
                raise
            self._previous_fd = previous_fd
        return self._namespace

    def __exit__(self, *_: object) -> None:
        if self._previous_fd >= 0:
            previous_fd = self._previous_fd
            self._previous_fd = -1
            try:
                _enter_netns(previous_fd, ref=CURRENT_NAMESPACE)  # ref appears only in error messages
            finally:
                os.close(previous_fd)


def open_namespace(ref: NamespaceRef = CURRENT_NAMESPACE) -> Namespace:
    """Open a network namespace.

    Raises NamespaceError if it does not exist or is not a network namespace, and PermissionMissing if access is denied.
    """
    path = _namespace_path(ref)
    try:
        # O_PATH has no side effects. A normal open could block on a FIFO or activate a device.
        path_fd = os.open(path, os.O_PATH | os.O_CLOEXEC)
    except (FileNotFoundError, NotADirectoryError, ProcessLookupError) as error:
        raise NamespaceError(
            _not_found_message(ref, path), hint="list namespaces with `ip netns list` or `lsns -t net`"
        ) from error
    except PermissionError as error:
        raise _permission_error(ref) from error
    except (OSError, ValueError) as error:
        raise NamespaceError(f"cannot open {ref}: {describe_error(error)}") from error
    try:
        # All namespace files are on one file system (nsfs), so compare the device with a known namespace file.
        if os.fstat(path_fd).st_dev != os.stat(CURRENT_NAMESPACE_PATH).st_dev:
            raise NamespaceError(
                f"{path} is not a namespace", hint="check the path; the file may be left over from a deleted namespace"
            )
        fd = os.open(f"/proc/self/fd/{path_fd}", os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    except PermissionError as error:
        raise _permission_error(ref) from error
    finally:
        os.close(path_fd)
    try:
        namespace_type = _namespace_type(fd)
        if namespace_type != CLONE_NEWNET:
            raise NamespaceError(
                f"{path} is a {NAMESPACE_TYPES.get(namespace_type, 'different')} namespace, not a network namespace"
            )
        return Namespace(ref, fd)
    except BaseException:
        os.close(fd)
        raise


def _namespace_type(fd: int) -> int:
    try:
        return fcntl.ioctl(fd, NS_GET_NSTYPE)
    except OSError as error:
        if error.errno != errno.ENOTTY:
            raise
        # A 64-bit Linux 6.1 doesn't answer a 32-bit program. setns still refuses to enter any other type.
        return CLONE_NEWNET


def in_initial_namespace() -> bool:
    """Return whether the calling thread is in the namespace that this process started in."""
    return _identity(CURRENT_NAMESPACE_PATH) == _INITIAL_IDENTITY


def missing_capabilities(required: tuple[str, ...]) -> tuple[str, ...]:
    """Return the required capabilities that are not in this thread's effective set."""
    with open("/proc/thread-self/status", encoding="utf-8", errors="replace") as file:
        effective = next((int(line.split()[1], 16) for line in file if line.startswith("CapEff:")), 0)
    return tuple(name for name in required if not effective & (1 << CAPABILITIES[name]))


def require_capabilities(required: tuple[str, ...], action: str) -> None:
    """Raise PermissionMissing, such as "<action> needs CAP_NET_ADMIN", if a required capability is missing."""
    missing = missing_capabilities(required)
    if missing:
        raise PermissionMissing(
            f"{action} needs {' and '.join(missing)}", hint="run meshnet as root, or grant the capability"
        )


def _advice_for_root(message: str) -> str:
    """Return what root can do about the permission error ``message``, or "" if this process is not root."""
    if os.geteuid() != 0:
        return ""
    is_file_error = "Permission denied" in message  # EACCES, whereas other capability checks fail with EPERM
    usual = ("CAP_DAC_OVERRIDE",) if is_file_error else ("CAP_NET_ADMIN", "CAP_SYS_ADMIN")
    required = tuple(name for name in CAPABILITIES if name in message) or usual
    try:
        missing = missing_capabilities(required)
    except OSError:  # /proc is not mounted
        missing = required
    if not missing:
        return "this process is already root; check whether a user namespace, seccomp, AppArmor or SELinux confines it"
    flags = " ".join(f"--cap-add {name.removeprefix('CAP_')}" for name in missing)
    return (
        f"this process is root but lacks {' and '.join(missing)}; "
        f"start its container with `{flags}`, or use securityContext.capabilities in Kubernetes"
    )


MeshnetError.advice_for_root = _advice_for_root


def create(name: str) -> None:
    """Create a named network namespace with ``ip netns add``. Raises NamespaceError if the name is taken."""
    ref = NamespaceRef("name", name)
    require_capabilities(("CAP_SYS_ADMIN",), f"creating the network namespace {name}")
    if os.access(_namespace_path(ref), os.F_OK):
        raise NamespaceError(f"network namespace {name} already exists")
    _ip_netns("add", name)


def create_anonymous() -> Namespace:
    """Create an unnamed network namespace. The kernel frees it when the handle is closed or this process dies."""
    previous_fd = os.open(CURRENT_NAMESPACE_PATH, os.O_RDONLY | os.O_CLOEXEC)
    try:
        unshare(CLONE_NEWNET)
        try:
            return Namespace(
                NamespaceRef("path", CURRENT_NAMESPACE_PATH),
                os.open(CURRENT_NAMESPACE_PATH, os.O_RDONLY | os.O_CLOEXEC),
            )
        finally:
            setns(previous_fd, CLONE_NEWNET)
    except PermissionError as error:
        raise PermissionMissing(
            "creating a network namespace needs CAP_SYS_ADMIN", hint="run meshnet as root"
        ) from error
    finally:
        os.close(previous_fd)


def delete(name: str) -> None:
    """Delete a named namespace. The kernel frees it once no process, socket or open file refers to it."""
    if not os.access(_namespace_path(NamespaceRef("name", name)), os.F_OK):
        raise NamespaceError(f"network namespace {name} not found")
    _ip_netns("delete", name)


def _ip_netns(verb: str, name: str) -> None:
    result = run(("ip", "netns", verb, name))
    if not result.ok:
        raise NamespaceError(f"`ip netns {verb} {name}` failed: {result.err.strip()}")


def _is_valid_name(name: str) -> bool:
    """Return whether ``name`` is printable and is a valid namespace name for ``ip netns``."""
    return 0 < len(name.encode()) <= 255 and name not in (".", "..") and "/" not in name and name.isprintable()


def _namespace_path(ref: NamespaceRef) -> str:
    if ref.kind == "current":
        return CURRENT_NAMESPACE_PATH
    if ref.kind == "pid":
        return f"/proc/{ref.text}/ns/net"
    if ref.kind == "path":
        return ref.text
    paths = [f"{directory}/{ref.text}" for directory in NETNS_DIRECTORIES]
    return next((path for path in paths if os.access(path, os.F_OK)), paths[0])


def _not_found_message(ref: NamespaceRef, path: str) -> str:
    if ref.kind == "pid":
        return f"process {ref.text} not found"
    if ref.kind == "name":
        return f"network namespace {ref.text} not found ({path} does not exist)"
    return f"network namespace {path} not found"


def _permission_error(ref: NamespaceRef) -> PermissionMissing:
    return PermissionMissing(f"opening the namespace of {ref} needs CAP_SYS_PTRACE", hint="run meshnet as root")


def _identity(path: str) -> tuple[int, int]:
    """Return the (device, inode) that identifies the namespace at ``path``, or (0, 0) if it is inaccessible."""
    try:
        status = os.stat(path)
    except OSError:  # /proc is not mounted; open_namespace reports that later
        return (0, 0)
    return (status.st_dev, status.st_ino)


_INITIAL_IDENTITY = _identity(CURRENT_NAMESPACE_PATH)


def _enter_netns(fd: int, ref: NamespaceRef) -> None:
    """Enter the network namespace ``fd``, converting OSError to a meshnet error that mentions ``ref``."""
    try:
        setns(fd, CLONE_NEWNET)
    except PermissionError as error:
        raise PermissionMissing(
            f"entering {ref} needs CAP_SYS_ADMIN", hint="run meshnet as root on the host"
        ) from error
    except OSError as error:
        raise NamespaceError(f"cannot enter {ref}: {error.strerror}") from error


def setns(fd: int, kind: int) -> None:
    """Move the calling thread into the namespace ``fd``. ``kind`` is a CLONE_NEW* flag. Raises OSError on failure."""
    _syscall("setns", fd, kind)


def unshare(flags: int) -> None:
    """Move the calling thread into new namespaces, given as CLONE_NEW* flags. Raises OSError on failure."""
    _syscall("unshare", flags)


def _syscall(name: str, *arguments: int) -> None:
    if hasattr(os, name):  # Python 3.12 and later
        getattr(os, name)(*arguments)
    else:
        libc.call(name, *arguments)
