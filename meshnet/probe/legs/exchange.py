"""Play one leg packet by packet, and say which packet is lost, and where."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial

from meshnet.core.kernel.netlink import conntrack
from meshnet.core.kernel.netlink.rtnetlink import route_to
from meshnet.core.kernel.packet_headers import Segment
from meshnet.core.model import value
from meshnet.core.model.cidr import LOOPBACK, Family, format_address
from meshnet.core.model.hostname import join_host_port
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.model.text import printable
from meshnet.core.rules.packet import ACK, RST, SYN
from meshnet.probe.legs.checkpoints import Checkpoints, Hook, Sighting
from meshnet.probe.legs.leg import Leg, LegKind
from meshnet.probe.legs.outside import Outside, Untestable
from meshnet.probe.legs.reply_route import find_wrong_turn
from meshnet.probe.legs.scene import Identity, owner_of
from meshnet.probe.listen import ListenerConfig
from meshnet.probe.outcome_kind import not_sent
from meshnet.probe.outcomes import Stop
from meshnet.probe.traffic import craft
from meshnet.probe.traffic.client import ProbeClient, send_datagram, send_raw

PUSH = 0x08
SEQUENCE_SPACE = 1 << 32

LOST_AFTER = {
    Hook.PREROUTING: "is dropped by routing",
    Hook.OUTPUT: "has no route after the OUTPUT rules",
    Hook.POSTROUTING: "is sent over lo, but does not arrive",
}
ROUTING_GUESS = "it has no local route, or rp_filter or src_valid_mark refuses it"
MISSING_REPLY_GUESS = "the listener's queue is full, a NOTRACK rule matches it, or a policy rule leaves it no route"


@dataclass(frozen=True, slots=True)
class Stage:
    """What the legs of one family share.

    ``proxies`` are the listeners that the specs expect. ``udp_stand_ins`` are the application's stand-ins, by port.
    """

    outside: Outside
    checkpoints: Checkpoints
    listeners: Sequence[ListeningSocket]
    proxies: Sequence[ListenerConfig]
    proxy: Identity | None
    always_uses_cookies: bool
    udp_stand_ins: Mapping[int, socket.socket]


@dataclass(frozen=True, slots=True)
class Turn:
    """One packet of an exchange, as messages name it."""

    name: str
    is_reply: bool = False
    is_first: bool = False


OPENINGS = {"tcp": Turn("SYN", is_first=True), "udp": Turn("datagram", is_first=True)}
ANSWERS = {"tcp": Turn("SYN-ACK", is_reply=True), "udp": Turn("reply", is_reply=True)}
REQUEST = Turn("request")
CLIENTS_ACK = Turn("handshake's last ACK")
SERVERS_ACK = Turn("request's ACK", is_reply=True)
RESPONSE = Turn("response", is_reply=True)


@dataclass
class Loss(Exception):
    """A packet that didn't arrive as it should. ``fate`` continues a sentence such as "the SYN-ACK ...".

    ``guess`` lists the possible causes of a loss that no rule explains.
    """

    turn: Turn
    fate: str
    outcome: str = "dropped"
    stop: Stop | None = None
    is_unexplained: bool = False
    guess: str = ""


class Exchange:
    """The packets of one leg, sent from the pod's namespace. ``port`` is the client's."""

    def __init__(self, stage: Stage, leg: Leg, port: int) -> None:
        self._stage = stage
        self._checkpoints = stage.checkpoints
        self._leg = leg
        self._flow = flow = leg.flow
        self._opening = Segment(flow.transport, flow.family, flow.source, flow.destination, port, flow.port)
        self._client: ProbeClient | None = None
        self._server: Identity | None = None  # None for another host
        self._server_interface = ""
        self._cleanup = ExitStack()

    def play(self) -> str:
        """Return the client's address as the server sees it. Raises Loss or Untestable."""
        with self._cleanup:
            arrival = self._open()
            self._check_receiver(arrival)
            client_address = format_address(self._flow.family, arrival.segment.source)
            if self._leg.keeps_source and arrival.segment.source != self._flow.source:
                raise Loss(self._first_turn, f"gets the source {client_address} from a NAT rule", "wrong-source")
            if self._leg.tests_only_source:
                return client_address
            received = arrival.segment
            if arrival.is_leaving:
                self._server_interface = arrival.exit
                received = self._open_through_outlet(arrival)
            if self._flow.transport == "tcp":
                self._finish_tcp(received)
            else:
                self._finish_udp(received)
        return client_address

    @property
    def _first_turn(self) -> Turn:
        return OPENINGS[self._flow.transport]

    def _open(self) -> Sighting:
        """Send the first packet, and return where it ends."""
        self._checkpoints.reset()
        if self._leg.has_local_client:
            self._client = ProbeClient(self._flow, self._opening.source_port)
            self._cleanup.callback(self._client.close)
            if self._client.error and not self._checkpoints.has_packets():
                raise Loss(self._first_turn, f"cannot be sent: {self._client.error}", not_sent(self._client.error))
        else:
            # Each leg has its own numbers, so that a late segment of an earlier leg isn't taken for its answer.
            sequence = self._opening.source_port << 8
            self._send_as_client(replace(self._opening, flag_bits=SYN, sequence=sequence))
        arrival = self._follow(self._first_turn, _is_opening)[-1]
        if self._flow.transport == "tcp" and arrival.is_delivered:
            self._cleanup.callback(self._reset, arrival.segment)
        return arrival

    def _open_through_outlet(self, departure: Sighting) -> Segment:
        """Send the first packet again, to a temporary link. Conntrack keeps an entry only if its packet leaves."""
        outside = self._stage.outside
        if departure.exit == outside.outlet:
            return departure.segment
        detoured = self._open_on_detour()
        if detoured.source not in (self._flow.source, departure.segment.source):
            # MASQUERADE, such as Docker's, drops a connection whose later packets leave by another interface.
            outside.keep_source(self._opening, departure.segment.source)
            detoured = self._open_on_detour()
        return detoured

    def _open_on_detour(self) -> Segment:
        outside = self._stage.outside
        self._cleanup.close()
        with outside.detour(self._flow, self._opening.source_port), suppress(Loss):
            departure = self._open()
            if departure.exit == outside.outlet:
                return departure.segment
        raise Untestable("another program's rule keeps the probe from the temporary interface")

    def _check_receiver(self, arrival: Sighting) -> None:
        """Raise Loss unless the first packet has reached the right listener or link."""
        leg = self._leg
        segment = arrival.segment
        if arrival.is_leaving and leg.has_local_server:
            raise Loss(self._first_turn, f"leaves by {printable(arrival.exit)} instead of being delivered", "direct")
        if arrival.is_leaving:
            self._check_exit(self._first_turn, arrival)
            return
        tproxy_port = self._checkpoints.tproxy_port()
        port = tproxy_port or segment.port
        is_translated = (segment.destination, segment.port) != (self._flow.destination, self._flow.port)
        if leg.proxy_ports is None:
            is_right = leg.has_local_server and not tproxy_port and not is_translated
        else:
            is_right = leg.proxy_ports.covers(port)
        if not is_right:
            raise self._misdelivery(port, segment)
        self._server = self._find_server(port, None if tproxy_port else segment.destination)
        if is_translated and segment.transport == "tcp" and not self._has_default_zone():
            raise Loss(self._first_turn, "is in another conntrack zone, where the proxy can't find its destination")

    def _misdelivery(self, port: int, segment: Segment) -> Loss:
        for proxy in self._stage.proxies:
            if (proxy.transport, proxy.port) == (segment.transport, port):
                return Loss(self._first_turn, f"is sent to the proxy's port {port} instead", proxy.name)
        receiver = _endpoint(segment.family, segment.destination, port)
        if self._leg.proxy_ports:
            return Loss(self._first_turn, f"is delivered to {receiver} instead", "direct")
        return Loss(self._first_turn, f"is delivered to {receiver} on this host instead", "redirected")

    def _find_server(self, port: int, address: int | None) -> Identity:
        """Return who answers on a port. Without an address, TPROXY chooses the listener, which must be transparent."""
        flow = self._flow
        for listener in self._stage.listeners:
            if (listener.transport, listener.port) != (flow.transport, port) or flow.family not in listener.families:
                continue
            is_suitable = listener.transparent if address is None else listener.address in (None, address)
            is_dns_program = self._leg.predicted.disposition == "dns-proxy" and _has_real_owner(listener)
            if is_suitable and self._leg.proxy_ports and not is_dns_program:
                return self._stage.proxy or owner_of(listener)
            if is_suitable:
                return owner_of(listener)
        if address is None:
            raise Loss(self._first_turn, f"is dropped, because port {port} has no transparent listener")
        receiver = _endpoint(flow.family, address, port)
        raise Loss(self._first_turn, f"is refused, because nothing listens on {receiver}", "rejected")

    def _has_default_zone(self) -> bool:
        """Return whether SO_ORIGINAL_DST would find the connection. 0.2.0 gave DNS a zone, and needs no destination."""
        if self._leg.predicted.disposition == "dns-proxy":
            return True
        return conntrack.reply_ends(self._flow.family, socket.IPPROTO_TCP, _ends(self._opening)) is not None

    def _finish_udp(self, received: Segment) -> None:
        turn = ANSWERS["udp"]
        self._checkpoints.reset()
        is_for_application = self._server is not None and self._leg.proxy_ports is None
        stand_in = self._stage.udp_stand_ins.get(received.port) if is_for_application else None
        try:
            if stand_in:
                send_datagram(stand_in, _reversed(received))
            else:
                self._send_as_server(_reversed(received))
        except OSError as error:
            # A raw socket is routed without its ports, which these policy rules need.
            if not stand_in and self._leg.reply_route:
                raise Untestable("only the real server can send this reply") from error
            is_from_loopback = LOOPBACK[received.family].contains(received.family, received.destination)
            if not stand_in and is_from_loopback and self._leg.kind is LegKind.RETURN_PATH:
                return  # another leg tests this reply with a stand-in
            raise Loss(turn, f"cannot be sent: {error.strerror}") from error
        self._check_reply(turn, self._follow(turn, _is_opening)[-1])

    def _finish_tcp(self, syn: Segment) -> None:
        turn = ANSWERS["tcp"]
        client_next = _after(syn)
        from_server = replace(_reversed(syn), acknowledged=client_next)
        if self._server is None:
            self._send_as_server(replace(from_server, flag_bits=SYN | ACK, sequence=craft.INITIAL_SEQUENCE))
        path = self._follow(turn, lambda segment: segment.acknowledged == client_next)
        if path[-1].segment.flag_bits & RST:
            raise Loss(self._first_turn, "is answered with a reset", "rejected")
        self._check_reply(turn, path[-1])
        server_next = _after(path[-1].segment)
        if self._server:
            self._server = self._server._replace(mark=path[0].mark)  # with tcp_fwmark_accept, that of the SYN

        request = _with_data(self._opening, client_next, server_next)
        response = _with_data(from_server, server_next, _after(request))
        self._send_request(request, syn)
        self._send_reply(SERVERS_ACK, _without_data(response))
        self._send_reply(RESPONSE, response)

    def _send_request(self, request: Segment, syn: Segment) -> None:
        if self._client and not self._client.send_when_connected(request.payload, self._checkpoints.patience):
            self._raise_stop(REQUEST)
            raise Loss(ANSWERS["tcp"], "arrives, but the connection is not established", is_unexplained=True)
        # A SYN cookie leaves no socket for the ACK to find, so only TPROXY can lead it to the proxy's listener.
        needs_tproxy = self._stage.always_uses_cookies and not self._client and self._checkpoints.tproxy_port()
        if needs_tproxy:
            self._checkpoints.reset()
        for turn, segment in ((CLIENTS_ACK, _without_data(request)), (REQUEST, request)):
            if self._client is None:
                self._send_as_client(segment)
            end = self._follow(turn, partial(_is_copy_of, segment))[-1]
            is_like_syn = end.is_delivered and _ends(end.segment) == _ends(syn)
            if not (is_like_syn if self._leg.has_local_server else end.is_leaving):
                raise Loss(turn, "does not go where its SYN went")
            if needs_tproxy and not self._checkpoints.tproxy_port():
                raise Loss(turn, "goes to the application, because net.ipv4.tcp_syncookies is 2", "direct")

    def _send_reply(self, turn: Turn, reply: Segment) -> None:
        try:
            self._send_as_server(reply)
        except OSError:  # a raw socket is routed without its ports, and the SYN-ACK has already proven the route
            return
        end = self._follow(turn, partial(_is_copy_of, reply))[-1]
        if self._leg.has_local_client or end.is_delivered:
            self._check_reply(turn, end)

    def _reset(self, syn: Segment) -> None:
        """End the handshake, or else the listener would repeat its SYN-ACK when the checkpoints are gone."""
        reset = replace(self._opening, flag_bits=RST, sequence=_after(syn))
        with suppress(OSError):
            # Conntrack has seen the request, and the listener hasn't, so each expects another number.
            self._send_as_client(replace(reset, sequence=_after(reset)))
            self._send_as_client(reset)

    def _check_reply(self, turn: Turn, end: Sighting) -> None:
        """Raise Loss unless a reply has come back to the client, from the address that the client called."""
        client = self._leg.kind.client
        if self._leg.has_local_client and end.is_leaving:
            raise Loss(turn, f"leaves by {printable(end.exit)} instead of going back to the {client}")
        if not self._leg.has_local_client and end.is_delivered:
            raise Loss(turn, f"has the mark {end.mark:#x} and is routed to this host, instead of back to the {client}")
        if end.is_leaving:
            self._check_exit(turn, end)
        route = self._leg.reply_route
        if route and route.gateway and (fate := find_wrong_turn(self._flow, route, end.mark)):
            raise Loss(turn, fate)
        if _ends(end.segment) != _ends(_reversed(self._opening)):
            source, destination = (_endpoint(self._flow.family, *pair) for pair in _ends(end.segment))
            raise Loss(turn, f"goes from {source} to {destination}, so the {client} does not recognise it")

    def _check_exit(self, turn: Turn, end: Sighting) -> None:
        exits = self._leg.exits
        if exits and end.exit not in exits:
            raise Loss(turn, f"leaves by {printable(end.exit)} instead of {printable(exits[0])}")

    def _follow(self, turn: Turn, is_wanted: Callable[[Segment], bool]) -> list[Sighting]:
        """Return the sightings of a packet up to a socket or a link. Raises Loss if it doesn't get that far."""
        path = self._checkpoints.follow(is_wanted)
        if path and (path[-1].is_delivered or path[-1].is_leaving):
            return path
        tproxy_port = self._checkpoints.tproxy_port() or self._expected_tproxy_port()
        if turn.is_first and tproxy_port:
            self._find_server(tproxy_port, None)
        self._raise_stop(turn)
        fate, guess = self._describe_disappearance(turn, path)
        raise Loss(turn, fate, is_unexplained=True, guess=guess)

    def _describe_disappearance(self, turn: Turn, path: Sequence[Sighting]) -> tuple[str, str]:
        """Return what is known about a packet that no rule has stopped, and a guess at the cause."""
        flow = self._flow
        if path:
            return LOST_AFTER[path[-1].hook], ROUTING_GUESS if path[-1].hook is Hook.PREROUTING else ""
        if not (turn.is_reply and self._server):
            return f"does not get past {printable(flow.interface)}", "that interface is down or has an ingress filter"
        if route_to(flow.family, flow.source) is None:
            return f"is never sent: there is no route back to {format_address(flow.family, flow.source)}", ""
        return "does not come back", MISSING_REPLY_GUESS

    def _expected_tproxy_port(self) -> int | None:
        """Return where TPROXY should send the leg. In nftables, a rule that finds no listener leaves no trace."""
        ports = self._leg.proxy_ports
        for proxy in self._stage.proxies:
            if ports and ports.covers(proxy.port) and proxy.transparent and proxy.transport == self._flow.transport:
                return proxy.port
        return None

    def _raise_stop(self, turn: Turn) -> None:
        if stop := self._checkpoints.find_stop():
            raise Loss(turn, f"is {stop.outcome} by {stop.place}", stop.outcome, stop)

    def _send_as_client(self, segment: Segment) -> None:
        if self._leg.has_local_client:
            send_raw(self._flow, segment)
        else:
            self._stage.outside.inject(self._flow.interface, segment, self._flow.mac)

    def _send_as_server(self, segment: Segment) -> None:
        if self._server is None:
            self._stage.outside.inject(self._server_interface, segment)
        else:
            sender = self._server.sending(value.replace(self._flow, cgroup=None))
            send_raw(sender, segment)


