"""Check the way back: whether replies reach a proxy that connects from its client's address.

These probes are whole conversations on ports of their own, so they work beside a running proxy.
"""

import select
import socket
import struct
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack

from meshnet.core.compiler.meaning import predict_intent
from meshnet.core.kernel import links
from meshnet.core.kernel.netlink import flow_routes, rtnetlink
from meshnet.core.kernel.netlink.client import PROTOCOL_FAMILY, ROUTE, Netlink, attribute
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.captures import ReturnPath
from meshnet.core.model.cidr import ADDRESS_BITS, LOCALHOST, Cidr, Family, format_address
from meshnet.core.model.flow import Flow
from meshnet.core.model.intent import Intent
from meshnet.core.model.ports import Transport
from meshnet.core.model.reply_links import ReplyLink, assign_slots
from meshnet.core.model.routing import Route
from meshnet.core.model.value import replace
from meshnet.probe.cases.flows import MAIN_LINK, TRANSPORTS
from meshnet.probe.cases.samples import FIRST_APP_ID, boundary_ports, return_path_senders
from meshnet.probe.listen import ADDRESS_FAMILY
from meshnet.probe.traffic.cgroup_socket import own_cgroup
from meshnet.probe.traffic.client import SOCKET_TYPES, ProbeClient
from meshnet.probe.traffic.network import ProbeTestbed, first_outside_address
from meshnet.probe.verify import POLL_SECONDS, REPLY_TIMEOUT_SECONDS, ProbeResult

RTA_MARK = 16
RTA_IP_PROTO = 27
RTA_SPORT = 28


def check_return_path(pod: Namespace, intent: Intent, families: tuple[Family, ...]) -> tuple[ProbeResult, ...]:
    """Connect as the proxy would, to a server on another host and, for a front proxy, on this one."""
    path = intent.return_path
    if path is None:
        return ()
    families = tuple(family for family in families if family in path.families)
    with ProbeTestbed(pod, intent.sidecar, families, peer=None) as testbed, ExitStack() as stack:
        conversations = []
        for family in families:
            for name, flow, host in _flows(testbed, intent, path, family):
                conversation = _Conversation(name, flow, host, stack)  # this chooses the port
                if is_left_alone(intent, conversation.flow):
                    conversations.append(conversation)
        for entry in conversations:
            entry.start(pod)
        _converse(conversations)
    return tuple(ProbeResult(entry.name, entry.flow, "direct", path.origin, entry.outcome) for entry in conversations)


def is_left_alone(intent: Intent, flow: Flow) -> bool:
    """Return whether no spec captures a connection of a proxy. One that is captured would go to a real proxy."""
    return predict_intent(intent, replace(flow, cgroup=own_cgroup())).disposition == "direct"


def _flows(
    testbed: ProbeTestbed, intent: Intent, path: ReturnPath, family: Family
) -> Iterator[tuple[str, Flow, Namespace]]:
    """Set up the routes to a made-up client, and yield (name, flow, the server's namespace)."""
    link = testbed.layout.main
    client = link.remote_address[family]
    links.add_route(testbed.peer, format_address(family, client), via=link.format_address(family, "pod"))
    servers = [("another host", link.peer[family], link.interface, testbed.peer)]
    if path.from_localhost:
        servers.append(("this host", link.pod[family], "lo", testbed.pod))
        servers.append(("loopback", LOCALHOST[family].network, "lo", testbed.pod))
    with testbed.pod.entered():
        # Before a reply is marked, it needs an ordinary route, as a real client would have.
        for source in (link.pod[family], LOCALHOST[family].network):
            flow_routes.add_rule(family, flow_routes.TABLES[MAIN_LINK], source, client, b"")
    for proxy, identity in return_path_senders(intent).items():
        for place, address, interface, host in servers:
            for transport in TRANSPORTS:
                flow = Flow(
                    "out",
                    family,
                    transport,
                    client,
                    address,
                    port=0,
                    interface=interface,
                    uid=FIRST_APP_ID,
                    gid=FIRST_APP_ID,
                )
                name = f"return path: {proxy} to {place}, over {transport.upper()}"
                yield name, replace(flow, transparent=True, **identity), host


class _Conversation:
    """A client in the pod, and a server that answers with the address that it sees."""

    def __init__(self, name: str, flow: Flow, host: Namespace, stack: ExitStack) -> None:
        self.name = name
        self.outcome = "lost-reply"
        self._stack = stack
        with host.entered():
            self.server = stack.enter_context(socket.socket(ADDRESS_FAMILY[flow.family], SOCKET_TYPES[flow.transport]))
        self.server.bind((format_address(flow.family, flow.destination), 0))
        if flow.transport == "tcp":
            self.server.listen()
        self.flow = replace(flow, port=self.server.getsockname()[1])

    def start(self, pod: Namespace) -> None:
        with pod.entered():
            self.client = ProbeClient(self.flow, source_port=0)
        self._stack.callback(self.client.close)
        if self.client.error:
            self.outcome = f"not sent: {self.client.error}"

    def answer(self) -> None:
        try:
            if self.flow.transport == "tcp":
                connection, sender = self.server.accept()
                self._stack.enter_context(connection).send(sender[0].encode())
            else:
                _, sender = self.server.recvfrom(2048)
                self.server.sendto(sender[0].encode(), sender)
        except OSError as error:  # such as a reply from 127.0.0.1 that has no route
            self.outcome = f"lost-reply: {error.strerror}"

    def read_answer(self) -> None:
        seen = self.client.read_reply()
        if seen == format_address(self.flow.family, self.flow.source):
            self.outcome = "direct"
        elif seen:
            self.outcome = "rejected" if seen == "refused" else f"the server sees {seen}"


