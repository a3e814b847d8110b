"""Find out whether systemd-resolved or nscd looks names up for the local senders of a spec, past its rules."""

from __future__ import annotations

import contextlib
import enum
import os
import re
import socket
import struct
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from meshnet.core.compiler.intent.policy import Policy
from meshnet.core.compiler.meaning import selects
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.decision import decide_query
from meshnet.core.model.errors import MeshnetError, describe_error
from meshnet.core.model.flow import Flow
from meshnet.core.model.name_policy import SenderGroup, Treatment
from meshnet.core.model.observed.lookup_bypass import LookupBypass
from meshnet.core.model.own_proxy import DNS_PORT
from meshnet.core.model.text import printable
from meshnet.host.store_format import Stored
from meshnet.host.stored_facts import stored_policy

NSS_CONFIG = Path("/etc/nsswitch.conf")
NSCD_SOCKET = Path("/run/nscd/socket")
RESOLVED_SOCKET = Path("/run/systemd/resolve/io.systemd.Resolve")
TIMEOUT_SECONDS = 1.0

NSCD_REQUEST = struct.pack("=3i10s", 2, 4, 10, b"localhost")
"""The version, GETHOSTBYNAME, the size of the key, and the key (nscd-client.h in glibc)."""

NSCD_REPLY = struct.Struct("=4xi")
NSCD_DISABLED = -1
ENDS_AT_REFUSAL = re.compile(r"(?i)(?:(?<!!)NOTFOUND|!UNAVAIL|!TRYAGAIN)\s*=\s*return")
SYSTEM_UIDS = (0, 101, 999)
UNLISTED_NAME = "?"

LEAVE_RESOLVE = f"Remove `resolve` and its [...] from the hosts line of {NSS_CONFIG}, and restart those programs"
STOP_RESOLVED = (
    "Ordinary programs aren't affected. To close the leak, list your name servers in /etc/resolv.conf, and run "
    "`systemctl mask --now systemd-resolved`"
)
DISABLE_NSCD = "Set `enable-cache hosts no` in /etc/nscd.conf, and restart nscd"


class Use(enum.Enum):
    """When local programs ask a service."""

    ALWAYS = enum.auto()
    FOR_REFUSED_NAMES = enum.auto()
    ON_PURPOSE = enum.auto()
    """libc doesn't ask it, or that is unknown."""


class Service(NamedTuple):
    name: str
    socket: Path
    use: Use
    remedy: str


def read_bypasses(namespace: Namespace, stored: Stored) -> tuple[LookupBypass, ...]:
    """Return ``find_bypasses`` for the stored specs. If that fails, the result says so, and is no fault."""
    if not any(map(os.path.exists, (RESOLVED_SOCKET, NSCD_SOCKET))):
        return ()
    try:
        return tuple(find_bypasses(namespace, stored_policy(namespace, stored.specs)))
    except (MeshnetError, OSError) as error:
        summary = printable(f"cannot check systemd-resolved and nscd: {describe_error(error)}", 300)
        return (LookupBypass("", False, summary, f"Check that the hosts line of {NSS_CONFIG} uses neither"),)


def find_bypasses(namespace: Namespace, policy: Policy) -> Iterator[LookupBypass]:
    """Yield each service for each spec that has rules for the names of local senders. Raises OSError."""
    groups = {
        name: [group for group in proxy.groups() if group.is_local and group.uses_names]
        for name, proxy in policy.proxies.items()
    }
    if not any(groups.values()):
        return
    for service in _running_services():
        is_inside = _listens_in(namespace, service.socket)
        shares_files = namespace.ref.kind in ("current", "name")  # a container has its own /etc and /run
        is_fault = service.use is not Use.ON_PURPOSE
        if not (is_inside or (shares_files and is_fault)):
            continue
        for spec in filter(groups.get, groups):
            if not (is_inside and _selects_services(policy, spec)):
                yield LookupBypass(spec, is_fault, _summary(spec, groups[spec], service), service.remedy)


