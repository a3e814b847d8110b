"""Simulate a conversation: a connection from a client, through the sidecar, to its destination and back.

A conversation consists of legs, such as client to sidecar and sidecar to application. Each leg's handshake and reply
are simulated packet by packet. Whenever the sidecar accepts a leg, it opens the next one. The simulation stops by
raising ConversationEnded when the destination is reached, a packet is lost or a redirect loop is detected.
"""

from __future__ import annotations

from collections.abc import Container
from enum import Enum, auto

from meshnet.core.model.cidr import Family, format_address
from meshnet.core.model.errors import ConversationEnded
from meshnet.core.model.flow import Flow
from meshnet.core.rules.conversation import ConversationTrace, ProxyModel, Step
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.packet import ACK, SYN, TCP, FiveTuple, Packet, Sock
from meshnet.core.rules.trace import Hop, Trace
from meshnet.simulate.walk import PacketResult, SimulatedNamespace

FIRST_SOURCE_PORT = 50000
"""First source port for the sidecar's connections."""

APPLICATION = "the application"


class Server(Enum):
    """Who accepts a leg. ``RELAY`` connects onward as the model says, and ``OUTBOUND`` like any other program."""

    FINAL = auto()
    RELAY = auto()
    OUTBOUND = auto()


class Client:
    """The side that opens a leg.

    A client in the pod has a ``sock``. A remote client has none, and its packets arrive on ``interface``.
    ``five_tuple`` is the connection as the client sees it, before any NAT.
    """

    def __init__(self, name: str, five_tuple: FiveTuple, sock: Sock | None, interface: str) -> None:
        self.name = name
        self.five_tuple = five_tuple
        self.sock = sock
        self.interface = interface


class Leg:
    """An established connection. ``server_sock`` is None if the server is outside the pod."""

    def __init__(
        self,
        client: Client,
        server_sock: Sock | None,
        server_name: str,
        original_destination: tuple[int, int],
        server: Server = Server.FINAL,
    ) -> None:
        self.client = client
        self.server_sock = server_sock
        self.server_name = server_name
        self.original_destination = original_destination
        self.server = server


def simulate_connection(
    pod: SimulatedNamespace,
    flow: Flow,
    proxy: ProxyModel | None,
    *,
    fwmark_accept: bool = False,
    plain_udp_ports: Container[int] = (),
) -> ConversationTrace:
    """Simulate the connection that ``flow`` opens, and the proxy's onward ones, if there is a proxy.

    Wildcard UDP sockets on ``plain_udp_ports`` reply from the address that the route selects.
    """
    return Conversation(pod, flow, proxy, fwmark_accept, plain_udp_ports).run()


def _is_capture(hop: Hop) -> bool:
    return isinstance(hop.target, Tproxy) or (isinstance(hop.target, Translate) and hop.target.kind == "REDIRECT")