def _converse(conversations: list[_Conversation]) -> None:
    pending = [entry for entry in conversations if not entry.client.error]
    waited = 0.0
    while pending and waited < REPLY_TIMEOUT_SECONDS:
        poller = select.poll()
        handlers = {entry.server.fileno(): entry.answer for entry in pending}
        handlers |= {entry.client.socket.fileno(): entry.read_answer for entry in pending}
        for descriptor in handlers:
            poller.register(descriptor, select.POLLIN)
        start = time.monotonic()
        for descriptor, _ in poller.poll(POLL_SECONDS * 1000):
            handlers[descriptor]()
        waited += min(time.monotonic() - start, POLL_SECONDS)  # a stall on a busy machine is not a lost reply
        pending = [entry for entry in pending if entry.outcome == "lost-reply"]


def check_backend_routes(intent: Intent, families: tuple[Family, ...], *, has_drift: bool) -> tuple[ProbeResult, ...]:
    """Ask the kernel where the current namespace would send its replies. A real one would go to the real proxy."""
    if intent.backend is None:
        return ()
    routing = intent.backend.routing
    mark = intent.backend.mark.number if intent.backend.routes_by_mark else 0
    results = []
    for proxy in routing.reply_via:
        if proxy.family not in families:
            continue
        source = 0
        device = ""
        if to_proxy := rtnetlink.route_to(proxy.family, proxy.network):
            source = to_proxy.source or 0
            device = to_proxy.device
        client = first_outside_address(proxy.family)
        for port in boundary_ports(routing.reply_ports):
            for transport in TRANSPORTS:
                flow = Flow(
                    "out",
                    proxy.family,
                    transport,
                    source,
                    client,
                    port=40000,
                    interface=device,
                    uid=0,
                    gid=0,
                    mark=mark,
                    source_port=port,
                )
                outcome = _next_hop(flow, transport, proxy)
                if outcome == "direct" and mark and has_drift:  # the route depends on the rules that set the mark
                    outcome = "the rules differ from the spec"
                name = f"backend: reply from {transport.upper()} port {port} via {proxy.address}"
                results.append(ProbeResult(name, flow, "direct", "routing.replyVia", outcome))
    return tuple(results)


def check_reply_links(intent: Intent, reply_links: Iterable[ReplyLink], *, has_drift: bool) -> Iterator[ProbeResult]:
    """Ask the kernel where it would send the replies for each of these interfaces, in each family that they have."""
    slots = assign_slots(intent.reply_interfaces)
    for link in reply_links:
        own = {
            address.family: address.number for family in intent.families for address in _addresses_on(link.name, family)
        }
        for family, source in (own or {4: 0}).items():
            client = first_outside_address(family)
            mark = slots[link.name].packet_mark.number
            flow = Flow(
                "out",
                family,
                "tcp",
                source,
                client,
                port=40000,
                interface=link.name,
                uid=0,
                gid=0,
                mark=mark,
                source_port=80,
            )
            route = _route_of(flow, "tcp")
            outcome = f"left via {route.device}" if route else "no route"
            if route and route.device == link.name:
                outcome = "the rules differ from the spec" if has_drift else "direct"
            yield ProbeResult(f"reply through {link.name}", flow, "direct", "routing.replyInterfaces", outcome)


def _addresses_on(name: str, family: Family) -> list[rtnetlink.InterfaceAddress]:
    return [address for address in rtnetlink.addresses(family) if address.link == name and address.is_global]


def _next_hop(flow: Flow, transport: Transport, proxy: Cidr) -> str:
    route = _route_of(flow, transport)
    if route is None:
        return "no route"
    return "direct" if route.gateway == proxy.address else f"left via {route.gateway or route.device}"


def _route_of(flow: Flow, transport: Transport) -> Route | None:
    bits = ADDRESS_BITS[flow.family]
    request = (
        struct.pack("=BB10x", PROTOCOL_FAMILY[flow.family], bits)
        + attribute(rtnetlink.RTA_DST, flow.destination.to_bytes(bits // 8))
        + attribute(RTA_MARK, struct.pack("=I", flow.mark))
        + attribute(RTA_IP_PROTO, bytes([socket.IPPROTO_TCP if transport == "tcp" else socket.IPPROTO_UDP]))
        + attribute(RTA_SPORT, flow.source_port.to_bytes(2))
    )
    with Netlink(ROUTE, "routes") as netlink:
        error_number, body = netlink.request(rtnetlink.GET_ROUTE, flags=0, body=request)
    return None if error_number else rtnetlink.parse_route(flow.family, body)
