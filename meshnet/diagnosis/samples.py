"""Simulate a representative sample of the connections that a pod with a sidecar must handle.

The sample has one connection for each group of ports and addresses that the rules treat alike. It includes connections
from a client to the pod, from the pod to itself, and from the pod to external servers.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from meshnet.diagnosis.context import CheckContext
from meshnet.model.cidr import ADDRESS_BITS, Family, parse_address, parse_cidr
from meshnet.model.flow import Flow, FlowTransport
from meshnet.model.host import Address, Link, Listener, NetworkConfig
from meshnet.model.value import replace
from meshnet.rules.conversation import ConversationTrace, SidecarBehaviour
from meshnet.rules.trace import Trace
from meshnet.simulate import space
from meshnet.simulate.compare import REMOTE_ADDRESS
from meshnet.simulate.conversation import simulate_connection
from meshnet.simulate.merge import merge_similar_rules
from meshnet.simulate.routing import Routing
from meshnet.simulate.walk import Pod

TUNNEL_PORT = 15008
"""Istio's HBONE port, which only other sidecars connect to."""

IPV6_LINK_LOCAL = parse_cidr("fe80::/10")


@dataclass(frozen=True, slots=True)
class SimulatedConnection:
    """A simulated connection from a client or the application.

    ``sysctl`` is the setting that was assumed, such as ``route_localnet=1``, or "" for a real namespace.
    """

    flow: Flow
    sidecar: SidecarBehaviour
    sysctl: str
    conversation: ConversationTrace


@dataclass(frozen=True, slots=True)
class SidecarPacket:
    """The simulated first packet of a connection that the sidecar opens. ``sysctl`` is the assumed setting."""

    flow: Flow
    sidecar: SidecarBehaviour
    sysctl: str
    trace: Trace


def simulate_connections(context: CheckContext) -> Iterator[SimulatedConnection]:
    """Simulate each sample connection with every network configuration and sidecar identity in ``context``."""
    for sysctl_label, network in context.networks:
        for sidecar in context.sidecars:
            pod = _simulated_pod(context, network, sidecar)
            for flow in (
                *_flows_to_pod(context, network, sidecar),
                *_flows_from_application(context, network, sidecar),
            ):
                yield SimulatedConnection(flow, sidecar, sysctl_label, simulate_connection(pod, flow, sidecar))


def simulate_sidecar_packets(context: CheckContext) -> Iterator[SidecarPacket]:
    """Simulate the first packet of each TCP and UDP sample flow from the sidecar to an external server."""
    for network_label, network in context.networks:
        for sidecar in context.sidecars:
            pod = _simulated_pod(context, network, sidecar)
            for flow in _flows_from_sidecar(context, network, sidecar):
                yield SidecarPacket(flow, sidecar, network_label, pod.walk(flow))


def _simulated_pod(context: CheckContext, network: NetworkConfig, sidecar: SidecarBehaviour) -> Pod:
    """Return a simulated pod in which only the sidecar's inbound and outbound ports are listening."""
    listeners = tuple(
        Listener("sidecar", "tcp", port, transparent=sidecar.transparent, uid=sidecar.uid, gid=sidecar.gid)
        for port in (sidecar.inbound_port, sidecar.outbound_port)
    )
    return Pod([context.rules], replace(network, listeners=listeners), context.proxies)


def _matched_values(context: CheckContext, network: NetworkConfig) -> space.MatchedValues:
    """Return the ports, addresses, uids and gids that the rules match on.

    Similar rules are merged first, so that a thousand exclusions need only one sample.
    """
    return space.MatchedValues([merge_similar_rules(context.rules)], network, context.rules.family)


def _sample_ports(context: CheckContext, matched_values: space.MatchedValues, sidecar: SidecarBehaviour) -> list[int]:
    """Return one destination port from each group of ports that the rules treat alike.

    The sidecar's own ports are skipped, because the sidecar itself rejects direct connections to them.
    """
    redirect_ports = context.proxies
    sidecar_ports = {
        sidecar.inbound_port,
        sidecar.outbound_port,
        redirect_ports.outbound,
        redirect_ports.udp,
        redirect_ports.dns,
        TUNNEL_PORT,
    }
    candidates = matched_values.ports("port", (80, 443, 53)).values
    return [
        port for port in candidates if port and port not in sidecar_ports and not redirect_ports.inbound.covers(port)
    ]


