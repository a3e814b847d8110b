"""Look up where a recorded exchange passed: its interfaces, rules, destination after NAT and process."""

from __future__ import annotations

from collections.abc import Iterable

from meshnet.core.model.cidr import LOOPBACK, Family, format_address
from meshnet.core.model.observed.recording import (
    SYN,
    Endpoint,
    Recording,
    RuleHit,
    Sighting,
)
from meshnet.core.model.observed.sockets import ListeningSocket, Process
from meshnet.core.rules.extensions.addresses import Address
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.extensions.ports import Port
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.ruleset import Rule
from meshnet.diagnosis.conversations.capture_rules import of_kind, proxy_target, required, targets
from meshnet.diagnosis.doctor.record.exchanges import Exchange, Packets
from meshnet.diagnosis.doctor.record.timeline import Step
from meshnet.diagnosis.doctor.report import RuleLocation, locate_rule
from meshnet.diagnosis.snapshot import Snapshot


class Passage:
    """One exchange on its way through the namespace in which it was first seen."""

    def __init__(
        self, recording: Recording, snapshot: Snapshot, packets: Packets, exchange: Exchange, depth: int = 0
    ) -> None:
        self._recording = recording
        self._snapshot = snapshot
        self._packets = packets
        self._exchange = exchange
        self._depth = depth
        self._first = exchange.first
        self._place = exchange.first.place
        self.steps: list[Step] = []
        self.arrival = None if exchange.starts_in(self._place) else self._on_link(exchange.requests, "in")
        self._departure = self._on_link(exchange.requests, "out")
        on_wire = sorted((packet for packet in exchange.requests if packet.is_on_wire), key=lambda packet: packet.time)
        self._last = on_wire[-1] if on_wire else self._first
        inside = [packet for packet in on_wire if packet.point == "in" and packet.place not in (0, self._place)]
        has_reached_host = self._place and (self._last.point, self._last.place) == ("in", 0)
        self._entry = self._last if has_reached_host else next(iter(inside), None)
        owners = {device.name: device.owner for device in recording.tun_devices if not self._place}
        self._tun_owner = owners.get(self._departure.link) if self._departure else None
        self._end_place = self._entry.place if self._entry else self._place
        self.is_taken = not self._departure or bool(self._tun_owner or (self._entry and self._last.point == "in"))

    def is_intercepted(self) -> bool:
        """Whether a program on this host took a connection that was meant for another host."""
        dialled = {self._first.destination, *(reply.source for reply in self._exchange.replies if reply.flags & SYN)}
        is_here = self.is_taken and not self._entry and not self._place
        return bool(self._tun_owner) or (is_here and not all(map(self._is_own, dialled)))

    def is_published(self) -> bool:
        """Whether DNAT chose the server, as for a Service. DNAT to loopback for every address is a redirect."""
        traced = [rule for _, rule in self._rules(self._exchange.requests) if rule]
        address, port = self._target()
        for rule in traced or self._snapshot.loaded_rules.ruleset(self._first.family).rules():
            names_address = any(match.side == "destination" for match in required(rule.matches, Address))
            if proxy_target(rule, self._first.family) and not names_address:
                continue
            for nat in (nat for nat in of_kind(targets(rule), Translate) if nat.kind == "DNAT" and nat.addresses):
                lowest, highest = nat.ports or (self._first.port, self._first.port)
                if nat.addresses and nat.addresses[0] <= address <= nat.addresses[1] and lowest <= port <= highest:
                    return True
        return False

    def _is_target_unknown(self) -> bool:
        """Return whether NAT may have changed the destination, although nothing shows the new one."""
        requests = self._exchange.requests
        is_seen_after_nat = any(
            packet.point in ("conntrack", "out") or packet.link == "lo" for packet in requests if not packet.rules
        )
        if is_seen_after_nat or self._entry or self._target() != self._first.receiver:
            return False
        rules = [rule for _, rule in self._rules(requests) if rule]
        if not rules and self._depth == 0 and "legacy" in self._snapshot.iptables_variants.values():
            rules = [
                rule
                for rule in self._snapshot.loaded_rules.ruleset(self._first.family).rules()
                if self._may_match(rule)
            ]
        return any(not nat.changes_source for rule in rules for nat in of_kind(targets(rule), Translate))

    def _may_match(self, rule: Rule) -> bool:
        ports = (match for match in required(rule.matches, Port) if match.side == "destination")
        return all(any(first <= self._first.port <= last for first, last in match.ranges) for match in ports)

    def is_for_this_host(self) -> bool:
        return self._is_own(self._first.destination)

    def _final_source(self) -> int:
        """Return the source address after all NAT that was seen."""
        tracked = (packet for packet in self._exchange.requests if packet.point == "conntrack" and not self._departure)
        return next(tracked, self._last).source

    def _target(self) -> Endpoint:
        """Return the destination after NAT."""
        changed = (packet.receiver for packet in self._exchange.requests if packet.receiver != self._first.receiver)
        last_seen = self._entry or self._departure
        return last_seen.receiver if last_seen else next(changed, self._first.receiver)

    def _taker(self) -> Process | None:
        if self._tun_owner:
            return self._tun_owner
        client = (self._entry or self._first).sender
        owner = self._owner(self._end_place, self._target(), client)
        return owner or next(iter(self._listener_owners()), None)

    def _owner(self, place: int, own: Endpoint, peer: Endpoint) -> Process | None:
        sockets = self._recording.places[place].connections
        alike = (
            socket for socket in sockets if (socket.port, socket.peer_address, socket.peer_port) == (own[1], *peer)
        )
        return next((socket.process for socket in alike if socket.process), None)

    def _listener_owners(self) -> list[Process | None]:
        return [listener.process for listener in self._listeners()]

    def _listeners(self) -> list[ListeningSocket]:
        if not self._exchange.replies and self._is_target_unknown():
            return []
        address, port = self._target()
        sockets = self._recording.places[self._end_place].sockets
        sockets = tuple(
            socket
            for socket in sockets
            if socket.transport == self._first.transport and self._first.family in socket.families
        )
        rules = (rule for _, rule in self._rules(self._exchange.requests))
        if ports := {target.port or port for rule in rules for target in targets(rule) if isinstance(target, Tproxy)}:
            return [socket for socket in sockets if socket.port in ports and socket.transparent]
        if not self._end_place and not self._is_own(address):
            owners = {socket.process for socket in sockets if socket.transparent}
            is_certain = len(owners) == 1 and self._exchange.replies
            return [socket for socket in sockets if socket.transparent and is_certain]
        # Without a trace, only the owner of the accepted socket shows that TPROXY chose another listener.
        owner = self._owner(self._end_place, (address, port), (self._entry or self._first).sender)
        dialled = [socket for socket in sockets if socket.port == port and socket.address in (None, address)]
        if owner is None or any(socket.process == owner for socket in dialled):
            return dialled
        ports = self._tproxy_ports()
        return [socket for socket in sockets if socket.process == owner and socket.port in ports] or dialled

    def _tproxy_ports(self) -> set[int]:
        tables = self._snapshot.loaded_rules.ruleset(self._first.family).tables
        rules = (rule for table in tables for chain in table.chains for rule in chain.rules)
        return {target.port for rule in rules for target in targets(rule) if isinstance(target, Tproxy)}

    def _is_own(self, address: int) -> bool:
        family = self._first.family
        own = (
            assigned
            for link in self._snapshot.network.links
            for assigned in link.addresses
            if assigned.family == family
        )
        return LOOPBACK[family].contains(family, address) or any(assigned.number == address for assigned in own)

    def _on_link(self, packets: Iterable[Sighting], point: str, place: int | None = None) -> Sighting | None:
        """Return the first packet on an interface other than ``lo``. A bridge counts, rather than its port."""
        place = self._place if place is None else place
        seen = [packet for packet in packets if (packet.point, packet.place) == (point, place) and packet.link != "lo"]
        return min(seen, key=self._is_bridge_port, default=None)

    def _is_bridge_port(self, packet: Sighting) -> bool:
        return not packet.place and any(
            link.name == packet.link and link.master for link in self._snapshot.network.links
        )

    def _rules(self, packets: Iterable[Sighting]) -> list[tuple[RuleHit, Rule | None]]:
        hits = dict.fromkeys(hit for packet in packets for hit in packet.rules)
        return [(hit, self._rule(hit)) for hit in hits]

    def _rule(self, hit: RuleHit) -> Rule | None:
        table = self._snapshot.loaded_rules.ruleset(self._first.family).table(hit.table)
        chain = table.chain(hit.chain) if table else None
        return chain.rules[hit.number - 1] if chain and 0 < hit.number <= len(chain.rules) else None

    def _locate(self, hit: RuleHit) -> RuleLocation | None:
        rules = self._snapshot.loaded_rules
        if self._rule(hit) is None:
            return None
        return locate_rule(rules, rules.ruleset(self._first.family), hit.table, hit.chain, hit.number)

    def _describe_rule(self, hit: RuleHit) -> str:
        if location := self._locate(hit):
            origin = f" ({location.location})" if location.location else ""
            return f"{hit.table} {hit.chain}:{hit.number}  {location.rule}{origin}"
        return f"{'a rule' if hit.number else 'the policy'} of {hit.table} {hit.chain}"

    def _flow(self, packet: Sighting) -> str:
        return f"{self._endpoint(packet.sender)} > {self._endpoint(packet.receiver)}"

    def _address(self, address: int) -> str:
        return format_address(self._first.family, address)

    def _endpoint(self, endpoint: Endpoint) -> str:
        return format_endpoint(self._first.family, endpoint)


def format_endpoint(family: Family, endpoint: Endpoint) -> str:
    address = format_address(family, endpoint[0])
    return f"{address}:{endpoint[1]}" if family == 4 else f"[{address}]:{endpoint[1]}"
