"""Record the attempts of one client to reach one server, in a namespace and in the containers on its bridges."""

from __future__ import annotations

import selectors
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import ExitStack, closing
from dataclasses import replace

from meshnet.core.kernel import debug
from meshnet.core.kernel.header_capture import HeaderCapture
from meshnet.core.kernel.netfilter import nft_table, tracing
from meshnet.core.kernel.netfilter.question_trace import QuestionTrace
from meshnet.core.kernel.netlink import conntrack
from meshnet.core.kernel.netlink.accept_queues import read_backlogs, read_unaccepted
from meshnet.core.kernel.netlink.neighbours import silent_neighbours
from meshnet.core.kernel.netns import Namespace
from meshnet.core.kernel.packet_headers import TCP, UDP
from meshnet.core.kernel.packet_ring import BLOCK_MILLISECONDS
from meshnet.core.kernel.tun import find_tun_owners
from meshnet.core.model.errors import MeshnetError, PermissionMissing, describe_error
from meshnet.core.model.observed.recording import (
    MAX_SIGHTINGS,
    SYN,
    Backlog,
    Endpoint,
    Neighbour,
    Place,
    Recording,
    Sighting,
)
from meshnet.core.model.observed.sockets import Connection, ListeningSocket
from meshnet.core.model.observed.symptom import Symptom
from meshnet.diagnosis.doctor.record.exchanges import MAX_ATTEMPTS, MAX_ONWARD, Packets, is_request, with_wire_times
from meshnet.diagnosis.doctor.record.onward import related_sightings
from meshnet.diagnosis.observe.active_rules import read_active_rules
from meshnet.diagnosis.observe.processes import MAX_CONNECTIONS, Programs, read_pod_programs
from meshnet.diagnosis.observe.proxies.discover import read_header_ports, read_relay_ports
from meshnet.diagnosis.observe.recording.attempt import attempt
from meshnet.diagnosis.observe.recording.budget import Budget
from meshnet.diagnosis.observe.recording.containers import open_bridged_namespaces
from meshnet.diagnosis.observe.recording.contents import classify, without_hashes
from meshnet.diagnosis.observe.recording.reasons import read_reasons

MAX_PENDING = 12_000
NEWEST_KEPT = 1000
SAMPLE_SECONDS = 0.25
SAMPLES_PER_ATTEMPT = 10
LAST_PACKETS_SECONDS = 0.2


def record(
    namespace: Namespace,
    symptom: Symptom,
    seconds: float,
    *,
    makes_attempt: bool = False,
    on_watching: Callable[[], None] = lambda: None,
) -> Recording:
    """Watch for ``seconds``, or until doctor's own attempt has ended. Raises PermissionMissing without CAP_NET_RAW."""
    with ExitStack() as stack:
        recorder = _Recorder(namespace, symptom, stack)
        on_watching()
        if makes_attempt:
            with attempt(symptom, recorder.namespaces) as end_of_attempt:
                recorder.listen(seconds, end_of_attempt)
            seconds = LAST_PACKETS_SECONDS
        recorder.listen(seconds)
        return replace(recorder.finish(), is_own_attempt=makes_attempt)


