"""Build the lab's network: a client and a pod joined by a veth pair, or several pods on a node's bridge."""

from __future__ import annotations

import re
from dataclasses import dataclass
from ipaddress import ip_address as parse_ip
from typing import Literal, Self

from meshnet.core.kernel import links
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import Cidr, Family, format_address, parse_address
from meshnet.core.model.errors import InvalidValue
from meshnet.core.model.routing import MAIN_TABLE
from meshnet.lab.testbed.network import PREFIX_LENGTH as PREFIX_LENGTH
from meshnet.lab.testbed.network import Network

APPLICATION_UID = 1000


Shape = Literal["veth", "node"]
FAMILIES: tuple[Family, ...] = (4, 6)
ADDRESSES: dict[str, dict[Family, str]] = {
    "node": {4: "10.244.9.1", 6: "fd00:244:9::1"},
    "pod": {4: "10.244.9.10", 6: "fd00:244:9::10"},
    "second-pod": {4: "10.244.9.11", 6: "fd00:244:9::11"},
    "third-pod": {4: "10.244.9.12", 6: "fd00:244:9::12"},
    "client": {4: "10.244.9.20", 6: "fd00:244:9::20"},
    "backend": {4: "10.244.9.30", 6: "fd00:244:9::30"},
    "service": {4: "10.96.9.80", 6: "fd00:96:9::80"},
    "remote": {4: "203.0.113.9", 6: "2001:db8:1::9"},
    "resolver": {4: "203.0.113.53", 6: "2001:db8:1::53"},
    "client-second": {4: "10.245.9.20", 6: "fd00:245:9::20"},
    "pod-second": {4: "10.245.9.10", 6: "fd00:245:9::10"},
    "pod-tunnel": {4: "10.246.9.10", 6: "fd00:246:9::10"},
    "backend-tunnel": {4: "10.246.9.30", 6: "fd00:246:9::30"},
    "guest-gateway": {4: "172.30.9.1", 6: "fd00:30:9::1"},
    "guest": {4: "172.30.9.2", 6: "fd00:30:9::2"},
    "device": {4: "172.30.9.3", 6: "fd00:30:9::3"},
    "second-device": {4: "172.30.9.4", 6: "fd00:30:9::4"},
    "third-device": {4: "172.30.9.5", 6: "fd00:30:9::5"},
    "loopback": {4: "127.0.0.1", 6: "::1"},
    "passthrough": {4: "127.0.0.6", 6: "::6"},
}
"""The lab's addresses by name. The outcomes in history.yaml contain some of them."""

HOST_BY_ADDRESS = {
    **dict.fromkeys(("remote", "resolver", "client-second"), "client"),
    **dict.fromkeys(("service", "pod-second", "pod-tunnel", "guest-gateway", "loopback", "passthrough"), "pod"),
    "backend-tunnel": "backend",
}
"""The host that answers at each address that isn't named after it."""

POD_MAC = "02:00:00:00:09:10"
"""The pod's MAC address in a layout with a backend, for ``routing.replyMacs``."""

DEVICES = ("device", "second-device", "third-device")
GUEST_CIDR: dict[Family, str] = {4: "172.30.9.0/24", 6: "fd00:30:9::/64"}
EXTERNAL_NAMES: tuple[str, ...] = ("remote", "resolver")
"""These addresses are on the client's lo, so that the client also plays the rest of the internet."""

HOSTS_BY_SHAPE: dict[Shape, tuple[str, ...]] = {
    "veth": ("client", "pod"),
    "node": ("client", "pod", "node", "second-pod"),
}


def is_free_interface_name(name: str) -> bool:
    is_taken = name in ("lo", "eth0", "eth1", "tap0", "backend", *DEVICES)
    return not is_taken and re.fullmatch(r"\w[\w.-]{0,14}", name, re.ASCII) is not None


@dataclass(frozen=True, slots=True)
class Device:
    """Another client behind the pod. By default, it is on the guest's bridge and in its subnet.

    It stands in for the ``container`` of that name.
    """

    mac: str = ""
    interface: str = ""
    ipv4: str = ""
    ipv6: str = ""
    container: str = ""


