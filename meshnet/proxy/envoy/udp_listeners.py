"""Envoy's ``udp_proxy`` listeners. It can't learn a datagram's original destination, so each has a fixed one."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from meshnet.core.kernel.netlink.rtnetlink import addresses as interface_addresses
from meshnet.core.model.cidr import LOOPBACK as LOOPBACK_CIDRS
from meshnet.core.model.cidr import MULTICAST, format_address, parse_address
from meshnet.core.model.errors import InvalidValue
from meshnet.proxy.envoy.clusters import SO_RCVBUF, SOL_SOCKET, socket_option
from meshnet.proxy.listener import LOOPBACK
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.settings import Settings
from meshnet.proxy.udp.sockets import SHARED_BUFFER_BYTES

UDP_PROXY = "type.googleapis.com/envoy.extensions.filters.udp.udp_proxy.v3"
IDLE_TIMEOUT = "29s"
"""Below conntrack's 30 seconds. After those, an answer would leave from the listener's port."""

MAX_DATAGRAM_BYTES = 65535
IP_MTU_DISCOVER = {"level": 0, "name": 10}
IPV6_MTU_DISCOVER = {"level": 41, "name": 23}


class UdpRoute(NamedTuple):
    listener_port: int
    target: Endpoint

    @property
    def name(self) -> str:
        return f"inbound-udp-{self.target.port}-ipv{self.target.family}"


def check_udp_addresses(addresses: tuple[str, ...]) -> None:
    parsed = [parse_address(address) for address in addresses]
    if len(dict(parsed)) < len(parsed):
        raise InvalidValue("--udp-address has two addresses of one family", "pass the pod's main address in each")
    for text, (family, number) in zip(addresses, parsed, strict=True):
        if not number or LOOPBACK_CIDRS[family].contains(family, number) or MULTICAST[family].contains(family, number):
            hint = "pass the pod's own address; for an application on localhost, set inbound.connectTo to loopback"
            raise InvalidValue(f"invalid --udp-address {text}", hint)


def needs_udp_addresses(settings: Settings) -> bool:
    has_fixed_port = any(port for _, port in settings.udp_listeners)
    return settings.udp_mode == "redirect" and has_fixed_port and settings.connect_to == "original"


def own_addresses(settings: Settings) -> tuple[str, ...]:
    """Return the current namespace's first reachable address in each family that has one."""
    hosts = []
    for family in settings.families:
        reachable = [address for address in interface_addresses(family) if address.is_reachable]
        hosts += [format_address(family, address.number) for address in reachable[:1]]
    return tuple(hosts)


def udp_routes(settings: Settings, addresses: tuple[str, ...]) -> Iterator[UdpRoute]:
    """Yield the listeners that Envoy can serve. ``addresses`` are the pod's."""
    if settings.udp_mode != "redirect":
        return
    hosts = LOOPBACK.values() if settings.connect_to == "loopback" else addresses
    for listener_port, port in settings.udp_listeners:
        for target in (Endpoint(host, port) for host in hosts):
            if target.family in settings.families and any(ports.covers(port) for ports in settings.udp_ports):
                yield UdpRoute(listener_port, target)


def udp_listener(route: UdpRoute, settings: Settings) -> dict[str, Any]:
    action = {"name": "route", "typed_config": {"@type": f"{UDP_PROXY}.Route", "cluster": route.name}}
    socket_config = {"max_rx_datagram_size": MAX_DATAGRAM_BYTES, "prefer_gro": False}
    proxy = {
        "@type": f"{UDP_PROXY}.UdpProxyConfig",
        "stat_prefix": route.name,
        "matcher": {"on_no_match": {"action": action}},
        "idle_timeout": IDLE_TIMEOUT,
        "use_original_src_ip": settings.original_source,
        "upstream_socket_config": socket_config,
    }
    is_ipv4 = route.target.family == 4
    address = {"protocol": "UDP", "address": "0.0.0.0" if is_ipv4 else "::", "port_value": route.listener_port}  # noqa: S104
    may_fragment = {"description": "fragment large datagrams", "int_value": 0, "state": "STATE_BOUND"}
    return {
        "name": route.name,
        "address": {"socket_address": address},
        "socket_options": [
            may_fragment | (IP_MTU_DISCOVER if is_ipv4 else IPV6_MTU_DISCOVER),
            socket_option("hold a burst of datagrams", SOL_SOCKET, SO_RCVBUF, SHARED_BUFFER_BYTES),
        ],
        "udp_listener_config": {"downstream_socket_config": dict(socket_config)},
        "listener_filters": [{"name": "envoy.filters.udp_listener.udp_proxy", "typed_config": proxy}],
    }