class _Recorder:
    def __init__(self, namespace: Namespace, symptom: Symptom, stack: ExitStack) -> None:
        self._symptom = symptom
        self._stack = stack
        self._start = time.monotonic()
        self._selector = stack.enter_context(selectors.DefaultSelector())
        self.namespaces: list[Namespace] = []
        self._captures: list[HeaderCapture] = []
        self._sightings: list[Sighting] = []
        self._origin = time.time_ns()
        self._budget = Budget()
        self._last_read = 0
        self._last_loss = -1
        self._samples_due = 0
        self._first_listeners: tuple[ListeningSocket, ...] = ()  # a server may end with its only connection
        self._backlogs: dict[int, list[Backlog]] = {}
        self._unaccepted: dict[int, dict[tuple[int, int], int]] = {}  # in how many samples in a row
        self._next_sample = 0.0
        self._requests: dict[tuple[int, int], Sighting] = {}  # those that wait for a conntrack lookup
        self._connections: dict[int, dict[Connection, None]] = {0: {}}
        self._silent: set[Neighbour] = set()
        self._earlier: set[Endpoint] = set()  # the sockets that were connecting before the recording began
        self._waiting: Counter[Connection] = Counter()  # how many samples found each socket connecting
        self._trace: QuestionTrace | None = None
        self._trace_gap = ""
        try:
            self._capture_in(namespace)
        except PermissionError as error:
            raise PermissionMissing(f"cannot watch packets: {error.strerror}", "add CAP_NET_RAW") from error
        self._start_trace(namespace)
        for container in open_bridged_namespaces(namespace, stack):
            with debug.suppress(OSError, MeshnetError):
                self._capture_in(container)
        with debug.suppress(OSError, MeshnetError):
            programs = read_pod_programs(namespace)
            self._earlier = {(connection.address, connection.port) for connection in _connecting(programs.connections)}
            self._first_listeners = programs.sockets

    def _capture_in(self, namespace: Namespace) -> None:
        with namespace.entered():
            capture = HeaderCapture(self._symptom, len(self._captures), self._origin)
        self._stack.callback(capture.close)
        self._selector.register(capture.socket, selectors.EVENT_READ)
        self.namespaces.append(namespace)
        self._captures.append(capture)

    def _start_trace(self, namespace: Namespace) -> None:
        try:
            with namespace.entered():
                if not nft_table.has_tables():
                    return
                self._trace = self._stack.enter_context(closing(QuestionTrace(self._symptom)))
            self._selector.register(self._trace.socket, selectors.EVENT_READ)
        except (OSError, MeshnetError) as error:
            self._trace_gap = f"tracing needs Linux 5.13 and CAP_NET_ADMIN ({describe_error(error)})"

    def listen(self, seconds: float, stop_fd: int | None = None) -> None:
        deadline = time.monotonic() + seconds
        if stop_fd is not None:
            self._selector.register(stop_fd, selectors.EVENT_READ)
        while (remaining := deadline - time.monotonic()) > 0:
            ready = {key.fd for key, _ in self._selector.select(min(remaining, SAMPLE_SECONDS))}
            self._read(ready)
            if self._samples_due and time.monotonic() >= self._next_sample:
                self._sample()
            if stop_fd in ready:
                break
        if stop_fd is not None:
            self._selector.unregister(stop_fd)

    def _read(self, ready: set[int]) -> None:
        now = self._milliseconds()
        if self._trace:
            for packet in self._trace.read(now):
                self._notice(packet)
        for namespace, capture in zip(self.namespaces, self._captures, strict=True):
            if capture.socket.fileno() in ready:
                with namespace.entered():
                    for packet in capture.read(classify):
                        self._add(packet, now)
                if capture.has_lost_packets():
                    self._last_loss = self._milliseconds()
                    self._budget.note_blind(self._last_read, self._last_loss)
        self._last_read = now
        if self._budget.advance(self._milliseconds()):
            self._change_filters()

    def _change_filters(self) -> None:
        for capture in self._captures:
            capture.select(self._budget.muted, is_narrow=self._budget.is_narrow)

    def _add(self, packet: Sighting, now: int) -> None:
        if self._budget.count(packet.ports, now, packet.size):
            self._change_filters()
        self._sightings.append(packet)
        self._notice(packet)
        if len(self._sightings) >= MAX_PENDING:
            # The newest packets may be related in a way that isn't visible yet.
            related = (
                sighting for sighting in self._related({}, now) if sighting.is_on_wire or sighting.point == "conntrack"
            )
            self._sightings = list(dict.fromkeys((*related, *self._sightings[-NEWEST_KEPT:])))

    def _related(self, numbers: tracing.RuleNumbers, now: int) -> list[Sighting]:
        sightings = [*self._traced(numbers), *self._sightings]
        if not any(self._symptom.port in sighting.ports for sighting in sightings):
            return []
        return related_sightings(self._symptom, with_wire_times(sightings), now)

    def _notice(self, packet: Sighting) -> None:
        """Sample the sockets after each attempt, because a short connection soon takes its own along."""
        if is_request(self._symptom, packet):
            self._requests.setdefault(packet.sender, packet)  # the timeline follows a client's first datagram
            self._samples_due = SAMPLES_PER_ATTEMPT
        if packet.place and packet.point == "in" and packet.can_open and self._samples_due:
            self._connections.setdefault(packet.place, {})

    def _sample(self) -> None:
        began = time.monotonic()
        with debug.suppress(OSError, MeshnetError), self.namespaces[0].entered():
            for request in list(self._requests.values())[-MAX_ATTEMPTS * 8 :]:
                self._look_up_translation(request)
            self._requests.clear()
            self._silent = set(silent_neighbours(self._symptom.family))
        for place, connections in self._connections.items():
            if len(connections) < MAX_CONNECTIONS:
                with debug.suppress(OSError, MeshnetError):
                    sample = read_pod_programs(self.namespaces[place]).connections
                    connections |= dict.fromkeys(sample)
                    self._waiting.update(() if place else _connecting(sample))
            with debug.suppress(OSError, MeshnetError), self.namespaces[place].entered():
                self._sample_queues(place)
        self._samples_due -= 1
        self._next_sample = time.monotonic() + max(SAMPLE_SECONDS, 4 * (time.monotonic() - began))

    def _sample_queues(self, place: int) -> None:
        self._backlogs[place] = read_backlogs()
        before = self._unaccepted.get(place, {})
        waiting = read_unaccepted() if self._backlogs[place] else ()
        self._unaccepted[place] = {ports: before.get(ports, 0) + 1 for ports in waiting}

    def _look_up_translation(self, request: Sighting) -> None:
        protocol = TCP if request.transport == "tcp" else UDP
        if reply := conntrack.reply_ends(request.family, protocol, (request.sender, request.receiver)):
            (server, port), (client, client_port) = reply
            translated = replace(request, source=client, source_port=client_port, destination=server, port=port)
            self._sightings.append(replace(translated, point="conntrack", link="", contents=()))

    def finish(self) -> Recording:
        milliseconds = self._milliseconds()
        time.sleep(3 * BLOCK_MILLISECONDS / 1000)  # until the kernel hands over its last block
        self._read({capture.socket.fileno() for capture in self._captures})
        if self._samples_due:
            self._sample()
        sightings = without_hashes(self._related(self._rule_numbers(), milliseconds))
        used = sorted({0} | {sighting.place for sighting in sightings})
        programs = {place: read_pod_programs(self.namespaces[place]) for place in used}
        senders = {(sighting.transport, *sighting.sender) for sighting in sightings}
        logged = (reason for place in used for reason in read_reasons(self.namespaces[place], self._start))
        reasons = dict.fromkeys(
            reason for reason in logged if (reason.transport, reason.source, reason.source_port) in senders
        )
        followed = Packets(sightings).latest_attempts(self._symptom, milliseconds)
        return Recording(
            self._symptom,
            milliseconds,
            tuple(replace(sighting, place=used.index(sighting.place)) for sighting in sightings),
            tuple(self._place(place, programs[place], sightings) for place in used),
            tuple(dict.fromkeys(find_tun_owners(programs[0].processes))),
            tuple(self._silent),
            self._trace_gap,
            is_complete=self._last_loss < (followed[0].first.milliseconds if followed else 0),
            blind=tuple(self._budget.blind),
            sampled=tuple(self._budget.pauses),
            reasons=tuple(reasons)[:MAX_SIGHTINGS],
        )

    def _place(self, place: int, programs: Programs, sightings: list[Sighting]) -> Place:
        """Return a namespace with the sockets that the recorded packets belong to."""
        ports = {sighting.ports for sighting in sightings} | self._budget.pauses.keys()
        sampled = (*self._connections.get(place, {}), *programs.connections)
        connections = [socket for socket in sampled if tuple(sorted((socket.port, socket.peer_port))) in ports]
        connections += [] if place else self._unsent_connections()
        answering = {sighting.source_port for sighting in sightings if sighting.flags & SYN and not sighting.can_open}
        gone = answering - {socket.port for socket in programs.sockets}
        sockets = (
            *programs.sockets,
            *(listener for listener in self._first_listeners if listener.port in gone and not place),
        )
        clients = {sighting.source_port for sighting in sightings}
        waiting = self._unaccepted.get(place, {})
        return Place(
            str(self.namespaces[place].ref),
            sockets,
            tuple(dict.fromkeys(connections)),
            tuple(self._backlogs.get(place, ())),
            tuple(pair for pair, samples in waiting.items() if samples > 1 and pair[1] in clients),
            read_relay_ports(sockets),
            read_header_ports(sockets),
        )

    def _unsent_connections(self) -> list[Connection]:
        """Return the new sockets that kept waiting for a handshake, although no interface carried their SYN."""
        # NAT may change a SYN's addresses before the capture, but it keeps the source port unless that is taken.
        sent = {
            sighting.source_port for sighting in self._sightings if sighting.can_open and sighting.transport == "tcp"
        }
        return [
            connection
            for connection, samples in self._waiting.items()
            if samples > 1
            and connection.port not in sent
            and (connection.address, connection.port) not in self._earlier
        ][:MAX_ONWARD]

    def _traced(self, numbers: tracing.RuleNumbers) -> list[Sighting]:
        return list(self._trace.sightings(numbers)) if self._trace else []

    def _rule_numbers(self) -> tracing.RuleNumbers:
        if self._trace is None:
            return {}
        self._trace.close()  # so that the rules are read without its table
        namespace = self.namespaces[0]
        family = self._symptom.family
        with namespace.entered():
            positions = tracing.read_rule_positions(family)
        return positions | read_active_rules(namespace).rule_numbers(family)

    def _milliseconds(self) -> int:
        return int(1000 * (time.monotonic() - self._start))


def _connecting(connections: Iterable[Connection]) -> list[Connection]:
    return [connection for connection in connections if connection.state == "syn-sent"]
