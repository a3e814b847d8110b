"""Build the lab's network: a client and a pod joined by a veth pair, or several pods on a node's bridge.

Each host is a network namespace. By default it is unnamed and disappears when this process exits. Sysctls that new
namespaces inherit are reset, so that scenarios behave the same on every machine.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from meshnet.kernel import links, netns
from meshnet.kernel.netns import Namespace
from meshnet.kernel.process.run import run
from meshnet.model.cidr import Family
from meshnet.model.errors import InvalidValue, ToolError

APPLICATION_UID = 1000


Shape = Literal["veth", "node"]
FAMILIES: tuple[Family, ...] = (4, 6)
PREFIX_LENGTH: dict[Family, int] = {4: 24, 6: 64}
ADDRESSES: dict[str, dict[Family, str]] = {
    "node": {4: "10.244.9.1", 6: "fd00:244:9::1"},
    "pod": {4: "10.244.9.10", 6: "fd00:244:9::10"},
    "second-pod": {4: "10.244.9.11", 6: "fd00:244:9::11"},
    "third-pod": {4: "10.244.9.12", 6: "fd00:244:9::12"},
    "client": {4: "10.244.9.20", 6: "fd00:244:9::20"},
    "service": {4: "10.96.9.80", 6: "fd00:96:9::80"},
    "remote": {4: "203.0.113.9", 6: "2001:db8:1::9"},
    "resolver": {4: "203.0.113.53", 6: "2001:db8:1::53"},
    "client-second": {4: "10.245.9.20", 6: "fd00:245:9::20"},
    "pod-second": {4: "10.245.9.10", 6: "fd00:245:9::10"},
    "guest-gateway": {4: "172.30.9.1", 6: "fd00:30:9::1"},
    "guest": {4: "172.30.9.2", 6: "fd00:30:9::2"},
    "loopback": {4: "127.0.0.1", 6: "::1"},
    "passthrough": {4: "127.0.0.6", 6: "::6"},
}
"""The lab's addresses by name. The outcomes in history.yaml contain some of them."""

GUEST_CIDR: dict[Family, str] = {4: "172.30.9.0/24", 6: "fd00:30:9::/64"}
EXTERNAL_NAMES: tuple[str, ...] = ("remote", "resolver")
"""These addresses are on the client's lo, so that the client also plays the rest of the internet."""

ZEROED_SYSCTLS = (
    *(f"net/ipv4/conf/{scope}/rp_filter" for scope in ("all", "default", "lo")),
    *(f"net/ipv4/conf/{scope}/route_localnet" for scope in ("all", "default", "lo")),
    *(f"net/ipv4/conf/{scope}/src_valid_mark" for scope in ("all", "default", "lo")),
    "net/ipv4/ip_forward",
    "net/ipv4/ip_nonlocal_bind",
    "net/bridge/bridge-nf-call-iptables",
    "net/bridge/bridge-nf-call-ip6tables",
)
"""Set to 0 in every namespace. The IPv4 sysctls would be inherited from the host (devconf_inherit_init_net). The
bridge sysctls would send bridged packets through the node's iptables if the host has loaded br_netfilter."""

HOSTS_BY_SHAPE: dict[Shape, tuple[str, ...]] = {
    "veth": ("client", "pod"),
    "node": ("client", "pod", "node", "second-pod"),
}


@dataclass(frozen=True, slots=True)
class Layout:
    """The namespaces and interfaces that a scenario needs.

    ``second_interface`` adds eth1 between the client and the pod. ``guest`` adds a simulated VM behind the pod.
    """

    shape: Shape = "veth"
    second_interface: bool = False
    guest: bool = False
    third_pod: bool = False

    def __post_init__(self) -> None:
        if self.third_pod and self.shape != "node":
            raise InvalidValue(
                "topology.thirdPod does not work with the 'veth' topology", "set topology.shape to 'node'"
            )

    @property
    def namespaces(self) -> tuple[str, ...]:
        """The names of the namespaces to create."""
        third_pod = ("third-pod",) if self.third_pod else ()
        guest = ("guest",) if self.guest else ()
        return HOSTS_BY_SHAPE[self.shape] + third_pod + guest


