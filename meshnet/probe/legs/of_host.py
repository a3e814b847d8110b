"""Choose the legs that lead to the proxies of a router or a server."""

from __future__ import annotations

import socket
from collections.abc import Iterable
from contextlib import suppress

from meshnet.core.kernel.netlink.client import ROUTE, Netlink
from meshnet.core.kernel.netlink.rtnetlink import addresses
from meshnet.core.kernel.netlink.sender_routes import Origin, find_route
from meshnet.core.model.flow import Flow
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace
from meshnet.probe.cases.layout import NetworkLayout
from meshnet.probe.cases.samples import sample
from meshnet.probe.legs.leg import Excuse, Leg, LegKind
from meshnet.probe.legs.of_pod import Predictor, proxy_ports
from meshnet.probe.results import ProbeResult


def intercepted_legs(
    sidecar: Spec, probes: Iterable[ProbeResult], layout: NetworkLayout, predict: Predictor
) -> tuple[Leg, ...]:
    """Continue one probe for each rule, interface and family, among those whose SYN has reached a proxy."""
    interfaces = {link.interface for link in layout.links}
    legs: dict[object, Leg] = {}
    for probe in probes:
        flow = probe.flow
        has_arrived = probe.ok and not probe.blocked_by and not probe.route
        if not has_arrived or (flow.transport, flow.state) != ("tcp", "NEW") or flow.interface not in interfaces:
            continue
        key = probe.spec_field, flow.direction, flow.interface, flow.family
        if key not in legs and (leg := _to_proxy(sidecar, flow, layout, predict)):
            legs[key] = leg
    return sample(list(legs.values()))


def _to_proxy(sidecar: Spec, flow: Flow, layout: NetworkLayout, predict: Predictor) -> Leg | None:
    """Return the leg of an intercepted flow, or None if its client has an address that the host needs no route to."""
    predicted = predict(flow)
    ports = proxy_ports(sidecar, flow, predicted)
    if ports is None:
        return None
    if flow.direction == "out":
        real_flow = _on_real_route(flow)
        if real_flow and predict(real_flow) == predicted:
            return Leg(LegKind.APPLICATION_TO_PROXY, real_flow, predicted, ports)
        return Leg(LegKind.APPLICATION_TO_PROXY, flow, predicted, ports, needs_route=True)
    link = layout.links[layout.index_of(flow.interface)]
    if flow.family in link.neighbour:
        from_neighbour = replace(flow, source=link.neighbour[flow.family])
        if predict(from_neighbour) == predicted:
            return Leg(
                LegKind.CLIENT_TO_PROXY, from_neighbour, predicted, ports, (link.interface,), excuse=Excuse.ANY_FIREWALL
            )
    if flow.source == link.peer[flow.family]:
        return Leg(LegKind.CLIENT_TO_PROXY, flow, predicted, ports, needs_route=True)
    return None


def _on_real_route(flow: Flow) -> Flow | None:
    """Return a local client's TCP flow with the source that the kernel would choose, which a VPN may guard."""
    origin = Origin(flow.uid or 0, mark=flow.mark)
    with suppress(OSError), Netlink(ROUTE, "routes") as netlink:
        route = find_route(netlink, origin, flow.family, flow.destination, socket.IPPROTO_TCP, flow.port)
        reachable = {address.number for address in addresses(flow.family) if address.is_reachable}
        if route.kind == "unicast" and route.source in reachable and not flow.transparent:
            return replace(flow, source=route.source, interface=route.device)
    return None
