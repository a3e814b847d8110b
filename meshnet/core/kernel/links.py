"""Configure a namespace's interfaces, addresses, routes, neighbours and sysctls, for labs and probes.

Each function enters the namespace only for the duration of the call, so no helper process is needed. All of them raise
ToolError if the kernel rejects a request.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import threading
from collections.abc import Iterator
from typing import Any

from meshnet.core.kernel import debug
from meshnet.core.kernel.modules import feature_error
from meshnet.core.kernel.netlink import rtnetlink
from meshnet.core.kernel.netlink.rtnetlink import InterfaceAddress
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.errors import ToolError
from meshnet.core.model.features import BRIDGES, INGRESS, VETH, CommandFeature

LOCAL_TABLE = 255
LAST_RULE_PRIORITY = 32765  # just before the main table, where `ip rule add` puts its first rule
IFA_F_NODAD = 0x02
"""From linux/if_addr.h. Without it, a new IPv6 address is tentative for a second and cannot be bound."""

INGRESS_QDISC = 0xFFFF0000
ETH_P_ALL = 3


_thread = threading.local()  # a pyroute2 handle belongs to the thread that opened it


@contextlib.contextmanager
def shared_handles() -> Iterator[dict[Namespace, Any]]:
    """Make the calls in a block or decorated function use one netlink handle per namespace.

    The handles are closed at its end, because they would keep their namespaces alive.
    """
    if hasattr(_thread, "handles"):
        yield _thread.handles
        return
    _thread.handles = {}
    try:
        yield _thread.handles
    finally:
        for handle in vars(_thread).pop("handles").values():
            handle.close()


@contextlib.contextmanager
def _netlink(namespace: Namespace, action: str, feature: CommandFeature | None = None) -> Iterator[Any]:
    from pyroute2 import IPRoute, NetlinkError  # slow, and commands that only read sysctls don't need it

    debug.log(f"{action} in {namespace.ref}")
    with namespace.entered(), shared_handles() as handles:
        if namespace not in handles:
            handles[namespace] = IPRoute(groups=0)
        try:
            yield handles[namespace]
        except NetlinkError as error:
            problem = f"cannot {action} in {namespace.ref}: {os.strerror(error.code)}"
            may_lack_module = error.code in (errno.EOPNOTSUPP, errno.ENOENT)
            raise (feature_error(feature, problem) if feature and may_lack_module else ToolError(problem)) from error


def add_veth(namespace: Namespace, name: str, peer_namespace: Namespace, peer: str) -> None:
    """Create a veth pair between two namespaces. Both interfaces start down and without addresses."""
    with _netlink(namespace, f"create the veth pair {name} and {peer}", VETH) as netlink:
        netlink.link("add", ifname=name, kind="veth", peer={"ifname": peer, "net_ns_fd": peer_namespace.fd})


def pass_on_ingress(namespace: Namespace, interface: str, other: str) -> None:
    """Make every frame that arrives on ``interface`` arrive on ``other`` instead. ``other`` is not changed."""
    with _netlink(namespace, f"pass frames from {interface} to {other}", INGRESS) as netlink:
        index = _interface_index(interface)
        action = {"kind": "mirred", "direction": "ingress", "action": "redirect", "ifindex": _interface_index(other)}
        netlink.tc("add", "ingress", index, INGRESS_QDISC)
        every_frame = {"protocol": ETH_P_ALL, "keys": ["0x0/0x0+0"], "target": 1}
        netlink.tc("add-filter", "u32", index, parent=INGRESS_QDISC, action=action, **every_frame)


def add_bridge(namespace: Namespace, name: str) -> None:
    """Create a bridge that forwards at once, including neighbour discovery."""
    with _netlink(namespace, f"create the bridge {name}", BRIDGES) as netlink:
        netlink.link("add", ifname=name, kind="bridge", br_forward_delay=0, br_mcast_snooping=0)


def join_bridge(namespace: Namespace, interface: str, bridge: str) -> None:
    with _netlink(namespace, f"add {interface} to {bridge}") as netlink:
        netlink.link("set", index=_interface_index(interface), master=_interface_index(bridge), state="up")


def delete_link(namespace: Namespace, interface: str) -> None:
    with _netlink(namespace, f"delete interface {interface}") as netlink:
        netlink.link("del", index=_interface_index(interface))


def bring_up(namespace: Namespace, *interfaces: str) -> None:
    """Bring the interfaces up."""
    with _netlink(namespace, f"bring up {', '.join(interfaces)}") as netlink:
        for interface in interfaces:
            netlink.link("set", index=_interface_index(interface), state="up")


def add_address(namespace: Namespace, interface: str, cidr: str) -> None:
    """Add an address such as ``10.0.0.1/24``. An IPv6 address is usable at once (no duplicate address detection)."""
    family, host, prefix = _split_cidr(cidr)
    with _netlink(namespace, f"add address {cidr} to {interface}") as netlink:
        flags = {"flags": IFA_F_NODAD} if family == socket.AF_INET6 else {}
        netlink.addr("add", index=_interface_index(interface), address=host, prefixlen=prefix, family=family, **flags)


def add_route(namespace: Namespace, destination: str, *, via: str = "", dev: str = "") -> None:
    """Add a route via a gateway, an interface or both. ``destination`` is a CIDR, ``default`` or ``default6``."""
    family = socket.AF_INET6 if ":" in destination + via or destination == "default6" else socket.AF_INET
    default_cidr = "::/0" if family == socket.AF_INET6 else "0.0.0.0/0"
    cidr = default_cidr if destination in ("", "default", "default6") else destination
    with _netlink(namespace, f"add a route to {destination}") as netlink:
        options: dict[str, Any] = {"family": family, "dst": cidr}
        if via:
            options["gateway"] = via
        elif family == socket.AF_INET:
            options["scope"] = "link"  # or it could not lead to a gateway
        if dev:
            options["oif"] = _interface_index(dev)
        netlink.route("add", **options)


def add_local_route(namespace: Namespace, cidr: str, *, table: int = LOCAL_TABLE, mark: int | None = None) -> None:
    """Deliver a whole network locally. With ``mark``, also add the policy rule that selects ``table``."""
    family, _, _ = _split_cidr(cidr)
    with _netlink(namespace, f"add a local route to {cidr}") as netlink:
        netlink.route(
            "add", family=family, dst=cidr, type="local", scope="host", oif=_interface_index("lo"), table=table
        )
        if mark is not None:
            netlink.rule("add", family=family, fwmark=mark, table=table, priority=LAST_RULE_PRIORITY)


def add_neighbour(namespace: Namespace, interface: str, address: str, mac: str) -> None:
    """Add a permanent neighbour entry, so that the first packet needs no ARP or neighbour discovery."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with _netlink(namespace, f"add neighbour {address} on {interface}") as netlink:
        index = _interface_index(interface)
        netlink.neigh("replace", dst=address, lladdr=mac, ifindex=index, family=family, state="permanent")


