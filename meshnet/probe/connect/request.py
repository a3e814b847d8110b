"""Choose the clients and the pod's addresses for the real connections to a port. This module does no I/O."""

from __future__ import annotations

import secrets
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from meshnet.core.compiler.meaning import predict
from meshnet.core.model.cidr import LOCALHOST, Family, format_address
from meshnet.core.model.flow import Flow
from meshnet.core.model.hostname import join_host_port
from meshnet.core.model.names import matches_interface
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace
from meshnet.probe.cases.flows import FlowGenerator
from meshnet.probe.cases.layout import NetworkLayout
from meshnet.probe.cases.samples import candidate_addresses
from meshnet.probe.connect.answers import HTTP2_PREFACE, Opening, client_hello, http2_request, http_request, plain_line
from meshnet.probe.legs.of_pod import temporary_attachment
from meshnet.probe.legs.scene import Attachment, Identity, Scene
from meshnet.probe.stage_results import Cause
from meshnet.probe.traffic.veths import first_outside_address

MAX_ADDRESSES = 4
CLIENT_OFFSETS = range(112, 238)
"""From the probes' address to the upper half of its documentation network."""


@dataclass(frozen=True, slots=True)
class ProxyFacts:
    """What is known about the proxy beforehand.

    ``obstacle``: why it would refuse a made-up client.
    ``is_known``: its configuration was read. ``has_policy``: that has rules about who may connect.
    ``waits_for_mutual_tls``: it holds back a plain client, but not one of the mesh, until that has spoken.
    ``fix_for_waiting``: what to change if its configuration shows why it waits for a client to speak.
    ``defects``: for each family, why its configuration can serve no client.
    ``needs_data``: its connection alone proves too little, because Envoy opens that before it demands TLS.
    """

    pids: frozenset[int]
    obstacle: str = ""
    may_demand_tls: bool = True
    needs_data: bool = False
    is_known: bool = False
    has_policy: bool = False
    waits_for_mutual_tls: bool = False
    fix_for_waiting: str = ""
    defects: Mapping[Family, Cause] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Request:
    """A connection to make. ``client`` is the flow's source, unless that is a load balancer which names it in a header.

    ``token`` is a random word that identifies its HTTP request or TLS hello. ``listeners`` are all those on its port.
    ``path`` is the one that must get a good answer, if the caller has named one.
    """

    flow: Flow
    client: int
    is_intercepted: bool
    token: str
    listeners: tuple[ListeningSocket, ...]
    has_proxy_header: bool = False
    path: str = ""

    def proxy_header(self, source_port: int) -> bytes:
        flow = self.flow
        client = format_address(flow.family, self.client)
        server = format_address(flow.family, flow.destination)
        return f"PROXY TCP{flow.family} {client} {server} {source_port} {flow.port}\r\n".encode()

    def first_bytes(self, opening: Opening) -> bytes:
        """Return what the client sends if it speaks first."""
        if opening is Opening.TLS:
            return client_hello(f"{self.token}.invalid")
        if opening is Opening.HTTP2:
            return HTTP2_PREFACE
        if opening is Opening.LINE:
            return plain_line(self.token)
        host = join_host_port(format_address(self.flow.family, self.flow.destination), self.flow.port)
        write = http2_request if opening is Opening.HTTP2_REQUEST else http_request
        return write(host, self.token, self.path or "/")

    def sent_by(self, source: int) -> Request:
        """Return the same request from another address."""
        client = self.client if self.has_proxy_header else source
        return replace(self, flow=replace(self.flow, source=source), client=client)


def usable_links(spec: Spec, scene: Scene, families: tuple[Family, ...]) -> list[Attachment]:
    """Return the attachments that have peers, without those of guests and excluded interfaces."""
    special = (*spec.interfaces.exclude, *spec.interfaces.all_guests)
    links = [link for link in scene.attachments if link.family in families and link.peers]
    return [link for link in links if not matches_interface(special, link.interface)]


