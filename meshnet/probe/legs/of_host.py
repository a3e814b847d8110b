"""Choose the legs of a router or a server: to its proxies, on its return path, and through its reply interfaces."""

from __future__ import annotations

import socket
from collections.abc import Iterable, Iterator
from contextlib import suppress

from meshnet.core.kernel.netlink.client import ROUTE, Netlink
from meshnet.core.kernel.netlink.rtnetlink import addresses
from meshnet.core.kernel.netlink.sender_routes import Origin, find_route
from meshnet.core.model.cidr import LOCALHOST
from meshnet.core.model.flow import Flow, Prediction
from meshnet.core.model.intent import Intent
from meshnet.core.model.names import SIDECAR_ID
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace
from meshnet.probe.cases.backends import Backend
from meshnet.probe.cases.flows import TRANSPORTS
from meshnet.probe.cases.layout import NetworkLayout
from meshnet.probe.cases.samples import FIRST_APP_ID, return_path_senders, sample
from meshnet.probe.legs.leg import Leg, LegKind
from meshnet.probe.legs.of_pod import SPARE_PORT, Predictor, proxy_ports, temporary_attachment
from meshnet.probe.legs.scene import Scene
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
                LegKind.CLIENT_TO_PROXY, from_neighbour, predicted, ports, (link.interface,), may_be_blocked=True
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


def return_path_legs(intent: Intent, scene: Scene, layout: NetworkLayout, predict: Predictor) -> Iterator[Leg]:
    """Yield the connections of a proxy that uses its client's address."""
    path = intent.return_path
    if path is None:
        return
    identity = next(iter(return_path_senders(intent).values()), {})
    for family in sorted(set(layout.families).intersection(path.families)):
        real = (link for link in scene.attachments if link.family == family and link.neighbour and link.remote)
        link = next(real, temporary_attachment(layout, family))
        client = link.remote or layout.main.remote_address[family]
        onward = Flow(
            "out", family, "tcp", client, link.peers[-1], port=SPARE_PORT, interface=link.interface, transparent=True
        )
        onward = replace(replace(onward, uid=FIRST_APP_ID, gid=FIRST_APP_ID), **identity)
        flows = [replace(onward, transport=transport) for transport in TRANSPORTS]
        if path.from_localhost and link.remote:
            for server in (link.address, LOCALHOST[family].network):
                flows.append(replace(onward, destination=server, interface="lo"))
        for flow in flows:
            if predict(flow).disposition == "direct":
                yield Leg(LegKind.RETURN_PATH, flow, Prediction("direct", path.origin), may_be_blocked=True)


def backend_legs(backends: Iterable[Backend], scene: Scene, layout: NetworkLayout, predict: Predictor) -> Iterator[Leg]:
    """Yield the connections of ``unwrap`` to its real targets. A firewall that stops one also stops the requests."""
    for backend in backends:
        transport, family, address, port = backend.application
        peers = (peer for link in scene.attachments if link.family == family for peer in link.peers)
        client = next((peer for peer in peers if peer != address), None)
        if client is None or family not in layout.families:
            continue
        port = port if backend.is_certain else SPARE_PORT
        flow = Flow(
            "out",
            family,
            transport,
            client,
            address,
            port=port,
            interface=backend.interface,
            uid=SIDECAR_ID,
            gid=SIDECAR_ID,
        )
        flow = replace(flow, transparent=True)
        if predict(flow).disposition == "direct":
            predicted = Prediction("direct", "routing.returnPath")
            yield Leg(LegKind.RETURN_PATH, flow, predicted, may_be_blocked=not backend.is_certain)


def reply_interface_legs(
    interfaces: tuple[str, ...], scene: Scene, layout: NetworkLayout, predict: Predictor
) -> Iterator[Leg]:
    """Yield a request through each of ``routing.replyInterfaces``, whose reply must leave there too."""
    predicted = Prediction("direct", "routing.replyInterfaces")
    for link in scene.attachments:
        if link.interface not in interfaces or link.family not in layout.families:
            continue
        client = layout.main.remote_address[link.family]
        flow = Flow("in", link.family, "tcp", client, link.address, port=SPARE_PORT, interface=link.interface)
        if predict(flow).disposition == "direct":
            yield Leg(LegKind.CLIENT_TO_APPLICATION, flow, predicted, exits=(link.interface,), may_be_blocked=True)
