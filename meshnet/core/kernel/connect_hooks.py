"""Find out whether an eBPF program replaces the destination of a pod's connections, as Cilium does for Services.

The program belongs to a cgroup, and may spare pods. So a child process joins the pod's cgroup and connects to a few
Services, with sockets in repair mode, which send no packet. The program also corrects getpeername(), so the real
destination comes from /proc. Kubernetes names the Services in each container's environment.
"""

from __future__ import annotations

import ctypes
import json
import os
import platform
import re
import socket
import struct
from collections.abc import Iterator, Sequence
from itertools import islice

from meshnet.core.kernel import cgroups, debug, libc
from meshnet.core.kernel.netlink.proc_sockets import peer_of
from meshnet.core.kernel.netns import Namespace
from meshnet.core.kernel.process.run import start_job
from meshnet.core.model.cidr import Family, format_address, parse_address
from meshnet.core.model.errors import InvalidValue, MeshnetError
from meshnet.core.model.observed.connect_hooks import MAX_REWRITES, ConnectHooks, Rewrite

Destination = tuple[Family, int, int]
"""A family, an address and a port."""

MAX_PROCESSES = 16
MAX_ENVIRONMENT_BYTES = 1 << 20
TIMEOUT_SECONDS = 5.0
SERVICE_VARIABLE = re.compile(rb"_PORT(?:_\d{1,5}_TCP)?=tcp://\[?([0-9a-fA-F.:]{2,45}?)\]?:(\d{1,5})\0")

# From linux/tcp.h and linux/bpf.h.
TCP_REPAIR = 19
SYS_BPF = {"x86_64": 321, "aarch64": 280, "riscv64": 280, "armv7l": 386, "i686": 357, "ppc64le": 361, "s390x": 351}
BPF_PROG_QUERY = 16
BPF_F_QUERY_EFFECTIVE = 1
CONNECT_ATTACH_TYPES = (10, 11)
QUERY = struct.Struct("=IIIIQI4x")
"""The cgroup, the attach type, two sets of flags, room for ids, and the number of programs."""


def read_connect_hooks(namespace: Namespace, pids: Sequence[int]) -> ConnectHooks:
    """Return what happens to the connections of these processes of a namespace."""
    pids = pids[:MAX_PROCESSES]
    hooks = {directory: _has_hook(directory) for directory in set(map(_cgroup_directory, pids or [os.getpid()]))}
    hooked = [directory for directory, has_hook in hooks.items() if has_hook]
    if not hooked and None not in hooks.values():
        return ConnectHooks()
    senders = [*pids, os.getpid()] if namespace.is_current else pids

    def job() -> bytes:
        services = _named_services(senders)
        if hooked:
            _join(hooked[0])
        with namespace.entered():
            return json.dumps([(service, _real_destination(service)) for service in services]).encode()

    results = []
    with debug.suppress(MeshnetError, OSError, ValueError):  # the pod's cgroup may be frozen
        results = json.loads(start_job("testing connect()", job, timeout=TIMEOUT_SECONDS).job_result())
    tried = [(service, backend) for service, backend in results if backend]
    rewrites = tuple(Rewrite(*service, *backend[1:]) for service, backend in tried if backend != service)
    return ConnectHooks(rewrites, is_untested=bool(hooked) and not tried)


def _join(cgroup: str) -> None:
    """Move this process to a cgroup. If that fails, it usually has the same hook from the root cgroup."""
    with debug.suppress(OSError), open(f"{cgroup}/cgroup.procs", "w", encoding="ascii") as file:
        file.write("0")


def _cgroup_directory(pid: int) -> str:
    """Return a process's cgroup, or the topmost one if that is out of sight, or "" without cgroup v2."""
    root = cgroups.mount_point()
    if root is None:
        return ""
    path = cgroups.of_process(pid) or ""
    is_visible = ".." not in path.split("/") and os.path.isdir(f"{root}/{path}")
    return f"{root}/{path}" if is_visible else root


def _has_hook(directory: str) -> bool | None:
    """Return whether a program sees connect() in a cgroup, or None if that can't be read."""
    try:
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError:
        return None
    try:
        return any(_count_programs(fd, attach_type) for attach_type in CONNECT_ATTACH_TYPES)
    except (OSError, KeyError):
        return None
    finally:
        os.close(fd)


def _count_programs(cgroup_fd: int, attach_type: int) -> int:
    # Newer kernels write further fields.
    query = ctypes.create_string_buffer(QUERY.pack(cgroup_fd, attach_type, BPF_F_QUERY_EFFECTIVE, 0, 0, 0), 128)
    libc.call("syscall", SYS_BPF[platform.machine()], BPF_PROG_QUERY, query, len(query))
    count: int = QUERY.unpack_from(query)[-1]
    return count


def _named_services(pids: Sequence[int]) -> list[Destination]:
    services = dict.fromkeys(service for pid in pids for service in _services_in_environment(pid))
    return list(islice(services, MAX_REWRITES))


def _services_in_environment(pid: int) -> Iterator[Destination]:
    try:
        with open(f"/proc/{pid}/environ", "rb") as file:
            environment = file.read(MAX_ENVIRONMENT_BYTES)
    except OSError:
        return
    for address, port in SERVICE_VARIABLE.findall(environment):
        with debug.suppress(InvalidValue):
            if 0 < int(port) < 1 << 16:
                yield (*parse_address(address.decode()), int(port))


def _real_destination(destination: Destination) -> Destination | None:
    """Return where a connection would go, or None if that can't be tried."""
    family, address, port = destination
    with debug.suppress(OSError), socket.socket(socket.AF_INET if family == 4 else socket.AF_INET6) as sock:
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
        sock.connect((format_address(family, address), port))
        if peer := peer_of(family, os.fstat(sock.fileno()).st_ino):
            return family, int.from_bytes(peer[0], "big"), peer[1]
    return None