def _flows_to_pod(context: CheckContext, network: NetworkConfig, sidecar: SidecarBehaviour) -> Iterator[Flow]:
    """Yield sample TCP flows to each of the pod's addresses, from a client and from the pod itself."""
    family = context.rules.family
    matched_values = _matched_values(context, network)  # the ports, addresses, uids and gids that the rules test
    uid, gid = _pick_ordinary_ids(matched_values)  # the simulated application runs as a typical user, such as 1000
    ports = _sample_ports(context, matched_values, sidecar)
    for link in _reachable_interfaces(context, network):
        pod_address = link.primary_address(family)
        client = _client_address(link, family)
        assert pod_address is not None
        for port in ports:
            if client is not None:
                yield Flow("in", family, "tcp", client, pod_address, port, link.name)
            yield Flow("out", family, "tcp", pod_address, pod_address, port, "lo", uid, gid)


def _reachable_interfaces(context: CheckContext, network: NetworkConfig) -> Iterator[Link]:
    """Yield the interfaces, except lo, whose primary address is not link-local."""
    for link in network.links:
        address = link.primary_address(context.rules.family)
        if link.name != "lo" and address is not None and not is_ipv6_link_local(context.rules.family, address):
            yield link


def is_ipv6_link_local(family: Family, address: int) -> bool:
    return IPV6_LINK_LOCAL.contains(family, address)


def _client_address(link: Link, family: Family) -> int | None:
    """Return an address for a simulated client, or None if the interface's subnet has no room for one.

    The client is in the pod's subnet so that the pod always has a route back to it.
    """
    for address in link.addresses:
        host_bits = ADDRESS_BITS[address.family] - address.prefix
        if address.family == family and host_bits >= 2:
            return neighbour_address(address)
    return None


def neighbour_address(address: Address) -> int:
    """Return another address in the same subnet. For example, 10.0.0.9/24 gives 10.0.0.1."""
    host_bits = ADDRESS_BITS[address.family] - address.prefix
    network = address.number >> host_bits << host_bits
    return network + 1 if address.number != network + 1 else network + 2


def _pick_ordinary_ids(matched_values: space.MatchedValues) -> tuple[int, int]:
    """Return an ordinary uid and gid, such as 1000, for the simulated application."""
    ordinary_uid, *_ = matched_values.ids("uid")
    ordinary_gid, *_ = matched_values.ids("gid")
    return ordinary_uid, ordinary_gid


def _flows_from_application(context: CheckContext, network: NetworkConfig, sidecar: SidecarBehaviour) -> Iterator[Flow]:
    """Yield sample TCP flows from the application to external servers."""
    matched_values = _matched_values(context, network)
    uid, gid = _pick_ordinary_ids(matched_values)
    for server, pod_address in _sample_servers(context, network, matched_values):
        for port in _sample_ports(context, matched_values, sidecar):
            yield Flow("out", context.rules.family, "tcp", pod_address, server, port, "eth0", uid, gid)


def _flows_from_sidecar(context: CheckContext, network: NetworkConfig, sidecar: SidecarBehaviour) -> Iterator[Flow]:
    """Yield sample TCP and UDP flows from the sidecar to external servers."""
    family = context.rules.family
    matched_values = _matched_values(context, network)
    transports: tuple[FlowTransport, ...] = ("tcp", "udp")
    for server, pod_address in _sample_servers(context, network, matched_values):
        for transport in transports:
            for port in _sample_ports(context, matched_values, sidecar):
                flow = Flow("out", family, transport, pod_address, server, port, "eth0", sidecar.uid, sidecar.gid)
                yield replace(flow, mark=sidecar.default_mark, groups=sidecar.groups)


def _sample_servers(
    context: CheckContext, network: NetworkConfig, matched_values: space.MatchedValues
) -> Iterator[tuple[int, int]]:
    """Yield (server address, pod's source address) for each group of external addresses that the rules treat alike."""
    family = context.rules.family
    routing = Routing(network, family)
    _, default_server = parse_address(REMOTE_ADDRESS[family])
    for server in matched_values.addresses("destination", preferred=(default_server,)).values:
        route = routing.find(server, source=0, mark=0, in_interface="lo")
        if route is None or route.kind != "unicast" or route.link == "lo" or routing.is_loopback(server):
            continue
        if routing.address_type(server) != "UNICAST":
            continue
        pod_address = routing.default_source(server, mark=0, uid=0)
        if pod_address is not None:
            yield server, pod_address
