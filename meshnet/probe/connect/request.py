"""Choose the client and the pod's address for a real connection. This module does no I/O."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from meshnet.core.compiler.meaning import predict
from meshnet.core.model.cidr import format_address
from meshnet.core.model.flow import Flow
from meshnet.core.model.hostname import join_host_port
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace
from meshnet.probe.cases.layout import NetworkLayout
from meshnet.probe.cases.samples import candidate_addresses
from meshnet.probe.legs.of_pod import temporary_attachment
from meshnet.probe.legs.scene import Attachment, Scene
from meshnet.probe.traffic.veths import first_outside_address

CLIENT_OFFSETS = range(112, 238)
"""From the probes' address to the upper half of its documentation network."""


@dataclass(frozen=True, slots=True)
class ProxyFacts:
    """What is known about the proxy beforehand.

    ``obstacle``: why it would refuse a made-up client.
    ``needs_data``: its connection alone proves too little, because Envoy opens that before it demands TLS.
    """

    pids: frozenset[int]
    obstacle: str = ""
    may_demand_tls: bool = True
    needs_data: bool = False


@dataclass(frozen=True, slots=True)
class Request:
    """A connection to make. ``client`` is the flow's source, unless that is a load balancer which names it in a header.

    ``token`` is a random word that identifies its HTTP request. ``listeners`` are all those on its port.
    """

    flow: Flow
    client: int
    is_intercepted: bool
    token: str
    listeners: tuple[ListeningSocket, ...]
    has_proxy_header: bool = False

    def proxy_header(self, source_port: int) -> bytes:
        flow = self.flow
        client = format_address(flow.family, self.client)
        server = format_address(flow.family, flow.destination)
        return f"PROXY TCP{flow.family} {client} {server} {source_port} {flow.port}\r\n".encode()

    def http_request(self) -> bytes:
        host = join_host_port(format_address(self.flow.family, self.flow.destination), self.flow.port)
        return f"HEAD / HTTP/1.1\r\nHost: {host}\r\nUser-Agent: meshnet-verify/{self.token}\r\n\r\n".encode()


def choose_request(spec: Spec, scene: Scene, layout: NetworkLayout, port: int) -> Request:
    """Return the connection to a port. It prefers an address that the application serves, and then interception."""
    attachments = [link for link in scene.attachments if link.family in layout.families and link.peers]
    attachments = attachments or [temporary_attachment(layout, family) for family in layout.families]
    listeners = tuple(sock for sock in scene.listeners if (sock.transport, sock.port) == ("tcp", port))
    token = secrets.token_hex(8)
    requests = []
    for link in attachments:
        balancer = _load_balancer(spec, layout, link)
        for client in _clients(link):
            flow = Flow("in", link.family, "tcp", client, link.address, port=port, interface=link.interface)
            request = Request(flow, client, predict(spec, flow).disposition != "direct", token, listeners)
            if balancer and request.is_intercepted:
                request = replace(request, flow=replace(flow, source=balancer), has_proxy_header=True)
            requests.append(request)
    return max(requests, key=_preference)


class _Preference(NamedTuple):
    has_listener_in_family: bool
    has_listener_on_address: bool
    is_intercepted: bool
    has_proxy_header: bool


def _preference(request: Request) -> _Preference:
    addresses = {sock.address for sock in request.listeners if request.flow.family in sock.families}
    return _Preference(
        has_listener_in_family=bool(addresses),
        has_listener_on_address=bool(addresses & {None, request.flow.destination}),
        is_intercepted=request.is_intercepted,
        has_proxy_header=request.has_proxy_header,
    )


def _clients(link: Attachment) -> Iterator[int]:
    if link.remote is not None:  # a new address each time, for which the proxy has no connection left
        yield first_outside_address(link.family) + secrets.choice(CLIENT_OFFSETS)
    if link.neighbour is not None:
        yield link.neighbour


def _load_balancer(spec: Spec, layout: NetworkLayout, link: Attachment) -> int | None:
    """Return an address from which the proxy expects a PROXY header, if there is one."""
    if spec.inbound.client_address != "proxy-protocol":
        return None
    trusted = [cidr for cidr in spec.inbound.trusted_peers if cidr.family == link.family]
    candidates = [peer for peer in link.peers if any(cidr.contains(link.family, peer) for cidr in trusted)]
    candidates += [address for cidr in trusted for address in candidate_addresses(cidr)]
    return next((address for address in candidates if layout.is_free(link.family, address)), None)
