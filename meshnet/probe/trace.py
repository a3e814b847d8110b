"""Trace packets through the kernel's rules, and compare their real path with the simulator's prediction."""

from __future__ import annotations

import socket
import struct
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from difflib import SequenceMatcher

from meshnet.core.kernel import links
from meshnet.core.kernel.netfilter.trace_stream import PacketStream
from meshnet.core.kernel.netfilter.tracing import Event, RuleNumbers, Tracer
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import Family, format_address
from meshnet.core.model.errors import UsageError
from meshnet.core.model.flow import Disposition, Flow
from meshnet.core.model.layout import paragraph, table
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.extensions.reject import Reject
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.extensions.verdicts import Drop
from meshnet.core.rules.match import Target
from meshnet.core.rules.ruleset import Chain, RuleSet
from meshnet.core.rules.trace import Trace
from meshnet.probe.traffic.client import ProbeClient
from meshnet.probe.traffic.craft import first_packet
from meshnet.probe.traffic.frames import parse_frame

IDLE_TIMEOUT_SECONDS = 0.3
"""A trace is complete after this long without a new event."""

POLL_SECONDS = 0.05
LOSS_REPORT_SECONDS = 0.5
ETH_P_ALL = 3
SOL_PACKET = 263
PACKET_STATISTICS = 6
MAX_FRAMES = 10_000
LISTENER_LINES = {
    True: "accepted by {}",
    False: "THE CONNECTION FAILS, although {} is listening (see meshnet doctor)",
    None: "the listener is {}; no answer was observed",
}


@dataclass(frozen=True, slots=True)
class MatchedRule:
    """A rule that matched a packet. ``number`` is its 1-based position in the chain.

    ``mark`` is the packet mark after the rule, or None if unknown. An ``optional`` rule may be missing from
    either path without changing the result, like a rate-limited LOG rule.
    """

    table: str
    chain: str
    number: int
    verdict: str
    mark: int | None
    rule: str = ""
    optional: bool = False

    @property
    def position(self) -> tuple[str, str, int]:
        return self.table, self.chain, self.number

    def __str__(self) -> str:
        return f"{self.table} {self.chain}:{self.number}"


@dataclass(frozen=True, slots=True)
class TraceResult:
    """The rules that were ``predicted`` to match a packet, and the ``real`` ones that the kernel reported.

    ``result``: the predicted outcome, such as "outbound-proxy".
    ``prediction``: an explanation of that outcome.
    ``listener``: the process and socket that receive the packet, or "" if there is none.
    ``refused_port``: the closed port that the packet was delivered to, or 0 if there is none.
    ``accepted``: whether the listener answered the TCP handshake, or None if that could not be observed.
    """

    flow: Flow
    result: Disposition
    prediction: str
    predicted: tuple[MatchedRule, ...]
    real: tuple[MatchedRule, ...]
    notes: tuple[str, ...] = ()
    listener: str = ""
    refused_port: int = 0
    accepted: bool | None = None

    @property
    def agree(self) -> bool:
        """Whether the real path matches the prediction.

        If the simulator stopped at a rule it could not evaluate ("undecided"), only the earlier rules are compared.
        """
        predicted = [rule.position for rule in self.predicted if not rule.optional]
        real = [rule.position for rule in self.real if not rule.optional]
        if self.result != "undecided":
            return predicted == real
        decided = predicted[:-1]
        return real[: len(decided)] == decided

    def __str__(self) -> str:
        rows = []
        for predicted, real in self._rows():
            matched = predicted or real
            rows.append((*_format_cells(predicted), *_format_cells(real), matched.rule if matched else ""))
        rule_table = table(("predicted", "mark", "real", "mark", "rule"), rows) if rows else "no rule matched"
        prediction = paragraph(f"predicted {self.result}: {self.prediction}")
        lines = [str(self.flow), "", rule_table, "", prediction, self._verdict()]
        if self.refused_port:
            lines.append(f"NOTHING LISTENS on port {self.refused_port}: the connection fails (see meshnet doctor)")
        elif self.listener:
            lines.append(paragraph(LISTENER_LINES[self.accepted].format(self.listener)))
        return "\n".join(lines)

    def _verdict(self) -> str:
        if not self.agree:
            return "THE REAL PATH DIFFERS FROM THE PREDICTION"
        if self.result == "undecided":
            return "the real path matches the prediction up to the undecided rule"
        return "the real path matches the prediction"

    def _rows(self) -> Iterator[tuple[MatchedRule | None, MatchedRule | None]]:
        """Yield aligned (predicted, real) pairs. One side is None if a rule appears in only one of the paths."""
        predicted = [rule.position for rule in self.predicted]
        real = [rule.position for rule in self.real]
        matcher = SequenceMatcher(a=predicted, b=real, autojunk=False)
        for tag, start, end, real_start, real_end in matcher.get_opcodes():
            if tag == "equal":
                yield from zip(self.predicted[start:end], self.real[real_start:real_end], strict=True)
            else:
                yield from ((rule, None) for rule in self.predicted[start:end])
                yield from ((None, rule) for rule in self.real[real_start:real_end])


