"""Follow one leg of a recorded attempt to the last step that worked and the first that didn't.

Every step is something that was seen. That a packet is missing counts only if the recording is complete, and if it went
on for long enough.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import cached_property

from meshnet.core.model.observed.recording import ACK, PORT_UNREACHABLE, RST, SEQUENCE_MASK, SYN, RuleHit, Sighting
from meshnet.core.model.observed.sockets import Process
from meshnet.core.rules.extensions.mark import SetMark
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.diagnosis.conversations.capture_rules import has_target, targets
from meshnet.diagnosis.doctor.record.ending import Ending
from meshnet.diagnosis.doctor.record.exchanges import PATIENCE_MILLISECONDS
from meshnet.diagnosis.doctor.record.judge import Judge
from meshnet.diagnosis.doctor.record.onward import deadline
from meshnet.diagnosis.doctor.record.passage import Passage
from meshnet.diagnosis.doctor.record.timeline import End, Step

MAX_RULES_SHOWN = 3
OVERLAYS = ("vxlan", "geneve", "gretap")


class Leg(Passage):
    """Judges one exchange by its own packets, and collects its steps."""

    client = "the client"

    @cached_property
    def ending(self) -> Ending:
        self._describe_request()
        if self._exchange.is_reused:
            return self._conversation()
        if self._is_confirmed_without_reply():
            return self._one_way_conversation()
        return self._failure_of_request() or self._failure_of_reply() or self._bounced_reply() or self._conversation()

    @property
    def server(self) -> str:
        remote = f"the server at {self._endpoint(self._target())}"
        if self._tun_owner:  # a TUN proxy answers the handshake itself, and a VPN passes it on
            return f"{remote}, or {self._tun_owner.name} in its name,"
        if self.is_taken:
            return _name(self._taker())
        return f"the proxy at {self._endpoint(self._target())}" if self._exchange.dialogue.is_for_proxy else remote

    # The request

    def _describe_request(self) -> None:
        where = f"came in on {self.arrival.link}" if self.arrival else "was sent by a local program"
        self._step(f"{self._flow(self._first)} {where}")
        deciding = [(hit, rule) for hit, rule in self._rules(self._exchange.requests) if not hit.drops]
        shown = [hit for hit, rule in deciding if has_target(rule, Translate | Tproxy | SetMark)]
        for hit in shown[-MAX_RULES_SHOWN:]:
            self._step(f"it matched {self._describe_rule(hit)}")
        if departure := self._departure:
            is_translated = (departure.sender, departure.receiver) != (self._first.sender, self._first.receiver)
            owner = f", which belongs to {self._tun_owner}," if self._tun_owner else ""
            change = f" as {self._flow(departure)}" if is_translated else ""
            self._step(f"it left by {departure.link}{owner}{change}".rstrip(","))
            if self._is_written_back():
                self._step(f"it came back on {self._last.link} as {self._flow(self._last)}")
        if self._entry and self._entry.place:
            self._step(f"it entered the container with {self._recording.places[self._entry.place].name}")

    def _is_written_back(self) -> bool:
        """Return whether the owner of a TUN device gave the request back to the kernel, for its own listener."""
        return self._tun_owner is not None and (self._last.point, self._last.place) == ("in", 0)

    def _failure_of_request(self) -> Ending | None:
        replies = self._exchange.replies
        refusal = next((reply for reply in replies if reply.error or reply.flags & RST), None)
        if any(not reply.error and not reply.flags & RST for reply in replies):
            return None
        has_stayed = not self._departure or self._is_written_back() or (self._entry and not self._entry.place)
        if has_stayed and (dropped := self._drop(self._exchange.requests, "the request", "dropped")):
            return dropped
        if not self._departure and (neighbour := self._silent_next_hop(self._target()[0], self._routed_to())):
            return Ending("no-next-hop", neighbour)
        server = self._endpoint(self._target())
        if refusal:
            how = f"ICMP {refusal.error}" if refusal.error else "a TCP reset"
            if self._departure and any(reply.point == "in" and reply.place == self._place for reply in replies):
                return Ending("refused-beyond", f"{how} came back from {server}, or from the way there")
            closed_port_error = PORT_UNREACHABLE if self._first.transport == "udp" else ""
            is_translated = any(has_target(rule, Translate) for _, rule in self._rules(self._exchange.requests))
            is_port_unknown = is_translated and self._target() == self._first.receiver  # a reset deletes the entry
            is_closed = refusal.error == closed_port_error and not (self._listener_owners() or is_port_unknown)
            reason = f": nothing listens on {server}" if is_closed and self._is_own(self._target()[0]) else ""
            return Ending("refused-here", f"this host answered with {how}{reason}")
        if full := self._not_accepted():
            return full
        if self._entry and self._entry.place:
            detour = self._on_link(self._exchange.requests, "out", self._entry.place)
            via = f", which passed it on by {detour.link}" if detour else ""
            return self._unanswered("no-reply", f"no reply came from the container{via}")
        if self._departure:
            link = self._departure.link
            is_overlay = any(device.name == link and device.kind in OVERLAYS for device in self._snapshot.interfaces)
            is_tunnel = is_overlay or link in self._snapshot.tunnels
            limit = ", a tunnel whose own packets weren't followed" if is_tunnel else ""
            return self._unanswered("no-reply", f"no reply came back from {server} on {link}{limit}")
        if self._first.transport == "udp" and (owners := self._listener_owners()):
            return self._unanswered("no-answer", f"{_name(owners[0])} listens for {server}, but no answer was seen")
        return self._missing("vanished", self._describe_vanishing())

    def _describe_vanishing(self) -> str:
        text = "the request neither left this host nor was answered"
        neighbour = self._silent_next_hop(self._first.source)
        if self.arrival and neighbour:
            text += f"; on the way to the client, {neighbour}"
        if hits := [hit for packet in self._exchange.requests for hit in packet.rules]:
            return f"{text}; no traced rule dropped it, and it was last seen in {hits[-1].table} {hits[-1].chain}"
        return text

    def _routed_to(self) -> set[str]:
        return {packet.link for packet in self._exchange.requests if packet.rules} - {""}

    def _silent_next_hop(self, destination: int, routed_to: Collection[str] = ()) -> str:
        """Name the neighbour that doesn't answer: the destination, or a gateway on an interface in ``routed_to``."""
        if self._place:
            return ""
        for neighbour in self._recording.silent_neighbours:
            routes = self._snapshot.network.routes
            is_gateway = neighbour.link in routed_to and any(
                route.gateway == self._address(neighbour.address) for route in routes
            )
            if neighbour.address == destination or is_gateway:
                protocol = "ARP" if neighbour.family == 4 else "neighbour discovery"
                return f"the next hop {self._address(neighbour.address)} on {neighbour.link} doesn't answer {protocol}"
        return ""

    # The reply

    def _failure_of_reply(self) -> Ending | None:
        replies = [reply for reply in self._exchange.replies if not reply.error]
        if self._departure and (back := self._on_link(replies, "in")):
            self._step(f"the reply came in on {back.link}")
        elif self._departure and self._entry and (astray := self._on_link(replies, "out", self._entry.place)):
            return self._missing("reply-astray", f"the reply left the container by {astray.link}, and never came here")
        elif not self._departure:
            self._step(
                f"it reached the listener of {self.server}" if self._not_accepted() else f"{self.server} took it"
            )
        outgoing = [reply for reply in replies if not self._tun_owner or reply.receiver == self._first.sender]
        sent = self._on_link(outgoing, "out") if self.arrival else None
        if sent and self._has_client_continued() and self._first.transport == "tcp":
            self._step(f"the reply left by {sent.link}, and the client confirmed it")
            return None
        if not self.arrival:
            return None if self._has_client_continued() else self._unreceived_reply(replies)
        if sent is None:
            vanished = self._missing("reply-vanished", self._describe_unsent_reply(self.arrival))
            return self._drop(replies, "the reply", "reply-dropped") or vanished
        return self._judge_unconfirmed_reply(sent, self.arrival)

    def _unreceived_reply(self, replies: Sequence[Sighting]) -> Ending | None:
        """Return why a local client didn't go on after the reply, unless its packets weren't recorded."""
        if dropped := self._drop(replies, "the reply", "reply-dropped"):
            return dropped
        if self._first.transport == "udp" or self._is_blind():
            return None
        astray = None if self._departure else self._on_link(replies, "out")
        way = f"left by {astray.link}, and " if astray else ""
        return self._missing("reply-astray", f"the reply {way}never reached {self.client}")

    def _bounced_reply(self) -> Ending | None:
        """Return how a datagram's reply ended that no socket took. Its client may not have waited for one."""
        for bounce in self._exchange.bounces[:1]:
            return Ending(
                "unclear", f"the reply from {self._endpoint(bounce.sender)} was refused with ICMP {bounce.error}"
            )
        return None

    def _describe_unsent_reply(self, arrival: Sighting) -> str:
        text = "the reply never left this host for the client"
        routed_to = {reply.link for reply in self._exchange.replies if reply.rules} - {"", "lo"}
        if neighbour := self._silent_next_hop(self._first.source, routed_to):
            return f"{text}: {neighbour}; the request came in on {arrival.link}"
        return text

    def _judge_unconfirmed_reply(self, sent: Sighting, arrival: Sighting) -> Ending | None:
        if sent.sender != self._first.receiver and self._departure and self._is_bridge_port(sent):
            return Ending("no-reply", f"the reply was only switched, to {sent.link}, so NAT didn't translate it back")
        if sent.sender != self._first.receiver:
            expected = self._endpoint(self._first.receiver)
            return Ending("reply-astray", f"the reply left from {self._endpoint(sent.sender)} instead of {expected}")
        is_udp = self._first.transport == "udp"
        if sent.link != arrival.link:
            text = f"the reply left by {sent.link}, although the request came in on {arrival.link}"
            return (
                Ending("unclear", text)
                if is_udp
                else self._missing("reply-astray", f"{text}, and the client never confirmed it")
            )
        if is_udp:
            self._step(f"the reply left by {sent.link}")
            return None
        return self._missing("reply-astray", f"the reply left by {sent.link}, but the client never confirmed it")

    def _has_client_continued(self) -> bool:
        return any(not packet.flags & RST for packet in self._exchange.segments)

    # After the handshake

    def _is_confirmed_without_reply(self) -> bool:
        """Return whether the client acknowledged a SYN-ACK that this host didn't see, although it missed no packet."""
        if not (self.arrival and self._departure and self._recording.is_complete):
            return False
        if any(reply.flags & SYN for reply in self._exchange.replies):
            return False
        after_syn = (self._first.identity + 1) & SEQUENCE_MASK
        return any(packet.identity == after_syn and packet.flags & (ACK | RST) == ACK for packet in self._from_client())

    def _one_way_conversation(self) -> Ending:
        """Judge a connection by the client's packets alone, because the replies take another path."""
        self._step("the reply bypassed this host, but the client confirmed it")
        if lost := self._unforwarded_data():
            return lost
        numbers = [packet.acknowledged for packet in self._from_client() if packet.flags & ACK]
        # A FIN takes one sequence number. A difference in the upper half of the range is a reordered packet.
        if any(1 < (number - numbers[0]) & SEQUENCE_MASK <= SEQUENCE_MASK // 2 for number in numbers):
            self._step("the client acknowledged an answer")
            return Ending("answered", "the server answered")
        return Ending("unclear", "the replies bypass this host, and the client acknowledged no answer")

    def _unforwarded_data(self) -> Ending | None:
        """Return a failure if the handshake was forwarded, but none of the client's data."""
        arrival = self.arrival
        departure = self._departure
        # A narrow capture selects data by the client's address and the server's port, which NAT may change.
        if not (arrival and departure):
            return None
        if self._is_blind() and (departure.source, departure.port) != (arrival.source, arrival.port):
            return None
        data = [packet for packet in self._exchange.segments if packet.size and packet.place == self._place]
        has_left = any(packet.point == "out" and packet.sender == departure.sender for packet in data)
        if has_left or not any(packet.size for packet in self._from_client()):
            return None
        text = f"the client's data came in on {arrival.link}, but never left this host"
        return self._missing("data-vanished", f"{text}; only the handshake's rules are traced")

    def _from_client(self) -> list[Sighting]:
        """Return the client's packets after its SYN, as they came in."""
        incoming = (packet for packet in self._exchange.segments if (packet.point, packet.place) == ("in", self._place))
        return [
            packet
            for packet in incoming
            if (packet.sender, packet.receiver) == (self._first.sender, self._first.receiver)
        ]

    def _conversation(self) -> Ending:
        dialogue = self._exchange.dialogue
        if self._depth and self._is_blind() and not dialogue.answers:
            return Ending("unclear", "the data of that connection was not recorded")
        if not dialogue.answers and (failure := self._not_accepted() or self._unforwarded_data()):
            return failure
        ending = Judge(self._exchange, self._recording, self.client, self.server).ending()
        header_ports = self._recording.places[self._end_place].header_ports
        lacks_header = self.is_taken and self._target()[1] in header_ports and not dialogue.header
        if ending.end == "no-answer" and lacks_header and not self._exchange.is_reused:
            text = f"{ending.summary}; that port demands a PROXY header, and {self.client} sent none"
            return replace(ending, end="wrong-protocol", summary=text)
        return ending

    def _is_blind(self) -> bool:
        """Return whether other connections' data was missed while this one waited for its answer."""
        return any(
            start <= deadline(self._exchange) and self._first.time <= end for start, end in self._recording.blind
        )

    def _not_accepted(self) -> Ending | None:
        place = self._recording.places[self._end_place]
        ports = {listener.port for listener in self._listeners()}
        backlog = next((backlog for backlog in place.backlogs if backlog.port in ports), None)
        if not (backlog and self.is_taken and self._first.transport == "tcp"):
            return None
        text = f"{self.server} isn't accepting connections"
        if (self._target()[1], self._last.source_port) in place.unaccepted:
            text += f": this one stayed in the queue of port {backlog.port}, where {backlog.length} wait"
        elif backlog.length > backlog.limit:
            text += f": the queue of port {backlog.port} is full, with {backlog.length} waiting"
        else:
            return None
        return Ending("not-accepted", text)

    def _unanswered(self, end: End, summary: str) -> Ending:
        """Return a failure, unless the request is a datagram that may need no answer."""
        if self._first.transport == "udp" and self._exchange.dialogue.protocol not in ("dns", "udp"):
            return Ending("no-fault", f"{summary}; a one-way protocol needs no answer", outcome="no answer")
        return self._missing(end, summary)

    # Endings

    def _drop(self, packets: Sequence[Sighting], subject: str, end: End) -> Ending | None:
        for packet in packets:
            for hit in (hit for hit in packet.rules if hit.drops):
                route = f" on its way to {packet.link}" if packet.link not in ("", "lo") else ""
                text = f"{subject} was stopped{route} by {self._describe_rule(hit)}{self._why_tproxy_drops(hit)}"
                return Ending(end, text, self._locate(hit))
        return None

    def _why_tproxy_drops(self, hit: RuleHit) -> str:
        for target in (target for target in targets(self._rule(hit)) if isinstance(target, Tproxy)):
            if target.address and not self._is_own(target.address):
                return f"; {self._address(target.address)} is not a local address, and TPROXY needs a local socket"
            return "; TPROXY drops a packet if it finds no transparent socket"
        return ""

    def _missing(self, end: End, summary: str) -> Ending:
        """Return a failure that rests on a missing packet, unless the recording could have missed it."""
        if not self._recording.is_complete:
            return Ending("unclear", f"{summary}, or the recording missed it under load")
        if self._recording.milliseconds - self._first.milliseconds < PATIENCE_MILLISECONDS:
            return Ending("unclear", f"{summary} before the recording ended")
        return Ending(end, summary)

    def _step(self, text: str) -> None:
        self.steps.append(Step(text))


def _name(process: Process | None) -> str:
    return str(process) if process else "a program that doctor can't name"