class Topology:
    """A context manager that creates and connects the lab's namespaces, and deletes them on exit.

    With a ``prefix``, the namespaces get names and appear in ``ip netns``. Creating them needs root or a user
    namespace. Raises ToolError if an ``ip`` command fails.
    """

    def __init__(self, layout: Layout, prefix: str = "") -> None:
        self.layout = layout
        self._prefix = prefix
        self._stack = contextlib.ExitStack()
        self.namespaces: dict[str, Namespace] = {}

    def __getitem__(self, host_name: str) -> Namespace:
        return self.namespaces[host_name]

    @property
    def pod(self) -> Namespace:
        return self.namespaces["pod"]

    @property
    def client(self) -> Namespace:
        return self.namespaces["client"]

    def __enter__(self) -> Topology:
        try:
            for host_name in self.layout.namespaces:
                self.namespaces[host_name] = self._stack.enter_context(self._create_namespace(host_name))
            for namespace in self.namespaces.values():
                _initialise_namespace(namespace)
            if self.layout.shape == "node":
                self._connect_via_bridge()
            else:
                self._connect_directly()
            if self.layout.second_interface:
                self._add_second_interface()
            if self.layout.guest:
                self._add_guest()
        except BaseException:
            self.__exit__(None, None, None)
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()
        self.namespaces = {}

    def _create_namespace(self, host_name: str) -> Namespace:
        """Create the namespace for one host. It is unnamed unless the topology has a prefix."""
        if not self._prefix:
            return netns.create_anonymous()
        name = f"{self._prefix}{host_name}"
        netns.create(name)
        self._stack.callback(_try_delete_namespace, name)
        return netns.open_namespace(netns.namespace_ref(name))

    def _connect_directly(self) -> None:
        """Connect the client and the pod with a veth pair, and make the client the pod's default gateway."""
        links.add_veth(self.client, "eth0", self.pod, "eth0")
        for host_name in ("client", "pod"):
            run_ip_batch(
                self[host_name],
                [*_interface_commands("eth0", ADDRESSES[host_name]), *_external_address_commands(host_name)],
            )
        run_ip_batch(self.pod, _default_route_commands(ADDRESSES["client"]))

    def _connect_via_bridge(self) -> None:
        """Connect the client and the pods to a bridge on the node, and make the node their default gateway."""
        node = self["node"]
        bridged_hosts = [host_name for host_name in self.layout.namespaces if host_name not in ("node", "guest")]
        run_ip_batch(node, ["link add br0 type bridge forward_delay 0 mcast_snooping 0"])
        for host_name in bridged_hosts:
            bridge_port = f"to-{host_name}"
            links.add_veth(node, bridge_port, self[host_name], "eth0")
            run_ip_batch(node, [f"link set {bridge_port} master br0 up"])
            run_ip_batch(
                self[host_name],
                [*_interface_commands("eth0", ADDRESSES[host_name]), *_external_address_commands(host_name)],
            )
        run_ip_batch(node, _interface_commands("br0", ADDRESSES["node"]))
        # The client's namespace also has the addresses that represent hosts outside the cluster.
        external_routes = [
            f"route add {ADDRESSES[host_name][family]} via {ADDRESSES['client'][family]}"
            for host_name in EXTERNAL_NAMES
            for family in FAMILIES
        ]
        run_ip_batch(node, external_routes)
        for key in ("net/ipv4/ip_forward", "net/ipv6/conf/all/forwarding"):
            links.write_sysctl(node, key, 1)
        for host_name in bridged_hosts:
            run_ip_batch(self[host_name], _default_route_commands(ADDRESSES["node"]))

    def _add_second_interface(self) -> None:
        """Connect the client and the pod with a second veth pair, eth1."""
        links.add_veth(self.client, "eth1", self.pod, "eth1")
        run_ip_batch(self.client, _interface_commands("eth1", ADDRESSES["client-second"]))
        run_ip_batch(self.pod, _interface_commands("eth1", ADDRESSES["pod-second"]))

    def _add_guest(self) -> None:
        """Attach a simulated VM to a bridge in the pod, as KubeVirt does. The pod routes its traffic without NAT."""
        links.add_veth(self.pod, "tap0", self["guest"], "eth0")
        bridge = ["link add k6t-eth0 type bridge forward_delay 0 mcast_snooping 0", "link set tap0 master k6t-eth0 up"]
        run_ip_batch(self.pod, [*bridge, *_interface_commands("k6t-eth0", ADDRESSES["guest-gateway"])])
        run_ip_batch(self["guest"], _interface_commands("eth0", ADDRESSES["guest"]))
        run_ip_batch(self["guest"], _default_route_commands(ADDRESSES["guest-gateway"]))
        for key in ("net/ipv4/ip_forward", "net/ipv6/conf/all/forwarding"):
            links.write_sysctl(self.pod, key, 1)
        gateway = self["node"] if self.layout.shape == "node" else self.client
        run_ip_batch(gateway, [f"route add {GUEST_CIDR[family]} via {ADDRESSES['pod'][family]}" for family in FAMILIES])