def _format_cells(rule: MatchedRule | None) -> tuple[str, str]:
    """Return the table cells (location, mark) for a rule, or placeholders for None."""
    if rule is None:
        return "-", ""
    mark = "?" if rule.mark is None else f"{rule.mark:#x}"
    return str(rule), mark


@dataclass(frozen=True, slots=True)
class LivePacket:
    """A packet observed in a pod. ``time`` is a Unix timestamp, and ``result`` describes what the rules did with it.

    ``lost_events`` is the number of trace events lost since the watch began.
    """

    time: float
    source: str
    destination: str
    result: str
    rules: tuple[MatchedRule, ...]
    lost_events: int = 0

    def __str__(self) -> str:
        clock = time.strftime("%H:%M:%S", time.localtime(self.time)) + f".{int(self.time * 1000) % 1000:03}"
        heading = paragraph(f"{clock}  {self.source} > {self.destination}  {self.result}")
        if not self.rules:
            return heading
        rows = []
        for matched in self.rules:
            location, mark = _format_cells(matched)
            rows.append((f"  {location}", mark, matched.rule))
        return heading + "\n" + table(("  rule", "mark", "text"), rows)


def describe_outcome(rules: RuleSet, matched: tuple[MatchedRule, ...], events: Iterable[Event]) -> str:
    """Describe what happened to a packet, based on the last rule that rejected, dropped or redirected it."""
    if matched and isinstance(find_target(rules, matched[-1]), Reject):
        return f"rejected by {matched[-1]}"
    if any(event.verdict == "DROP" for event in events):
        return f"dropped by {matched[-1]}" if matched else "dropped by a chain's policy"
    for rule in reversed(matched):
        target = find_target(rules, rule)
        if isinstance(target, Tproxy):
            return f"redirected to port {target.port}"
        if isinstance(target, Translate):
            ports = f" to port {target.ports[0]}" if target.ports else ""
            return f"{'redirected' if target.kind == 'REDIRECT' else target.kind}{ports}"
        if isinstance(target, Drop):
            return f"dropped by {rule}"
    return "not redirected"


def redirect_port(rules: RuleSet, matched: tuple[MatchedRule, ...]) -> int | None:
    """Return the port that the matched rules redirect a packet to, or None if they don't redirect it."""
    targets = [find_target(rules, rule) for rule in matched]
    ports = [target.port for target in targets if isinstance(target, Tproxy)]
    translations = [target for target in targets if isinstance(target, Translate) and not target.changes_source]
    ports += [target.ports[0] for target in translations if target.ports]
    return ports[-1] if ports else None


def find_target(rules: RuleSet, matched: MatchedRule) -> Target | None:
    """Look up the target of a matched rule. Return None if its chain is not in ``rules``."""
    chain = find_chain(rules, matched.table, matched.chain)
    if chain is None:
        return None
    return chain.rules[matched.number - 1].target