def choose_requests(spec: Spec, scene: Scene, layout: NetworkLayout, port: int) -> list[list[Request]]:
    """Return the connections to a port, for each address on which it is served. If none serves it, one is tried."""
    usable = usable_links(spec, scene, layout.families)
    others = [link for link in scene.attachments if link.family in layout.families and link.peers]
    links = [*usable, *(link for link in others if link not in usable)]
    links = links or [temporary_attachment(layout, family) for family in layout.families]
    listeners = tuple(sock for sock in scene.listeners if (sock.transport, sock.port) == ("tcp", port))
    by_link = {link: list(_requests(spec, layout, link, port, listeners)) for link in links}
    served = [by_link[link] for link in usable if _is_served(spec, link, listeners)]
    return served[:MAX_ADDRESSES] or [max(by_link.values(), key=lambda requests: _preference(requests[0]))]


def _is_served(spec: Spec, link: Attachment, listeners: tuple[ListeningSocket, ...]) -> bool:
    addresses = {None, link.address}
    if spec.inbound.connect_to == "loopback":
        addresses.add(LOCALHOST[link.family].network)
    return any(link.family in sock.families and sock.address in addresses for sock in listeners)


def _requests(
    spec: Spec, layout: NetworkLayout, link: Attachment, port: int, listeners: tuple[ListeningSocket, ...]
) -> Iterator[Request]:
    balancer = _load_balancer(spec, layout, link)
    for client in _clients(link):
        flow = Flow("in", link.family, "tcp", client, link.address, port=port, interface=link.interface)
        is_intercepted = predict(spec, flow).disposition != "direct"
        request = Request(flow, client, is_intercepted, secrets.token_hex(8), listeners)
        if balancer and is_intercepted:
            request = replace(request, flow=replace(flow, source=balancer), has_proxy_header=True)
        yield request


def control_flow(spec: Spec, scene: Scene, layout: NetworkLayout, request: Request) -> Flow | None:
    """Return a flow inside the pod that reaches the application past the proxy, or None if there is none."""
    family = request.flow.family
    listening = {sock.address for sock in request.listeners if family in sock.families}
    addresses = [request.flow.destination, LOCALHOST[family].network]
    if spec.inbound.connect_to == "loopback":
        addresses.reverse()
    ids = FlowGenerator(spec, layout, family)
    for sender in (Identity(ids.app_uid, ids.app_gid), scene.proxy._replace(mark=0)):
        for address in addresses:
            flow = sender.sending(Flow("out", family, "tcp", address, address, port=request.flow.port, interface="lo"))
            if listening & {None, address} and predict(spec, flow).disposition == "direct":
                return flow
    return None


def why_no_remote_client(scene: Scene, requests: Sequence[Request]) -> str:
    """Return why all clients of one address are in its subnet, or "" if they aren't."""
    flow = requests[0].flow
    links = [link for link in scene.attachments if link.family == flow.family]
    neighbours = {link.neighbour for link in links}
    if not links:
        return f"the pod has no IPv{flow.family} address"
    if any(request.flow.source not in neighbours for request in requests):
        return ""
    if all(link.remote is None for link in links):
        return f"the pod has no default route for IPv{flow.family}"
    if any(link.remote is not None and link.interface == flow.interface for link in links):
        return "the pod's firewall keeps it out"
    return ""  # remote clients use another interface


def made_up_host(family: Family) -> int:
    """Return an address for documentation. It is a new one each time, for which the proxy has no connection left."""
    return first_outside_address(family) + secrets.choice(CLIENT_OFFSETS)


def is_made_up(flow: Flow) -> bool:
    """Return whether no real server has the flow's destination."""
    return flow.destination - first_outside_address(flow.family) in CLIENT_OFFSETS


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
    if link.remote is not None:
        yield made_up_host(link.family)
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