@dataclass(frozen=True, slots=True)
class Layout:
    """The namespaces and interfaces that a scenario needs.

    ``second_interface`` adds eth1 between the client and the pod. ``guest`` adds a simulated VM behind the pod,
    on the bridge ``guest_interface``, and ``devices`` add more clients there. ``backend`` adds a host for the
    application, beside the pod. With ``tunnel``, the two reach each other through wg0.
    """

    shape: Shape = "veth"
    second_interface: bool = False
    guest: bool = False
    third_pod: bool = False
    backend: bool = False
    guest_interface: str = "k6t-eth0"
    devices: tuple[Device, ...] = ()
    tunnel: bool = False

    def __post_init__(self) -> None:
        for key, is_set in (("thirdPod", self.third_pod), ("backend", self.backend)):
            if is_set and self.shape != "node":
                raise InvalidValue(
                    f"topology.{key} does not work with the 'veth' topology", "set topology.shape to 'node'"
                )
        if not is_free_interface_name(self.guest_interface):
            raise InvalidValue(f"topology.guestInterface cannot be {self.guest_interface!r}", "use a name such as lan0")
        if self.tunnel and not self.backend:
            raise InvalidValue("topology.tunnel needs the backend", "set topology.backend to true")
        if self.devices and not self.guest:
            raise InvalidValue("topology.devices needs the guest's bridge", "set topology.guest to true")

    @property
    def named_devices(self) -> dict[str, Device]:
        return dict(zip(DEVICES, self.devices, strict=False))

    def addresses(self, host: str) -> dict[Family, str]:
        device = self.named_devices.get(host, Device())
        return {4: device.ipv4 or ADDRESSES[host][4], 6: device.ipv6 or ADDRESSES[host][6]}

    @property
    def namespaces(self) -> tuple[str, ...]:
        """The names of the namespaces to create."""
        third_pod = ("third-pod",) if self.third_pod else ()
        guest = ("guest", *self.named_devices) if self.guest else ()
        return HOSTS_BY_SHAPE[self.shape] + third_pod + guest + (("backend",) if self.backend else ())


class Topology(Network):
    """The network of a layout, built on entry. With a ``prefix``, its namespaces appear in ``ip netns``."""

    def __init__(self, layout: Layout, prefix: str = "") -> None:
        super().__init__()
        self.layout = layout
        self._prefix = prefix
        self.namespaces: dict[str, Namespace] = {}
        self._outside: set[Cidr] = set()

    def __getitem__(self, host_name: str) -> Namespace:
        return self.namespaces[host_name]

    @property
    def pod(self) -> Namespace:
        return self.namespaces["pod"]

    @property
    def client(self) -> Namespace:
        return self.namespaces["client"]

    @links.shared_handles()
    def __enter__(self) -> Self:
        try:
            for name in self.layout.namespaces:
                self.namespaces[name] = self.add_host(self._prefix + name if self._prefix else "")
            self._connect_hosts()
        except BaseException:
            self.close()
            raise
        return self

    def close(self) -> None:
        super().close()
        self.namespaces = {}

    def add_outside(self, network: Cidr) -> None:
        """Let the client play the hosts of a network, or one host. The lab's own addresses stay where they are."""
        if network in self._outside or network.family not in self.families or not _is_outside_network(network):
            return
        self._outside.add(network)
        if network.is_single:  # only an assigned IPv6 address can be a socket's source
            links.add_address(self.client, "lo", network.address)
        else:  # in the main table, the lab's longer prefixes win
            links.add_local_route(self.client, str(network), table=MAIN_TABLE)
        links.add_route(self.pod, str(network), via=address("client", network.family))

    def _connect_hosts(self) -> None:
        ends = {name: (host, ADDRESSES[name]) for name, host in self.namespaces.items()}
        gateway = self.namespaces.get("node", self.client)
        if self.layout.shape == "node":
            ports = {f"to-{name}": end for name, end in ends.items() if name not in ("node", "guest", *DEVICES)}
            self.add_bridge(gateway, "br0", ADDRESSES["node"], ports)
        else:
            self.connect("eth0", ends["client"], ends["pod"])
            self.route(self.pod, via=ADDRESSES["client"])
        if self.layout.backend:
            links.set_mac_address(self.pod, "eth0", POD_MAC)
        if self.layout.tunnel:
            self.connect("wg0", (self.pod, ADDRESSES["pod-tunnel"]), (self["backend"], ADDRESSES["backend-tunnel"]))
            self.route(self.pod, ADDRESSES["backend"], via=ADDRESSES["backend-tunnel"])
            self.route(self["backend"], ADDRESSES["pod"], via=ADDRESSES["pod-tunnel"])
        for name in EXTERNAL_NAMES:
            self.assign(self.client, "lo", ADDRESSES[name])
            if gateway is not self.client:
                self.route(gateway, ADDRESSES[name], via=ADDRESSES["client"])
        if self.layout.second_interface:
            self.connect("eth1", (self.client, ADDRESSES["client-second"]), (self.pod, ADDRESSES["pod-second"]))
        if self.layout.guest:  # as in KubeVirt, but the pod routes the VM's traffic without NAT
            self.add_bridge(self.pod, self.layout.guest_interface, ADDRESSES["guest-gateway"], {"tap0": ends["guest"]})
            self.route(gateway, GUEST_CIDR, via=ADDRESSES["pod"])
        for name, device in self.layout.named_devices.items():
            self._add_device(name, device)
            self.route(gateway, self.layout.addresses(name), via=ADDRESSES["pod"])

    def _add_device(self, name: str, device: Device) -> None:
        """Attach a device with routes for single addresses, so that it can have any address on any bridge."""
        host = self.namespaces[name]
        addresses = self.layout.addresses(name)
        router = ADDRESSES["guest-gateway"]
        bridge = device.interface or self.layout.guest_interface
        if bridge not in links.interface_names(self.pod):
            links.add_bridge(self.pod, bridge)
            links.bring_up(self.pod, bridge)
            for family in self.families:
                links.add_address(self.pod, bridge, router[family])
        links.add_veth(self.pod, name, host, "eth0")
        if device.mac:
            links.set_mac_address(host, "eth0", device.mac)
        links.join_bridge(self.pod, name, bridge)
        links.bring_up(host, "eth0")
        for family in self.families:
            links.add_address(host, "eth0", addresses[family])
            links.add_route(host, router[family], dev="eth0")
            links.add_route(self.pod, addresses[family], dev=bridge)
        self.route(host, via=router)
        self._wait_until_ready(host, "eth0")
        self._wait_until_ready(self.pod, bridge)