def find_chain(rules: RuleSet, table_name: str, chain_name: str) -> Chain | None:
    """Return a chain, or None if it or its table is not in ``rules``."""
    rule_table = rules.table(table_name)
    if rule_table is None:
        return None
    return rule_table.chain(chain_name)


def predicted_rules(trace: Trace) -> tuple[MatchedRule, ...]:
    """Return the rules that matched in a simulated trace."""
    return tuple(
        MatchedRule(
            hop.table,
            hop.chain,
            hop.number,
            hop.verdict,
            hop.mark,
            hop.rule.display_text,
        )
        for hop in trace.hops
        if hop.rule is not None
    )


def event_table(rules: RuleSet, event: Event) -> str:
    """Return the name of an event's table. If both iptables variants use it, one has the variant in its name."""
    qualified = f"{'legacy' if event.mark_is_before_rule else 'nft'} {event.table}"
    return qualified if rules.table(qualified) else event.table


def matched_rules(events: Iterable[Event], rules: RuleSet) -> tuple[MatchedRule, ...]:
    """Convert the kernel's trace events to the rules that matched, skipping end-of-chain events.

    Each result includes the packet's mark after the rule ran. An iptables-legacy event has only the old mark, so the
    new mark is taken from the next event.
    """
    all_events = tuple(events)
    matched = []
    for index, event in enumerate(all_events):
        table_name = event_table(rules, event)
        chain = find_chain(rules, table_name, event.chain)
        if chain is None or not 0 < event.number <= len(chain.rules):
            continue
        mark: int | None = event.mark
        if event.mark_is_before_rule:
            mark = all_events[index + 1].mark if index + 1 < len(all_events) else None
        rule_text = chain.rules[event.number - 1].display_text
        matched.append(MatchedRule(table_name, event.chain, event.number, event.verdict, mark, rule_text))
    return tuple(matched)


def first_packet_filter(flow: Flow) -> str:
    """Return an nft expression that matches only the first packet of a flow."""
    family = "ip6" if flow.family == 6 else "ip"
    addresses = f"{family} saddr {format_address(flow.family, flow.source)} {family} daddr "
    addresses += format_address(flow.family, flow.destination)
    ports = f"{flow.transport} sport {flow.source_port} {flow.transport} dport {flow.port}"
    syn_only = " tcp flags & (syn | ack) == syn" if flow.transport == "tcp" else ""
    return f"{addresses} {ports}{syn_only}"


def send_and_trace(
    namespace: Namespace,
    flow: Flow,
    peer: Namespace | None,
    rule_numbers: RuleNumbers,
    on_answer: Callable[[bool | None], None] = lambda _: None,
) -> tuple[Event, ...]:
    """Send a flow's first packet and return the kernel's trace events for it.

    Inbound packets are sent from ``peer``. ``rule_numbers`` gives each nftables rule's position in its chain. Tracing
    is turned off afterwards, even on Ctrl-C. Raises UsageError if the packet can't be sent.

    ``on_answer`` is told whether a TCP handshake was answered, or None if that could not be observed.
    """
    nft_filter = first_packet_filter(flow)
    is_inbound = flow.direction == "in"
    inbound_filter = nft_filter if is_inbound else None
    outbound_filter = None if is_inbound else nft_filter
    with namespace.entered(), Tracer(flow.family, inbound_filter, outbound_filter, rule_numbers) as tracer:
        if is_inbound:
            if peer is None:
                raise UsageError(
                    "tracing an inbound packet requires --peer",
                    hint="add --peer NAMESPACE to choose where the packet is sent from",
                )
            with _inject(namespace, flow, peer) as raw_socket:
                events = tuple(tracer.events(IDLE_TIMEOUT_SECONDS))
                on_answer(_read_answer(raw_socket, flow, peer) if flow.transport == "tcp" else None)
            return events
        client = ProbeClient(flow, flow.source_port)  # sends the packet
        try:
            if client.error:
                raise UsageError(
                    f"cannot send the packet: {client.error}",
                    hint="run `meshnet explain` with the same options to see why",
                )
            events = tuple(tracer.events(IDLE_TIMEOUT_SECONDS))
            on_answer(client.was_accepted() if flow.transport == "tcp" else None)
            return events
        finally:
            client.close()


