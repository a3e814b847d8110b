"""Build any test network out of namespaces, veth pairs, bridges and routes."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from pathlib import Path
from typing import Self

from meshnet.core.kernel import links, netns
from meshnet.core.kernel.netlink import link_state
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import Family

Addresses = Mapping[Family, str]
PREFIX_LENGTH: dict[Family, int] = {4: 24, 6: 64}
EVERYWHERE: Addresses = {4: "0.0.0.0/0", 6: "::/0"}
FORWARDING_SYSCTLS = {4: "ipv4/ip_forward", 6: "ipv6/conf/all/forwarding"}
ZEROED_SYSCTLS = (
    *(f"ipv4/conf/*/{name}" for name in ("rp_filter", "route_localnet", "src_valid_mark")),
    *(f"ipv6/conf/*/{name}" for name in ("disable_ipv6", "accept_dad", "accept_ra", "addr_gen_mode")),
    *FORWARDING_SYSCTLS.values(),
    "ipv4/ip_nonlocal_bind",
    "bridge/bridge-nf-call-ip*tables",
)
"""A new namespace may inherit these from the host (devconf_inherit_init_net). The bridge sysctls would send bridged
packets through iptables if the host has loaded br_netfilter."""


def kernel_families() -> tuple[Family, ...]:
    """Return the address families that a new namespace can use."""
    return (4, 6) if Path("/proc/sys/net/ipv6").exists() else (4,)


def usable(addresses: Addresses) -> Addresses:
    """Return the addresses of the families that this kernel has."""
    return {family: addresses[family] for family in kernel_families() if family in addresses}


class Network:
    """A context manager that owns its hosts' namespaces. Needs root, at least in a user namespace.

    Addresses are given by family, and those outside ``families`` are left out.
    """

    def __init__(self, families: tuple[Family, ...] = ()) -> None:
        self.families = families or kernel_families()
        self._stack = contextlib.ExitStack()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._stack.close()

    def add_host(self, name: str = "") -> Namespace:
        """Create a namespace with lo up. Without a name for ``ip netns``, it disappears even after ``kill -9``."""
        if name:
            netns.create(name)
            self._stack.callback(_delete_if_present, name)
        host = netns.open_namespace(netns.namespace_ref(name)) if name else netns.create_anonymous()
        self._stack.enter_context(host)
        with host.entered():
            for pattern in ZEROED_SYSCTLS:
                for path in Path("/proc/sys/net").glob(pattern):
                    links.write_sysctl(host, str(path.relative_to("/proc/sys")), 0)
        links.bring_up(host, "lo")
        return host

    def connect(
        self,
        interface: str,
        one: tuple[Namespace, Addresses],  # public name
        other: tuple[Namespace, Addresses],
    ) -> None:
        """Join two hosts with a veth pair that is called ``interface`` on both."""
        links.add_veth(one[0], interface, other[0], interface)
        for host, addresses in (one, other):
            self.assign(host, interface, addresses)
        for host, _ in (one, other):
            self._wait_until_ready(host, interface)

    def add_bridge(
        self, router: Namespace, name: str, gateway: Addresses, ports: Mapping[str, tuple[Namespace, Addresses]]
    ) -> None:
        """Attach each host's eth0 to the named port of a new bridge on ``router``, which becomes its gateway."""
        links.add_bridge(router, name)
        for port, (host, addresses) in ports.items():
            links.add_veth(router, port, host, "eth0")
            links.join_bridge(router, port, name)
            self.assign(host, "eth0", addresses)
            self.route(host, via=gateway)
        self.assign(router, name, gateway)
        self.forward(router)
        for port, (host, _) in ports.items():
            with router.entered():
                link_state.wait_until_running(port)
            self._wait_until_ready(host, "eth0")
        self._wait_until_ready(router, name)

    def assign(self, host: Namespace, interface: str, addresses: Addresses) -> None:
        """Bring an interface up and add addresses: single ones on lo, otherwise with their subnet."""
        links.bring_up(host, interface)
        for family in self.families:
            suffix = "" if interface == "lo" else f"/{PREFIX_LENGTH[family]}"
            links.add_address(host, interface, addresses[family] + suffix)

    def route(self, host: Namespace, destinations: Addresses = EVERYWHERE, *, via: Addresses) -> None:
        for family in self.families:
            links.add_route(host, destinations[family], via=via[family])

    def forward(self, host: Namespace) -> None:
        for family in self.families:
            links.write_sysctl(host, f"net/{FORWARDING_SYSCTLS[family]}", 1)

    def _wait_until_ready(self, host: Namespace, interface: str) -> None:
        with host.entered():
            link_state.wait_until_running(interface)
            if 6 in self.families:
                link_state.wait_for_ipv6(interface, link_local=True)


def _delete_if_present(name: str) -> None:
    if any(Path(directory, name).exists() for directory in netns.NETNS_DIRECTORIES):
        netns.delete(name)