def run_ip_batch(namespace: Namespace, lines: Iterable[str]) -> None:
    """Run ``ip`` commands in a namespace, with one process per address family. Raises ToolError on failure.

    IPv4 commands run first. A command counts as IPv6 if it contains a colon.
    """
    commands = list(lines)
    for family in FAMILIES:
        batch = [line for line in commands if (":" in line) == (family == 6)]
        if batch:
            with namespace.entered():
                result = run(["ip", f"-{family}", "-batch", "-"], text="\n".join(batch) + "\n")
            if not result.ok:
                raise ToolError(
                    f"cannot set up the lab's network, because one of these ip commands failed: {'; '.join(batch)}",
                    detail=result.err,
                )


def address(name: str, family: Family) -> str:
    """Return the lab address with the given name, such as ``pod`` or ``client``."""
    return ADDRESSES[name][family]


def address_name(ip_address: str) -> str:
    """Return the name of a lab address, such as ``client``. An unknown address is returned unchanged."""
    for name, addresses in ADDRESSES.items():
        if ip_address in addresses.values():
            return name
    return ip_address


def _interface_commands(link: str, addresses: dict[Family, str]) -> list[str]:
    """Return the ``ip`` commands that bring an interface up and assign its addresses."""
    lines = [
        f"addr add {addresses[4]}/{PREFIX_LENGTH[4]} dev {link}",
        f"addr add {addresses[6]}/{PREFIX_LENGTH[6]} dev {link} nodad",
    ]
    return [f"link set {link} up", *lines]


def _external_address_commands(host_name: str) -> list[str]:
    """Return the ``ip`` commands that add the simulated internet addresses to lo.

    The client's namespace also acts as the internet, so the result is [] for any other host.
    """
    if host_name != "client":
        return []
    return [f"addr add {ADDRESSES[name][4]}/32 dev lo" for name in EXTERNAL_NAMES] + [
        f"addr add {ADDRESSES[name][6]}/128 dev lo nodad" for name in EXTERNAL_NAMES
    ]


def _default_route_commands(gateway: dict[Family, str]) -> list[str]:
    return [f"route add default via {gateway[4]}", f"route add default via {gateway[6]}"]


def _initialise_namespace(namespace: Namespace) -> None:
    """Reset a new namespace's sysctls to known values and bring lo up."""
    links.disable_ipv6_autoconf(namespace)
    with namespace.entered():
        for key in ZEROED_SYSCTLS:
            with contextlib.suppress(FileNotFoundError):
                fd = os.open(f"/proc/sys/{key}", os.O_WRONLY)
                with contextlib.closing(os.fdopen(fd, "w")) as file:
                    file.write("0\n")
    run_ip_batch(namespace, ["link set lo up"])


def _try_delete_namespace(name: str) -> None:
    with contextlib.suppress(Exception):
        netns.delete(name)