@contextmanager
def _inject(namespace: Namespace, flow: Flow, peer: Namespace) -> Iterator[socket.socket]:
    """Send the first packet of an inbound flow as a raw frame from the peer namespace."""
    interface = _find_peer_interface(namespace, flow, peer)
    source_mac = flow.mac or links.mac_address(peer, interface)
    destination_mac = links.mac_address(namespace, flow.interface)
    with peer.entered(), socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as raw_socket:
        raw_socket.bind((interface, ETH_P_ALL))
        raw_socket.send(first_packet(flow, flow.source_port, (source_mac, destination_mac)))
        yield raw_socket


def _read_answer(raw_socket: socket.socket, flow: Flow, peer: Namespace) -> bool | None:
    """Return whether a SYN-ACK came back. Silence proves nothing if the reply may have gone elsewhere or been lost."""
    reply = (flow.destination, flow.port, flow.source, flow.source_port)
    for _ in range(MAX_FRAMES):
        try:
            segment = parse_frame(raw_socket.recv(2048, socket.MSG_DONTWAIT))
        except BlockingIOError:
            break
        if segment and (segment.source, segment.source_port, segment.destination, segment.port) == reply:
            return "S" in segment.flags
    _, lost_frames = struct.unpack("II", raw_socket.getsockopt(SOL_PACKET, PACKET_STATISTICS, 8))
    is_from_peer = any(
        (address.family, address.number) == (flow.family, flow.source) for address in links.addresses(peer)
    )
    if lost_frames or not is_from_peer:
        return None
    return False


def peer_mac(namespace: Namespace, flow: Flow, peer: Namespace) -> str:
    return links.mac_address(peer, _find_peer_interface(namespace, flow, peer))


def _find_peer_interface(namespace: Namespace, flow: Flow, peer: Namespace) -> str:
    """Return the peer's interface that is on the same subnet as the pod's ``flow.interface``.

    Raises UsageError if there is none.
    """
    pod_subnets = [address.subnet for address in links.addresses(namespace) if address.link == flow.interface]
    for address in links.addresses(peer):
        if address.is_global and not address.on_loopback and address.subnet in pod_subnets:
            return address.link
    raise UsageError(
        f"the peer ({peer.ref}) does not share a subnet with {flow.interface}",
        hint="set --iface to the interface that is connected to the peer",
    )


def watch_packets(
    namespace: Namespace,
    family: Family,
    nft_filter: str,
    rules: RuleSet,
    rule_numbers: RuleNumbers | None = None,
    on_lost: Callable[[int], None] = lambda _: None,
) -> Iterator[LivePacket]:
    """Yield live packets that match an nft expression ("" matches all), until the caller stops iterating."""
    tracer = Tracer(family, incoming=nft_filter, outgoing=nft_filter, inet_rule_numbers=rule_numbers)
    cleanup = ExitStack()
    try:
        with namespace.entered():  # not around the yield, or the caller's loop would run inside the pod
            cleanup.enter_context(tracer)
        yield from _follow([PacketStream(*source) for source in tracer.sources()], rules, on_lost)
    finally:
        with namespace.entered():
            cleanup.close()


def _follow(streams: list[PacketStream], rules: RuleSet, on_lost: Callable[[int], None]) -> Iterator[LivePacket]:
    reported_count = 0
    next_report = 0.0
    while True:
        if not any(stream.has_backlog for stream in streams):
            time.sleep(POLL_SECONDS)
        packets = [packet for stream in streams for packet in stream.read()]
        lost_count = sum(stream.lost_events for stream in streams)
        if lost_count != reported_count and time.monotonic() >= next_report:
            reported_count = lost_count
            next_report = time.monotonic() + LOSS_REPORT_SECONDS
            on_lost(lost_count)
        for packet in packets:
            matched = matched_rules(packet.events, rules)
            outcome = describe_outcome(rules, matched, packet.events)
            yield LivePacket(time.time(), *packet.endpoints, outcome, matched, lost_count)
