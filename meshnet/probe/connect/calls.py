"""Choose the outbound connection and the DNS query of a made-up application. This module does no I/O."""

from __future__ import annotations

import secrets
from collections.abc import Iterator

from meshnet.core.compiler.meaning import predict
from meshnet.core.model.cidr import LOCALHOST, LOOPBACK
from meshnet.core.model.flow import Flow
from meshnet.core.model.ports import Transport
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace
from meshnet.probe.cases.flows import FlowGenerator
from meshnet.probe.cases.layout import NetworkLayout
from meshnet.probe.cases.samples import boundary_ports, candidate_addresses
from meshnet.probe.connect.request import made_up_host
from meshnet.probe.legs.of_pod import DNS_PORT, HTTPS_PORT, MAX_EXAMPLES
from meshnet.probe.legs.scene import Attachment, Scene

UNUSUAL_PORTS = range(47_100, 47_500)
"""No Service is likely to have one of these, so a proxy has no route for it that leads to a real server."""

MAX_CALLS = 6


def outbound_calls(spec: Spec, scene: Scene, layout: NetworkLayout, link: Attachment) -> list[Flow]:
    """Return connections that the proxy gets, the least likely to be a real server's first. Only one is made."""
    servers = [made_up_host(link.family)] if link.remote is not None else []
    if spec.outbound.cidrs != "*" and link.remote is not None:
        cidrs = [cidr for cidr in spec.outbound.cidrs if cidr.family == link.family][:MAX_EXAMPLES]
        servers += [address for cidr in cidrs for address in list(candidate_addresses(cidr))[-1:]]
    if link.neighbour is not None:
        servers.append(link.neighbour)
    ports = (secrets.choice(UNUSUAL_PORTS), *boundary_ports(spec.outbound.ports)[:1])
    ports += (HTTPS_PORT, *scene.called_ports[:MAX_EXAMPLES])
    free = [server for server in servers if layout.is_free(link.family, server)]
    flows = (_sent(spec, layout, link, "tcp", server, port) for server in free for port in dict.fromkeys(ports))
    return [flow for flow in flows if predict(spec, flow).disposition == "outbound-proxy"][:MAX_CALLS]


def dns_query(spec: Spec, layout: NetworkLayout, link: Attachment) -> Flow | None:
    """Return a query that the DNS proxy gets, or None if the spec captures none in this family."""
    flows = (_sent(spec, layout, link, "udp", server, DNS_PORT) for server in _resolvers(spec, link))
    return next((flow for flow in flows if predict(spec, flow).disposition == "dns-proxy"), None)


def _resolvers(spec: Spec, link: Attachment) -> Iterator[int]:
    listed = [cidr for cidr in spec.dns.resolvers if cidr.family == link.family]
    if link.remote is None:  # only these have a route
        listed = [cidr for cidr in listed if LOOPBACK[link.family].covers(cidr)]
    yield from (cidr.network for cidr in listed)
    yield from link.peers


def _sent(spec: Spec, layout: NetworkLayout, link: Attachment, transport: Transport, server: int, port: int) -> Flow:
    sender = FlowGenerator(spec, layout, link.family)
    flow = Flow("out", link.family, transport, link.address, server, port=port, interface=link.interface)
    flow = replace(flow, uid=sender.app_uid, gid=sender.app_gid, cgroup=next(iter(sender.cgroups), None))
    if LOOPBACK[link.family].contains(link.family, server):
        return replace(flow, source=LOCALHOST[link.family].network, interface="lo")
    return flow