def interface_names(namespace: Namespace) -> tuple[str, ...]:
    with _netlink(namespace, "list interfaces") as netlink:
        return tuple(interface.get("ifname") for interface in netlink.link("dump"))


def mac_address(namespace: Namespace, interface: str) -> str:
    with _netlink(namespace, f"inspect interface {interface}") as netlink:
        replies = netlink.link("get", index=_interface_index(interface))
        return str(replies[0].get("address"))


def set_mac_address(namespace: Namespace, interface: str, mac: str) -> None:
    with _netlink(namespace, f"set the MAC address of {interface}") as netlink:
        netlink.link("set", index=_interface_index(interface), address=mac)


def addresses(namespace: Namespace) -> tuple[InterfaceAddress, ...]:
    """Return all IPv4 and IPv6 addresses in a namespace, including loopback addresses."""
    with namespace.entered():
        return (*rtnetlink.addresses(4), *rtnetlink.addresses(6))


def write_sysctl(namespace: Namespace, key: str, value: str | int) -> None:
    """Set a sysctl such as ``net.ipv4.ip_forward`` in a namespace."""
    debug.log(f"set {key}={value} in {namespace.ref}")
    try:
        with namespace.entered(), open(_sysctl_path(key), "w", encoding="utf-8") as file:
            file.write(f"{value}\n")
    except OSError as error:
        raise ToolError(f"cannot set {key} to {value} in {namespace.ref}: {error.strerror}") from error


def read_sysctl(namespace: Namespace, key: str) -> str:
    """Return the value of a sysctl in a namespace."""
    try:
        with namespace.entered(), open(_sysctl_path(key), encoding="utf-8") as file:
            return file.read().strip()
    except OSError as error:
        raise ToolError(f"cannot read {key} in {namespace.ref}: {error.strerror}") from error


def disable_ipv6_autoconf(namespace: Namespace) -> None:
    """Turn off duplicate address detection and ignore router advertisements on interfaces created from now on."""
    for scope in ("all", "default"):
        write_sysctl(namespace, f"net.ipv6.conf.{scope}.accept_dad", 0)
        write_sysctl(namespace, f"net.ipv6.conf.{scope}.accept_ra", 0)


def _sysctl_path(key: str) -> str:
    """Return a sysctl's path. Use slashes in ``key`` if an interface name contains dots, as VLAN names do."""
    return "/proc/sys/" + (key if "/" in key else key.replace(".", "/"))


def _split_cidr(cidr: str) -> tuple[int, str, int]:
    """Split ``ADDRESS[/PREFIX]`` into (socket family, address, prefix length)."""
    host, _, prefix = cidr.partition("/")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    max_prefix = 128 if family == socket.AF_INET6 else 32
    return family, host, int(prefix) if prefix else max_prefix


def _interface_index(interface: str) -> int:
    try:
        return socket.if_nametoindex(interface)
    except OSError as error:
        raise ToolError(f"interface {interface} not found") from error