def address(name: str, family: Family) -> str:
    """Return the lab address with the given name, such as ``pod`` or ``client``. An address is returned unchanged."""
    return ADDRESSES[name][family] if name in ADDRESSES else name


def addresses_of(name: str) -> dict[Family, str]:
    """Return the addresses of a name by family, or an address under its family."""
    if name in ADDRESSES:
        return ADDRESSES[name]
    family, _ = parse_address(name)
    return {family: name}


def parse_host(text: str) -> str:
    """Return the name of a lab address, or an IP address in its usual spelling. Raises InvalidValue."""
    if text in ADDRESSES:
        return text
    try:
        host = format_address(*parse_address(text))
    except InvalidValue:
        raise InvalidValue(f"invalid value ({text})", f"use an IP address, or one of {', '.join(ADDRESSES)}") from None
    if not _is_unicast(host):
        raise InvalidValue(f"no host in the lab can have the address {host}", "use a routable unicast address")
    return host


def host_with(name: str) -> str:
    """Return the host that has a named or literal address. The client plays every host outside the lab."""
    name = address_name(name)
    if name in ADDRESSES:
        return HOST_BY_ADDRESS.get(name, name)
    return "pod" if parse_ip(name).is_loopback else "client"


def is_outside_address(host: str) -> bool:
    """Return whether a name or address is one that the lab has to add for a host outside."""
    return address_name(host) not in ADDRESSES and _is_unicast(host) and not parse_ip(host).is_loopback


def _is_unicast(host: str) -> bool:
    ip = parse_ip(host)
    if ip.version == 6:
        return ip.is_loopback or not (ip.is_multicast or ip.is_link_local or int(ip) < 1 << 48)
    return not (ip.is_multicast or host.startswith("0.") or host == "255.255.255.255")


def _is_outside_network(network: Cidr) -> bool:
    """Return whether a route to this network leaves the lab's hosts reachable."""
    own_addresses = (parse_address(addresses[network.family]) for addresses in ADDRESSES.values())
    has_lab_host = any(network.contains(family, number) for family, number in own_addresses)
    hides_lab_host = has_lab_host and network.prefix >= PREFIX_LENGTH[network.family]
    return is_outside_address(network.address) and not hides_lab_host


def address_name(ip_address: str) -> str:
    """Return the name of a lab address, such as ``client``. An unknown address is returned unchanged."""
    for name, addresses in ADDRESSES.items():
        if ip_address in addresses.values():
            return name
    return ip_address
