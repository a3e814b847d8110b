"""Gather the facts about the current network namespace that are needed to compile a spec."""

from __future__ import annotations

import os

from meshnet.core.kernel.netlink.rtnetlink import addresses
from meshnet.core.kernel.netns import NamespaceRef
from meshnet.core.kernel.process.container_files import read_file
from meshnet.core.model.cidr import Cidr, Family, parse_address
from meshnet.core.model.errors import InvalidValue
from meshnet.core.model.facts import MAX_RESOLVERS, Facts

MAX_SOCKET_LIST_BYTES = 16 << 20
LISTENING = b"00010000"


def gather_facts(ref: NamespaceRef) -> Facts:
    """Return the namespace's address families, whether other hosts can reach it, and its DNS resolvers.

    IPv4 is always included. IPv6 is included if any interface has an IPv6 address. ``ref`` must refer to the current
    namespace, and is only used to locate its resolv.conf.
    """
    ipv4 = addresses(4)
    ipv6 = addresses(6)
    families: tuple[Family, ...] = (4, 6) if ipv6 else (4,)
    resolv_conf_path, resolv_conf = _read_resolv_conf(ref)
    return Facts(
        families,
        global_ipv4=any(address.is_reachable for address in ipv4),
        global_ipv6=any(address.is_reachable for address in ipv6),
        resolvers=_parse_nameservers(resolv_conf),
        resolvers_from=resolv_conf_path,
    )


def read_mark_sysctls() -> tuple[str, ...]:
    """Return the enabled sysctls that apply an arriving packet's mark to the route back to its sender."""
    try:
        interfaces = sorted(set(os.listdir("/proc/sys/net/ipv4/conf")) - {"lo"})
    except OSError:
        interfaces = []
    paths = [f"net/ipv4/conf/{name}/src_valid_mark" for name in interfaces]
    paths += ["net/ipv4/tcp_fwmark_accept", "net/ipv4/fwmark_reflect", "net/ipv6/fwmark_reflect"]
    as_sysctl_name = str.maketrans("/.", "./")
    return tuple(path.translate(as_sysctl_name) for path in paths if _is_sysctl_enabled(path))


def _is_sysctl_enabled(path: str) -> bool:
    try:
        with open(f"/proc/sys/{path}", "rb", buffering=0) as file:
            return file.read().strip() != b"0"
    except OSError:
        return False


def runs_systemd() -> bool:
    """Return whether systemd listens in the current network namespace, whichever mount namespace it is in."""
    try:
        with open("/proc/thread-self/net/unix", "rb") as file:
            listing = file.read(MAX_SOCKET_LIST_BYTES)
    except FileNotFoundError:  # a kernel without Unix sockets
        return False
    # A connection to the socket has the same path, and belongs to its client's namespace.
    lines = (line for line in listing.split(b"\n") if line.endswith(b" /run/systemd/private"))
    return any(line.split()[3:4] == [LISTENING] for line in lines)


def needs_next_hops() -> bool:
    """Return whether systemd-networkd runs here. Elsewhere, a nexthop object would not outlast a loss of carrier."""
    try:
        with open("/proc/sys/net/ipv4/nexthop_compat_mode", "rb") as file:
            if file.read().strip() == b"0":  # the kernel would not list the route's gateway
                return False
    except FileNotFoundError:  # before Linux 5.8, it always does
        pass
    namespace = os.stat("/proc/thread-self/ns/net")
    for pid in filter(str.isdigit, os.listdir("/proc")):
        try:
            with open(f"/proc/{pid}/comm", "rb") as file:
                if file.read() == b"systemd-network\n" and os.path.samestat(os.stat(f"/proc/{pid}/ns/net"), namespace):
                    return True
        except OSError:  # the process has exited, or is not ours to inspect
            continue
    return False


def _read_resolv_conf(ref: NamespaceRef) -> tuple[str, str]:
    """Return the path and the text of the resolv.conf that processes of the namespace use."""
    if ref.kind == "pid":
        root = f"/proc/{ref.text}/root"
        return f"{root}/etc/resolv.conf", _read_or_empty(root, "/etc/resolv.conf")
    if ref.kind == "name":  # ip-netns(8) mounts this file over /etc/resolv.conf
        path = f"/etc/netns/{ref.text}/resolv.conf"
        if text := _read_or_empty("/", path):
            return path, text
    return "/etc/resolv.conf", _read_or_empty("/", "/etc/resolv.conf")


def _parse_nameservers(text: str) -> tuple[Cidr, ...]:
    """Return the distinct ``nameserver`` addresses in a resolv.conf, ignoring any ``%interface`` suffix."""
    resolvers: list[Cidr] = []
    for line in text.splitlines():
        fields = line.split()
        if len(fields) < 2 or fields[0] != "nameserver":
            continue
        try:
            family, address = parse_address(fields[1].partition("%")[0])
        except InvalidValue:
            continue  # the resolver library also skips invalid lines
        cidr = Cidr(family, address, 32 if family == 4 else 128)
        if cidr not in resolvers:
            resolvers.append(cidr)
        if len(resolvers) == MAX_RESOLVERS:
            break
    return tuple(resolvers)


def _read_or_empty(root: str, path: str) -> str:
    try:
        return read_file(root, path).decode("utf-8", "replace")
    except OSError:
        return ""
