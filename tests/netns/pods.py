"""A client namespace and a pod namespace connected by a veth pair, with optional extra interfaces and guests.

The client plays the rest of the internet. It has local routes for whole networks, so it receives the pod's outbound
connections unless a rule redirects them.
"""

from __future__ import annotations

import socket
import time
from pathlib import Path
from typing import TYPE_CHECKING

from meshnet.kernel import links, netns
from tests.netns.snapshot import run
from tests.sweep import fresh_name

if TYPE_CHECKING:
    from meshnet.kernel.netns import Namespace

CLIENT = {4: "10.77.0.1", 6: "fd77::1"}
POD = {4: "10.77.0.2", 6: "fd77::2"}
SECOND_CLIENT = {4: "10.78.0.1", 6: "fd78::1"}
SECOND_POD = {4: "10.78.0.2", 6: "fd78::2"}
GUEST = {4: "10.79.0.1", 6: "fd79::1"}
GUEST_POD = {4: "10.79.0.2", 6: "fd79::2"}
REMOTE = {4: "203.0.113.9", 6: "2001:db8:1::9"}
ELSEWHERE = {4: "198.51.100.9", 6: "2001:db8:2::9"}
RESOLVER = {4: "203.0.113.53", 6: "2001:db8:1::53"}
LOOPBACK = {4: "127.0.0.1", 6: "::1"}
PASSTHROUGH = {4: "127.0.0.6", 6: "::6"}
NETWORKS = ("203.0.113.0/24", "198.51.100.0/24", "2001:db8:1::/64", "2001:db8:2::/64")
PREFIX_LENGTH = {4: 24, 6: 64}
INET = {4: socket.AF_INET, 6: socket.AF_INET6}


class Scratch:
    """Creates a namespace on each call. ``clean`` deletes them all."""

    def __init__(self) -> None:
        self._open: list[Namespace] = []

    def __call__(self) -> Namespace:
        name = fresh_name()
        netns.create(name)
        namespace = netns.open_namespace(netns.namespace_ref(name))
        self._open.append(namespace)
        links.disable_ipv6_autoconf(namespace)
        links.bring_up(namespace, "lo")
        return namespace

    def clean(self) -> None:
        for namespace in self._open:
            namespace.close()
            netns.delete(namespace.ref.text)


class Pod:
    """``client`` and ``pod`` are open namespaces, joined by ``eth0`` on both sides."""

    def __init__(self, scratch: Scratch) -> None:
        self._scratch = scratch
        self.client, self.pod = scratch(), scratch()
        self.add_veth("eth0", CLIENT, POD)
        lines = "".join(f"route add local {cidr} dev lo\n" for cidr in NETWORKS if ":" not in cidr)
        run(self.client, "ip", "-batch", "-", text=lines)
        lines = "".join(f"route add local {cidr} dev lo\n" for cidr in NETWORKS if ":" in cidr)
        run(self.client, "ip", "-6", "-batch", "-", text=lines)
        links.add_route(self.pod, "default", via=CLIENT[4])
        links.add_route(self.pod, "default6", via=CLIENT[6])

    @property
    def name(self) -> str:
        return self.pod.ref.text

    def add_veth(
        self, link: str, peer_addresses: dict[int, str], pod_addresses: dict[int, str], peer: Namespace | None = None
    ) -> None:
        """Connect the client (or ``peer``) to the pod with a veth pair named ``link`` on both ends."""
        peer = peer or self.client
        links.add_veth(peer, link, self.pod, link)
        for namespace, addresses in ((peer, peer_addresses), (self.pod, pod_addresses)):
            links.bring_up(namespace, link)
            for family in (4, 6):
                links.add_address(namespace, link, f"{addresses[family]}/{PREFIX_LENGTH[family]}")
        for namespace in (peer, self.pod):
            _wait_for_link_local(namespace, link)

    def add_second_network(self) -> None:
        """Connect the pod to a second network, on eth1."""
        self.add_veth("eth1", SECOND_CLIENT, SECOND_POD)

    def add_guest(self) -> Namespace:
        """Create a namespace that acts as a VM behind the pod's vm0 interface, and enable forwarding for it."""
        guest = self._scratch()
        self.add_veth("vm0", GUEST, GUEST_POD, peer=guest)
        links.write_sysctl(self.pod, "net.ipv4.ip_forward", 1)
        links.write_sysctl(self.pod, "net.ipv6.conf.all.forwarding", 1)
        links.add_route(guest, "default", via=GUEST_POD[4])
        links.add_route(guest, "default6", via=GUEST_POD[6])
        links.add_route(self.client, "10.79.0.0/24", via=POD[4])
        links.add_route(self.client, "fd79::/64", via=POD[6])
        return guest


def _wait_for_link_local(namespace: Namespace, link: str) -> None:
    """Wait for the link-local address. If it appeared later, it would look like something the test left behind."""
    deadline = time.monotonic() + 10
    with namespace.entered():
        while not any(
            line.startswith("fe80") and line.split()[-1] == link
            for line in Path("/proc/thread-self/net/if_inet6").read_text().splitlines()
        ):
            assert time.monotonic() < deadline, f"{link} has no link-local address"
            time.sleep(0.002)