def _summary(spec: str, groups: Sequence[SenderGroup], service: Service) -> str:
    if service.use is Use.ON_PURPOSE:
        return f"DNS leak: the local programs that {spec} selects can still send any name out through {service.name}"
    if service.use is Use.FOR_REFUSED_NAMES:
        return f"DNS leak: local programs look up the names that {spec} refuses through {service.name}, and get them"
    is_allowlist = any(decide_query(group, UNLISTED_NAME).treatment is Treatment.REJECT for group in groups)
    consequence = "its allowed names are blocked too" if is_allowlist else "its rules for names don't apply to them"
    return (
        f"local programs look names up through {service.name}, past {spec}. "
        f"Every name reaches the resolver (a DNS leak), and {consequence}"
    )


def _selects_services(policy: Policy, spec: str) -> bool:
    """Return whether all local users have the same rules, which then also take a service's own queries."""
    proxy = policy.proxies[spec]
    exempt = policy.hosts[spec].proxy
    local = [selector for selector in policy.senders() if selector.direction == "out"]
    flows = [Flow("out", 4, "udp", 0, 0, port=DNS_PORT, interface="eth0", uid=uid, gid=uid) for uid in SYSTEM_UIDS]
    has_one_group = sum(group.is_local for group in proxy.groups()) == 1
    has_exemptions = bool(exempt.users or exempt.groups or exempt.cgroups)
    selects_all = all(selects(selector, flow) for selector in local for flow in flows)
    return has_one_group and selects_all and not has_exemptions


def _running_services() -> Iterator[Service]:
    if _may_listen(RESOLVED_SOCKET):
        if (use := _use_of_resolved()) is not Use.ON_PURPOSE:
            yield Service("systemd-resolved", RESOLVED_SOCKET, use, LEAVE_RESOLVE)
        else:
            yield Service("systemd-resolved, as `resolvectl query` does", RESOLVED_SOCKET, use, STOP_RESOLVED)
    if _may_listen(NSCD_SOCKET):
        serves_hosts = _nscd_serves_hosts()
        if serves_hosts is None:
            yield Service("nscd, unless its cache for hosts is off", NSCD_SOCKET, Use.ON_PURPOSE, DISABLE_NSCD)
        elif serves_hosts:
            yield Service("nscd", NSCD_SOCKET, Use.ALWAYS, DISABLE_NSCD)


def _may_listen(path: Path) -> bool:
    """A service that has stopped may leave its socket behind."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as sock:
        try:
            sock.connect(str(path))
        except (FileNotFoundError, NotADirectoryError, ConnectionRefusedError):
            return False
        except OSError:  # it is busy, or closed to this user
            return os.path.lexists(path)
    return True


def _use_of_resolved() -> Use:
    """Return when libc asks systemd-resolved, by the order of the modules in nsswitch.conf(5)."""
    try:
        line = re.search(r"(?m)^\s*hosts\s*:([^#\n]*)", NSS_CONFIG.read_text(errors="replace"))
    except FileNotFoundError:
        line = None
    if line is None:
        return Use.ON_PURPOSE
    use = Use.ALWAYS
    for module, actions in re.findall(r"([\w-]+)\s*(\[[^]]*\])?", line[1]):
        if module == "resolve":
            return use
        if module == "dns":
            if ENDS_AT_REFUSAL.search(actions):
                break
            use = Use.FOR_REFUSED_NAMES
    return Use.ON_PURPOSE


def _nscd_serves_hosts() -> bool | None:
    """Ask nscd itself, because it reads its configuration only when it starts. None means unknown."""
    with contextlib.suppress(OSError, struct.error), socket.socket(socket.AF_UNIX) as sock:
        sock.settimeout(TIMEOUT_SECONDS)
        sock.connect(str(NSCD_SOCKET))
        sock.sendall(NSCD_REQUEST)
        return bool(NSCD_REPLY.unpack_from(sock.recv(4096))[0] != NSCD_DISABLED)
    return None


def _listens_in(namespace: Namespace, path: Path) -> bool:
    """Return whether a process in the namespace has bound the socket, perhaps as /var/run."""
    with namespace.entered(), Path("/proc/thread-self/net/unix").open(encoding="ascii", errors="replace") as listing:
        return any(line.endswith(f"{path}\n") for line in listing)
