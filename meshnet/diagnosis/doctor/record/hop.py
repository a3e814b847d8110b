"""Choose the leg on which the program that took a connection passed it on."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property

from meshnet.core.model.observed.recording import Sighting
from meshnet.core.model.observed.sockets import Process
from meshnet.core.model.observed.symptom import Symptom
from meshnet.diagnosis.doctor.record.ending import Ending
from meshnet.diagnosis.doctor.record.exchanges import Exchange
from meshnet.diagnosis.doctor.record.leg import Leg
from meshnet.diagnosis.doctor.record.onward import HEADER_BYTES, LegSimilarity, candidates, compare, deadline
from meshnet.diagnosis.doctor.record.passage import format_endpoint
from meshnet.diagnosis.known_proxies import TUN_PROXIES, is_relay, traits_of

SOON_MILLISECONDS = 1000


@dataclass(frozen=True, slots=True, order=True)
class Rank:
    """The evidence that a leg is the onward one. True is better, and a field counts only if those above it tie."""

    may_be_same_program: bool  # no other program is known to have opened it
    is_no_rival: bool  # it doesn't go to a listener that the connection has already passed
    names_client: bool  # in a PROXY header, or as its source address
    carries_and_agrees: bool  # it has the request, and fails or succeeds as the client's leg does
    has_stronger_half: bool  # of those two: agreeing if the client's leg failed, and otherwise carrying
    agrees: bool
    is_no_lookup: bool
    similarity: LegSimilarity
    is_owned_in_time: bool  # only the time ties it to the client, but the same program opened it


@dataclass(frozen=True, slots=True)
class Link:
    """A leg that may be the onward one. ``is_firm``: the evidence suffices, unless another leg has as much."""

    hop: RecordedHop
    similarity: LegSimilarity
    is_firm: bool
    is_by_timing: bool  # nothing but the time ties it to this client
    rank: Rank


class RecordedHop(Leg):
    """A leg, and the program at its end. ``earlier`` has the legs that led to it."""

    earlier: tuple[RecordedHop, ...] = ()

    @property
    def exchange(self) -> Exchange:
        return self._exchange

    @property
    def flow(self) -> str:
        return self._flow(self._first)

    @property
    def source(self) -> str:
        return self._address(self._final_source())

    @property
    def target(self) -> str:
        return self._endpoint(self._target())

    @property
    def program(self) -> str:
        return taker.name if (taker := self._taker()) else "the program"

    @property
    def listener_port(self) -> int | None:
        ports = {listener.port for listener in self._listeners()}
        return ports.pop() if len(ports) == 1 and not self._tun_owner else None

    @property
    def is_resolver(self) -> bool:
        return traits_of(self._taker()).is_resolver

    @property
    def may_enter_vpn(self) -> bool:
        """Whether it went into a TUN device whose program nothing shows to be a proxy."""
        return self._tun_owner is not None and self._tun_owner.name not in TUN_PROXIES and not self._is_written_back()

    @cached_property
    def is_relay(self) -> bool:
        """Whether the program at the end of this leg acts as a proxy, or stands in for another host."""
        return self.is_known_relay or (self.is_taken and self.is_intercepted() and not self.is_published())

    @cached_property
    def is_known_relay(self) -> bool:
        """Whether its name, configuration, socket or protocol shows that the program is a proxy."""
        ports = set(self._recording.places[self._end_place].relay_ports)
        ports.update(port for proxy in self._snapshot.proxy_health for port in proxy.ports if not self._end_place)
        is_known = self.listener_port in ports or is_relay(self._taker())
        if self.is_intercepted():
            is_known |= bool(self._tun_owner) or any(listener.transparent for listener in self._listeners())
        return self.is_taken and (is_known or self._exchange.dialogue.is_for_proxy)

    @property
    def exit_packet(self) -> Sighting | None:
        """The request as it left the watched namespace for its server, or for a router on the way there."""
        return None if self.is_taken or self._last.place else self._departure

    @property
    def departure(self) -> Sighting | None:
        """The request as it was routed out of the namespace in which it was first seen."""
        return None if self._departure and self._is_bridge_port(self._departure) else self._departure

    @property
    def incoming_reply(self) -> Sighting | None:
        return self._on_link((reply for reply in self._exchange.replies if not reply.error), "in")

    @property
    def is_repeated(self) -> bool:
        """Whether the same listener or TUN device has already taken this connection."""
        return self.is_taken and any(hop._lap == self._lap for hop in self.earlier)

    @property
    def _lap(self) -> object:
        return self._end_place, self._listeners() or self._service

    def as_symptom(self) -> Symptom | None:
        """Return an onward leg as a question for the model, if a known program here sent it."""
        first = self._first
        sender = (self._sender() or self.earlier[-1]._taker()) if self.earlier else None
        if sender is None or self._place:
            return None
        sockets = self._recording.places[0].connections
        mark = next((socket.mark for socket in sockets if (socket.address, socket.port) == first.sender), 0)
        symptom = Symptom(first.family, first.transport, *first.receiver, first.source, sender.uid, sender.gid)
        return replace(symptom, source_port=first.source_port, mark=mark)

    def best_links(self) -> list[Link]:
        """Return the onward legs with the best evidence, without those that only continue one of the others."""
        links = sorted(self._links(), key=lambda link: (link.rank, link.is_firm), reverse=True)
        best = [link for link in links if link.rank == links[0].rank]
        best = [link for link in best if not any(other.hop._leads_to(link.hop) for other in best)] or best
        is_mixed = len({link.hop._service for link in best if link.is_by_timing}) > 1
        return [replace(link, is_firm=False) for link in best] if is_mixed else best

    def _leads_to(self, other: RecordedHop) -> bool:
        is_within = self._first.time < other._first.time <= deadline(self._exchange)
        if not (self.is_taken and is_within and self._service != other._service):
            return False
        return self.is_relay or compare(self._exchange.dialogue, other._exchange.dialogue).has_same_request

    @cached_property
    def may_hide_error(self) -> bool:
        """Whether a proxy that the client dialled gave an answer that doctor can't read, and that may be its own."""
        is_dialled = self.is_relay and not (self.is_intercepted() or self._exchange.dialogue.is_for_proxy)
        return is_dialled and self.ending.result == "works" and not self.ending.is_proven

    @cached_property
    def _service(self) -> object:
        return self._first.transport, self._end_place, self._target(), self.is_taken

    def _links(self) -> Iterator[Link]:
        line = (*self.earlier, self)
        is_single = self._exchange.first_request_only() is self._exchange
        for whole in candidates(self._packets, self._exchange):
            exchange = whole.first_request_only() if is_single else whole
            if exchange.first.place == self._end_place and not self._is_for_another_client(exchange):
                hop = RecordedHop(self._recording, self._snapshot, self._packets, exchange, len(line))
                hop.earlier = line
                hop.client = self.program
                if not self._is_too_late(hop) and (link := self._weigh(hop)):
                    yield link

    @cached_property
    def _client_ports(self) -> set[int]:
        exchanges = [hop._exchange for hop in (*self.earlier, self)]
        announced = {exchange.dialogue.header.code for exchange in exchanges if exchange.dialogue.header}
        return announced | {packet.source_port for exchange in exchanges for packet in exchange.requests}

    def _is_for_another_client(self, other: Exchange) -> bool:
        """A leg names another client in its header, or goes back to one from a listener on the way."""
        header = other.dialogue.header
        line = (*self.earlier, self)
        if header and header.code and header.code not in self._client_ports:
            return True
        listeners = {port for hop in line for port in (hop._first.port, hop._target()[1])}
        is_own_leg = any(other.first.ports == hop._first.ports for hop in line)
        return other.is_reused and (other.first.source_port in listeners or is_own_leg)

    def _is_too_late(self, other: RecordedHop) -> bool:
        """An answer that the client already had can't have come from that leg."""
        dialogue = self._exchange.dialogue
        theirs = other._exchange.dialogue.answers
        ours = dialogue.tls_answers or dialogue.answers
        if not (theirs and ours) or self.ending.has_failed:
            return False
        return theirs[0].time > min(deadline(self._exchange), ours[-1].time)

    def _weigh(self, other: RecordedHop) -> Link | None:
        similarity = compare(self._exchange.dialogue, other._exchange.dialogue)
        sender = other._sender()
        taker = self._taker()
        is_owned = bool(sender and taker and (sender.name, sender.uid) == (taker.name, taker.uid))
        is_foreign = bool(sender and taker and sender.name != taker.name)
        is_named = self._is_named_by(other)
        is_rival = not is_owned and self._is_rival(other)
        has_sidecar = any(
            socket.transparent or is_relay(socket.process) for socket in self._recording.places[self._end_place].sockets
        )
        is_copy = similarity.has_same_request and similarity.has_same_answer
        if is_rival and not (self._may_hide_proxy(other) and (is_copy or (has_sidecar and not self.is_relay))):
            return None
        if not (is_named or similarity.has_same_request) and (
            is_foreign or not self._could_carry(other, similarity, is_owned)
        ):
            return None
        is_firm = is_named or (not is_foreign and not is_rival and self._is_firm(other, similarity, is_owned))
        carries = similarity.has_same_request or similarity.has_same_size
        agrees = other.ending.has_failed == self.ending.has_failed or (self.may_hide_error and not carries)
        is_by_timing = not (carries or is_named or similarity.has_same_answer)
        rank = Rank(
            may_be_same_program=not is_foreign,
            is_no_rival=not is_rival,
            names_client=is_named,
            carries_and_agrees=carries and agrees,
            # If this leg failed, one that succeeds with the same request is more likely another client's.
            has_stronger_half=agrees if self.ending.has_failed else carries,
            agrees=agrees,
            is_no_lookup=other._exchange.dialogue.protocol != "dns",
            similarity=similarity,
            is_owned_in_time=is_by_timing and is_owned,
        )
        return Link(other, similarity, is_firm, is_by_timing, rank)

    def _sender(self) -> Process | None:
        owners = (self._owner(self._place, packet.sender, packet.receiver) for packet in self._exchange.requests)
        sockets = self._recording.places[self._place].sockets if self._first.transport == "udp" else ()
        unconnected = (
            socket.process for socket in sockets if (socket.transport, socket.port) == ("udp", self._first.source_port)
        )
        return next(filter(None, (*owners, *unconnected)), None)

    def _is_named_by(self, other: RecordedHop) -> bool:
        """Return whether a leg has the client's port in its header, or a remote client's address as its source."""
        header = other._exchange.dialogue.header
        origin = (*self.earlier, self)[0]
        is_spoofed = bool(origin.arrival) and other._first.source == origin._first.source
        is_new = not any(hop._service == other._service and not hop.arrival for hop in (*self.earlier, self))
        return is_new and (is_spoofed or bool(header and header.code))

    def _is_rival(self, other: RecordedHop) -> bool:
        """Return whether a leg goes to a listener that this connection has already passed."""
        is_transparent = any(listener.transparent for listener in self._listeners()) or self._is_named_by(other)
        passed = self.earlier if self._may_hide_proxy(other) and is_transparent else (*self.earlier, self)
        return any(hop._service == other._service for hop in passed)

    def _may_hide_proxy(self, other: RecordedHop) -> bool:
        """A sidecar takes connections from outside, and then connects to the address that they were for."""
        return self._service == other._service and bool(self.arrival or self._entry)

    def _could_carry(self, other: RecordedHop, similarity: LegSimilarity, is_owned: bool) -> bool:
        """Return whether a leg with other bytes may carry this one, as after encryption, or was meant to."""
        ours = self._exchange.dialogue
        theirs = other._exchange.dialogue
        if other._exchange.is_reused and not is_owned:
            return False
        causes = (self._first, *ours.client.data)
        if not is_owned and not any(0 <= other._first.time - cause.time <= SOON_MILLISECONDS for cause in causes):
            return False
        sealed = ours.tls_requests
        if sealed and theirs.protocol == "http" and theirs.requests[0].time < sealed[0].time:
            return False
        if other.ending.has_failed:
            return not self.ending.is_proven and (is_owned or self.is_relay or self.ending.has_failed)
        if theirs.protocol == "dns":
            return False
        if self._is_blind() or not theirs.requests:
            return self._is_blind() or bool(theirs.answers) or not (ours.answers and ours.requests)
        if self.ending.result == "works" and not theirs.answers:
            return False
        if not self.is_relay and ours.answer_size > 1.1 * theirs.answer_size + 2 * HEADER_BYTES and not is_owned:
            return False
        if self.is_relay or ours.protocol != "http":
            return True
        if theirs.protocol == "http":
            return similarity.has_same_answer or is_owned or other._is_alone()
        return theirs.client.size(theirs.requests[0].packet) >= ours.requests[0].packet.size

    def _is_alone(self) -> bool:
        """Return whether the watched attempts explain all connections to this leg's destination."""
        attempts = len(self._packets.attempts(self._recording.symptom))
        return not self._exchange.is_reused and len(self._packets.openings_like(self._exchange)) <= attempts

    def _is_firm(self, other: RecordedHop, similarity: LegSimilarity, is_owned: bool) -> bool:
        ours = self._exchange.dialogue
        is_alone = other._is_alone()
        agrees = other.ending.has_failed == self.ending.has_failed
        if similarity.has_same_request:
            is_copy = similarity.has_same_answer or (similarity.has_same_bytes and not ours.answers)
            return is_alone or (agrees and (is_copy or is_owned or self.is_relay))
        if other.ending.has_failed:
            return (is_owned or self.is_relay) and (is_alone or agrees or (is_owned and not ours.answers))
        is_likely = similarity.has_same_answer or similarity.has_same_size
        is_likely |= not self.may_hide_error and (is_owned or other.keeps_destination())
        is_relay = self.is_relay or (similarity.has_same_size and is_alone)
        return is_relay and (is_alone or (agrees and is_likely))

    def keeps_destination(self) -> bool:
        return any(hop._first.receiver == self._first.receiver for hop in self.earlier)

    def may_have_looped_back(self) -> bool:
        """Return whether the program may have opened a leg to a listener that this connection has already passed."""
        passed = {hop._service for hop in (*self.earlier, self)}
        taker = self._taker()
        for exchange in candidates(self._packets, self._exchange):
            other = RecordedHop(self._recording, self._snapshot, self._packets, exchange, len(self.earlier) + 1)
            sender = other._sender()
            if other._service in passed and not (sender and taker and sender.name != taker.name):
                return True
        return False

    def may_have_missed_onward(self) -> bool:
        """Return whether the program may have used a connection whose packets weren't all read."""
        taker = self._taker()
        own = {packet.ports for packet in self._exchange.requests}
        sockets = self._recording.places[self._end_place].connections
        busy = set(self._recording.sampled) - own
        outgoing = (socket for socket in sockets if socket.outgoing and taker and socket.process == taker)
        return self._is_blind() or any(tuple(sorted((socket.port, socket.peer_port))) in busy for socket in outgoing)

    def unsent_onward(self) -> tuple[str, Ending] | None:
        """Return an onward connection that has a socket, but whose SYN no interface carried, and its failure."""
        taker = self._taker()
        if not (self._recording.is_complete and taker):
            return None
        sent = {packet.source_port for packet in self._recording.sightings if packet.can_open and packet.is_on_wire}
        for socket in self._recording.places[self._end_place].connections:
            is_unsent = socket.state == "syn-sent" and socket.port not in sent
            if is_unsent and socket.process and socket.process.name == taker.name:
                ends = (socket.address, socket.port), (socket.peer_address, socket.peer_port)
                neighbour = self._silent_next_hop(socket.peer_address)
                reason = f"its SYN never left this host{f', and {neighbour}' if neighbour else ''}"
                return " > ".join(format_endpoint(socket.family, end) for end in ends), Ending("vanished", reason)
        return None

    def reply_port_holder(self) -> str:
        """Name the socket that keeps a transparent proxy from binding the address that it must reply from."""
        if not self.is_intercepted():
            return ""
        for socket in self._recording.places[self._end_place].sockets:
            is_same_port = (socket.transport, socket.port, socket.address) == ("udp", self._first.port, None)
            if is_same_port and self._first.family in socket.families and socket.process != self._taker():
                return f"{socket.process or 'another program'} holds {self._endpoint((0, socket.port))}"
        return ""

    def logged_reason(self) -> str:
        """Return why meshnet's proxy at the end of this leg refused or lost the connection, or ""."""
        senders = {(packet.transport, *packet.sender) for packet in self._exchange.requests}
        reasons = (
            reason
            for reason in self._recording.reasons
            if (reason.transport, reason.source, reason.source_port) in senders
        )
        # Any user can open a health socket, but speaks only for that user's listeners.
        trusted = {0, *(listener.uid for listener in self._listeners())}
        return next((reason.text for reason in reasons if reason.uid in trusted), "")


Hop = RecordedHop  # deprecated