def _has_real_owner(listener: ListeningSocket) -> bool:
    return listener.process is not None and listener.process.pid != os.getpid()


def _is_opening(segment: Segment) -> bool:
    return segment.transport == "udp" or segment.flag_bits & (SYN | ACK) == SYN


def _with_data(segment: Segment, sequence: int, acknowledged: int) -> Segment:
    return replace(segment, flag_bits=PUSH | ACK, sequence=sequence, acknowledged=acknowledged, payload=b"?")


def _without_data(segment: Segment) -> Segment:
    return replace(segment, flag_bits=ACK, payload=b"")


def _is_copy_of(original: Segment, segment: Segment) -> bool:
    """Return whether a traced segment is one that was sent. NAT may have changed its addresses and ports."""
    has_same_flags = (segment.flag_bits ^ original.flag_bits) & (SYN | RST | PUSH | ACK) == 0
    return has_same_flags and segment.sequence == original.sequence


def _after(segment: Segment) -> int:
    """Return the sequence number that follows a SYN, or one byte of data."""
    return (segment.sequence + 1) % SEQUENCE_SPACE


def _ends(segment: Segment) -> conntrack.Ends:
    return (segment.source, segment.source_port), (segment.destination, segment.port)


def _reversed(segment: Segment) -> Segment:
    return Segment(
        segment.transport, segment.family, segment.destination, segment.source, segment.port, segment.source_port
    )


def _endpoint(family: Family, address: int, port: int) -> str:
    return join_host_port(format_address(family, address), port)