class Conversation:
    """The state of one simulated conversation."""

    def __init__(
        self,
        pod: SimulatedNamespace,
        flow: Flow,
        proxy: ProxyModel | None,
        fwmark_accept: bool,
        plain_udp_ports: Container[int],
    ) -> None:
        self._pod = pod
        self._flow = flow
        self._family: Family = flow.family
        self._has_proxy = proxy is not None
        self._sidecar = proxy or ProxyModel()
        self._proxy_name = f"the {self._sidecar.role}"
        self._fwmark_accept = fwmark_accept
        self._plain_udp_ports = plain_udp_ports
        self._steps: list[Step] = []
        self._next_port = FIRST_SOURCE_PORT
        # The sidecar's connections so far, as (listener, destination, source address). A repeat means a loop.
        self._attempts: list[tuple[Server, tuple[int, int], int]] = []
        self._legs: list[Leg] = []

    def run(self) -> ConversationTrace:
        """Simulate the conversation from its first packet and return the trace."""
        pod = self._pod
        flow = self._flow
        pod.reset()
        packet, sock = pod.build_packet(flow)  # sock is None if the sender is outside the pod
        if sock is not None:
            pod.sockets.connect(sock)
        client_name = "the client" if flow.direction == "in" else APPLICATION
        client = Client(client_name, packet.five_tuple(), sock, flow.interface)
        result = pod.receive(packet, flow.interface) if sock is None else pod.send(packet, sock)
        first_trace = self._record_step(
            f"{client_name} connects to {self._format_endpoint(flow.destination, flow.port)}", result
        )
        try:
            self._follow_legs(result, client)
        except ConversationEnded as outcome:
            disposition = outcome.disposition or first_trace.disposition
            if (last := self._steps[-1]).trace.end == "undecided" and len(self._steps) > 1:
                summary = f"when {last.title}, the packet {last.trace.reason}"
                return ConversationTrace(tuple(self._steps), "undecided", summary, None, first_trace.port)
            is_complete = outcome.disposition is None
            return ConversationTrace(
                tuple(self._steps), disposition, outcome.summary, outcome.client_address, first_trace.port, is_complete
            )
        raise AssertionError("unreachable: _follow_legs always raises ConversationEnded")

    def _follow_legs(self, syn_result: PacketResult, client: Client) -> None:
        """Simulate one leg after another until ConversationEnded is raised."""
        while True:
            leg = self._handshake(syn_result, client)
            self._legs.append(leg)
            if leg.server is Server.FINAL:
                self._finish(leg)  # the destination is reached, so this raises ConversationEnded
            syn_result, client = self._connect_upstream(leg)

    def _handshake(self, result: PacketResult, client: Client) -> Leg:
        """Complete a handshake, given the result of its SYN. Raises ConversationEnded if the handshake fails."""
        trace = self._steps[-1].trace
        match result.end:
            case "delivered" if result.sock is not None:  # a listener in the pod received the SYN
                return self._accept_locally(result, client)
            case "delivered":
                raise ConversationEnded(
                    f"connection refused: the packet from {client.name} {result.reason}", "rejected"
                )
            case "left" | "forwarded" if client.sock is not None:  # the SYN left the pod for an external server
                return self._accept_remotely(result, client)
            case "forwarded":
                return self._accept_forwarded(result, client)
            case _:
                raise ConversationEnded(f"the connection from {client.name} {result.reason}", trace.disposition)

    def _accept_locally(self, result: PacketResult, client: Client) -> Leg:
        """Accept a connection on a listener in the pod, and simulate the SYN-ACK and the final ACK."""
        packet = result.packet
        listener = result.sock
        assert listener is not None
        server = self._server(result, listener)
        name = self._server_name(server, listener)
        # The accepted socket inherits one of these marks (inet_request_mark).
        listener_mark = 0 if self._legs else self._sidecar.listener_mark
        packet_mark = packet.mark if self._fwmark_accept and packet.protocol == TCP else 0
        accepted_sock = Sock(
            listener.name,
            self._family,
            packet.protocol,
            packet.destination,
            packet.port,
            peer=packet.source,
            peer_port=packet.source_port,
            transparent=listener.transparent,
            uid=listener.uid,
            gid=listener.gid,
            mark=listener_mark or packet_mark,
            cgroup=listener.cgroup if server is Server.FINAL else self._sidecar.cgroup,
        )
        original_destination = self._original_destination(result, accepted_sock)
        self._pod.sockets.connect(accepted_sock)
        leg = Leg(client, accepted_sock, name, original_destination, server)
        self._send_to_client(
            leg, SYN | ACK, f"{name} replies to {self._format_endpoint(packet.source, packet.source_port)}"
        )
        if packet.protocol == TCP:
            self._send_to_server(leg, f"{client.name} completes the handshake")
        return leg

    def _original_destination(self, result: PacketResult, accepted_sock: Sock) -> tuple[int, int]:
        """Return the original destination (address, port) as the accepting process would determine it.

        SO_ORIGINAL_DST only finds connections whose replies are in the default conntrack zone (getorigdst in
        nf_conntrack_proto.c). In other zones, the socket's local address is used.
        """
        # A DNS proxy knows its resolver. A datagram that TPROXY delivers shows its destination after any NAT.
        if self._flow.port == 53 or (result.packet.protocol != TCP and result.packet.tproxy_socket is None):
            return self._flow.destination, self._flow.port
        connection = result.packet.connection
        if connection is not None:
            _, reply_zone = connection.zones
            if reply_zone == 0:
                *_, address, port = connection.original
                return address, port
        assert accepted_sock.address is not None
        return accepted_sock.address, accepted_sock.port

    def _accept_remotely(self, result: PacketResult, client: Client) -> Leg:
        """Simulate a remote server's SYN-ACK. Raises ConversationEnded if it doesn't reach the client's socket."""
        packet = result.packet
        interface = packet.out_interface
        leg = Leg(
            client, server_sock=None, server_name="the server", original_destination=(packet.destination, packet.port)
        )
        protocol, source, source_port, destination, port = packet.five_tuple()
        reply = Packet(self._family, protocol, destination, port, source, source_port, SYN | ACK)
        reply_result = self._pod.receive(reply, interface)
        self._record_step(f"the server at {self._format_endpoint(destination, port)} replies", reply_result)
        if reply_result.sock is not client.sock:
            raise ConversationEnded(
                f"the reply from the server never reaches {client.name}. It {reply_result.reason}", "lost-reply"
            )
        if protocol == TCP and client.sock is not None:
            sent = self._pod.send(Packet(self._family, *client.five_tuple, ACK, client.sock.mark), client.sock)
            self._record_step(f"{client.name} completes the handshake", sent)
            if sent.end not in ("left", "forwarded"):
                raise ConversationEnded(f"the ACK from {client.name} {sent.reason}", "dropped")
        return leg

    def _accept_forwarded(self, result: PacketResult, client: Client) -> Leg:
        """Simulate the reply to a client on another host, from a server on a third."""
        protocol, source, source_port, server, port = result.packet.five_tuple()
        packet = Packet(self._family, protocol, server, port, source, source_port, SYN | ACK)
        reply = self._pod.receive(packet, result.packet.out_interface)
        self._record_step(f"the server at {self._format_endpoint(server, port)} replies", reply)
        if reply.end != "forwarded":
            raise ConversationEnded(f"the server's reply never reaches the client. It {reply.reason}", "lost-reply")
        is_untracked = reply.packet.route is not None and reply.packet.connection is None
        if is_untracked and (server, port) != client.five_tuple[3:]:
            sender = self._format_endpoint(server, port)
            raise ConversationEnded(f"the server's reply has the wrong source address ({sender})", "lost-reply")
        return Leg(client, None, "the server", (server, port))

    def _send_to_client(self, leg: Leg, flags: int, step_title: str) -> None:
        """Send a segment from the leg's server to its client. Raises ConversationEnded if the client doesn't get it."""
        sock = leg.server_sock
        client = leg.client
        assert sock is not None and sock.address is not None and sock.peer is not None
        header = (self._family, sock.protocol, self._reply_source(sock), sock.port, sock.peer, sock.peer_port)
        result = self._pod.send(Packet(*header, flags, sock.mark), sock)
        self._record_step(step_title, result)
        packet = result.packet
        leaves_pod = result.end in ("left", "forwarded")  # the outcome: it left the pod, or was forwarded out
        client_is_remote = client.sock is None
        reaches_client = leaves_pod if client_is_remote else result.sock is client.sock
        if not reaches_client:
            raise ConversationEnded(
                f"the reply from {leg.server_name} never reaches {client.name}. It {result.reason}", "lost-reply"
            )
        if not client_is_remote:
            return
        # A remote client only accepts a reply from the address and port that it connected to.
        _, client_address, client_port, server_address, server_port = client.five_tuple
        expected = (server_address, server_port, client_address, client_port)
        if (packet.source, packet.source_port, packet.destination, packet.port) != expected:
            sender = self._format_endpoint(packet.source, packet.source_port)
            raise ConversationEnded(
                f"the reply from {leg.server_name} reaches {client.name} with the wrong source address ({sender})",
                "lost-reply",
            )

    def _reply_source(self, sock: Sock) -> int:
        assert sock.address is not None and sock.peer is not None
        if sock.protocol == TCP or sock.transparent or sock.port not in self._plain_udp_ports:
            return sock.address
        return self._pod.routing(self._family).default_source(sock.peer, sock.mark, sock.uid) or sock.address

    def _send_to_server(self, leg: Leg, step_title: str) -> None:
        """Send an ACK from the leg's client to its server. Raises ConversationEnded if the server doesn't get it."""
        client = leg.client
        protocol, source, source_port, destination, port = client.five_tuple
        packet = Packet(self._family, protocol, source, source_port, destination, port, ACK)
        if client.sock is None:  # the client is outside the pod
            packet.mark = self._flow.mark
            result = self._pod.receive(packet, client.interface)
        else:
            packet.mark = client.sock.mark
            result = self._pod.send(packet, client.sock)
        self._record_step(step_title, result)
        if result.sock is not leg.server_sock:
            raise ConversationEnded(f"{client.name} cannot complete the handshake: its ACK {result.reason}", "dropped")

    def _finish(self, last_leg: Leg) -> None:
        """Send the response back along every leg, then raise ConversationEnded with the final result."""
        for leg in reversed(self._legs):
            if leg.server_sock is not None:
                self._send_to_client(leg, ACK, f"{leg.server_name} sends data to {leg.client.name}")
        if last_leg.server_sock is None:  # the server is outside the pod, so its socket isn't simulated
            raise ConversationEnded(
                f"{last_leg.client.name} reaches the server at {self._format_endpoint(*last_leg.original_destination)}"
            )
        peer = last_leg.server_sock.peer
        assert peer is not None
        via = "" if len(self._legs) == 1 else f" via {self._proxy_name}"
        raise ConversationEnded(
            f"{last_leg.server_name} receives the connection{via} "
            f"and sees client address {format_address(self._family, peer)}",
            client_address=peer,
        )

    def _connect_upstream(self, leg: Leg) -> tuple[PacketResult, Client]:
        """Open the next leg, from the sidecar to the destination, after the sidecar has accepted ``leg``.

        Returns the result of the SYN and the client side of the new leg. Raises ConversationEnded if the sidecar has
        already made the same connection, which indicates a redirect loop.
        """
        sidecar = self._sidecar
        is_inbound = leg.server is Server.RELAY
        upstream = sidecar.connect_to if is_inbound and sidecar.connect_to is not None else leg.original_destination
        uses_client_address = is_inbound and sidecar.uses_client_address
        # Connections made from the client's address are marked, so that the replies can be routed back to the sidecar.
        mark = sidecar.mark if uses_client_address else sidecar.default_mark
        assert leg.server_sock is not None and leg.server_sock.peer is not None
        bind_address = (sidecar.bind or dict(sidecar.binds).get(leg.server_sock.port)) if is_inbound else None
        protocol = leg.server_sock.protocol
        address, port = upstream
        if uses_client_address:
            source = sidecar.claimed_source or leg.server_sock.peer
        else:
            source = bind_address if bind_address is not None else self._default_source(address, mark)
        attempt = (leg.server, upstream, source)
        if attempt in self._attempts:
            count = len(self._attempts)
            raise ConversationEnded(
                f"{self._proxy_name}'s own connection is redirected back to {leg.server_name} "
                f"(redirect loop detected after {count} {sidecar.role} connection{'s' if count > 1 else ''})",
                "loop",
            )
        self._attempts.append(attempt)
        sock = Sock(
            "sidecar",
            self._family,
            protocol,
            source,
            leg.server_sock.peer_port if uses_client_address and sidecar.uses_client_port else self._next_port,
            peer=address,
            peer_port=port,
            transparent=uses_client_address,
            uid=sidecar.uid,
            gid=sidecar.gid,
            groups=sidecar.groups,
            mark=mark,
            cgroup=sidecar.cgroup,
        )
        self._next_port += 1
        self._pod.sockets.connect(sock)
        packet = Packet(self._family, protocol, source, sock.port, address, port, SYN, mark)
        result = self._pod.send(packet, sock)
        client = Client(self._proxy_name, (protocol, source, sock.port, *upstream), sock, interface="")
        identity = f"uid {sidecar.uid}, gid {sidecar.gid}"
        if mark:
            identity += f", mark {mark:#x}"
        source_text = format_address(self._family, source)
        step_title = f"{client.name} ({identity}) connects to {self._format_endpoint(*upstream)} from {source_text}"
        self._record_step(step_title, result, by_sidecar=True)
        return result, client

    def _default_source(self, destination: int, mark: int) -> int:
        """Return the source address that the kernel picks for the sidecar, or ``destination`` if there is no route."""
        source = self._pod.routing(self._family).default_source(destination, mark, self._sidecar.uid)
        return destination if source is None else source

    def _server(self, result: PacketResult, listener: Sock) -> Server:
        proxy = self._sidecar
        if not self._has_proxy:
            return Server.FINAL
        if proxy.owns_captures:
            is_same_socket = listener.port == self._steps[0].trace.port and result.packet.redirected
            is_proxy = not self._legs or is_same_socket or any(map(_is_capture, self._steps[-1].trace.hops))
            return Server.RELAY if is_proxy and listener.port not in proxy.foreign_ports else Server.FINAL
        if listener.port == proxy.inbound_port:
            return Server.RELAY
        return Server.OUTBOUND if listener.port in (proxy.outbound_port, proxy.udp_port) else Server.FINAL

    def _server_name(self, server: Server, listener: Sock) -> str:
        if server is Server.FINAL:
            return APPLICATION if listener.name in ("", "application") else listener.name
        proxy = self._sidecar
        if proxy.role == "sidecar" and listener.port == proxy.inbound_port:
            return "the sidecar's inbound listener"
        if proxy.role == "sidecar" and listener.port in (proxy.outbound_port, proxy.udp_port):
            return "the sidecar's outbound listener"
        return self._proxy_name

    def _record_step(self, step_title: str, result: PacketResult, *, by_sidecar: bool = False) -> Trace:
        """Add a packet to the conversation's steps and return its trace."""
        trace = self._pod.trace(result)
        self._steps.append(Step(step_title, trace, by_sidecar))
        return trace

    def _format_endpoint(self, address: int, port: int) -> str:
        text = format_address(self._family, address)
        return f"[{text}]:{port}" if self._family == 6 else f"{text}:{port}"
