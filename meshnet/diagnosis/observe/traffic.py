"""Collect the connections that are attempted in a namespace, and keep a few of each kind."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain, islice, zip_longest

from meshnet.core.kernel import debug
from meshnet.core.kernel.arrivals import Arrivals
from meshnet.core.kernel.netlink.sockets import read_handshakes, read_tcp_marks
from meshnet.core.kernel.netlink.tracked import sample_tracked
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import LOOPBACK, parse_cidr
from meshnet.core.model.errors import ToolError, describe_error
from meshnet.core.model.names import PROBE_NETWORKS
from meshnet.core.model.observed.network import NetworkConfig
from meshnet.core.model.observed.sockets import Connection
from meshnet.core.model.observed.traffic import LOOPED, Attempt
from meshnet.diagnosis.observe.host import conntrack_usage
from meshnet.diagnosis.observe.processes import MAX_CONNECTIONS, Programs, read_pod_programs
from meshnet.diagnosis.snapshot import Unseen

# The limits for each of two dumps: the entries with a reply, and those without.
MAX_ENTRIES = 5_000
DUMP_SECONDS = 0.3

MAX_ATTEMPTS = 96
MAX_OF_A_KIND = 12
POLL_SECONDS = 0.25
REPEATED = 3
MOST = 0.75  # half of the connections come back to a working proxy too: those of local programs
FIRST_UNPRIVILEGED_PORT = 1024
NO_REPLY_EXPECTED = tuple(map(parse_cidr, ("224.0.0.0/3", "0.0.0.0/8", "ff00::/8", "fe80::/10")))
PROBE_SOURCES = {family: parse_cidr(text) for family, text in PROBE_NETWORKS.items()}


def read_activity(
    namespace: Namespace, network: NetworkConfig, watch: float = 0, on_watching: Callable[[], None] = lambda: None
) -> Programs:
    """Return the programs and their traffic. With ``watch``, add what comes and goes during that many seconds."""
    earlier = _watch(namespace, watch, on_watching) if watch else Programs((), (), (), ())
    programs = read_pod_programs(namespace)
    unseen = (*programs.unseen, *earlier.unseen)
    attempts = list(earlier.traffic)
    is_complete = True
    try:
        attempts += read_handshakes(namespace)
        if conntrack_usage(namespace)[0]:
            with namespace.entered():
                attempts += sample_tracked(replied=False, limit=MAX_ENTRIES, seconds=DUMP_SECONDS)[0]
                replied, is_complete = sample_tracked(replied=True, limit=MAX_ENTRIES, seconds=DUMP_SECONDS)
            attempts += replied
    except (OSError, ToolError) as error:
        remedy = "name the failing connection with --from and --to"
        unseen += (Unseen("traffic", f"cannot list the recent connections: {describe_error(error)}", remedy),)
    traffic = select_attempts(attempts, programs, network, is_complete=is_complete)
    own = _own_addresses(network)
    may_loop = any(attempt.count >= LOOPED and (attempt.family, attempt.source) in own for attempt in traffic)
    if may_loop and any(socket.transparent for socket in programs.sockets):
        with debug.suppress(OSError, ToolError):
            marks = read_tcp_marks(namespace)
            traffic = tuple(with_socket_marks(attempt, attempts, marks) for attempt in traffic)
    connections = dict.fromkeys((*programs.connections, *_queries(traffic, programs, network), *earlier.connections))
    return replace(programs, connections=tuple(connections)[:MAX_CONNECTIONS], unseen=unseen, traffic=traffic)


def with_socket_marks(
    latest: Attempt, attempts: Sequence[Attempt], marks: Mapping[tuple[int, int, int, int], int]
) -> Attempt:
    """Add what the sockets say about the connections of an attempt's last second, if most have left one."""
    key = ("tcp", latest.source, latest.destination, latest.port)
    recent = (other for other in attempts if other.age <= latest.age + 1)
    ports = {
        other.source_port for other in recent if (other.transport, other.source, other.destination, other.port) == key
    }
    server = (latest.destination, latest.port)
    unaccepted = [port for port in ports if (*server, latest.source, port) not in marks]
    own_marks = [marks.get((latest.source, port, *server)) for port in unaccepted]
    if latest.transport != "tcp" or len(ports) - own_marks.count(None) < MOST * len(ports):
        return latest
    return replace(
        latest, socket_marks=tuple(sorted({mark for mark in own_marks if mark is not None}))[-MAX_OF_A_KIND:]
    )


def _own_addresses(network: NetworkConfig) -> set[tuple[int, int]]:
    return {(address.family, address.number) for link in network.links for address in link.addresses}


def _queries(traffic: Iterable[Attempt], programs: Programs, network: NetworkConfig) -> Iterator[Connection]:
    """Yield the flows of unconnected UDP sockets, such as a resolver's. Only conntrack knows their peers."""
    own = _own_addresses(network)
    sockets = {socket.port: socket for socket in programs.sockets if socket.transport == "udp"}
    for attempt in traffic:
        is_own_udp = attempt.transport == "udp" and (attempt.family, attempt.source) in own
        if is_own_udp and (socket := sockets.get(attempt.source_port)):
            flow = Connection(
                "udp",
                attempt.family,
                attempt.source,
                attempt.source_port,
                attempt.destination,
                attempt.port,
                outgoing=True,
            )
            yield replace(flow, uid=socket.uid, mark=socket.mark, process=socket.process)


def _watch(namespace: Namespace, seconds: float, on_watching: Callable[[], None]) -> Programs:
    connections: dict[object, Connection] = {}
    attempts: dict[object, Attempt] = {}
    unseen: tuple[Unseen, ...] = ()
    with contextlib.ExitStack() as stack:
        try:
            with namespace.entered():
                arrivals = stack.enter_context(contextlib.closing(Arrivals()))
        except OSError as error:
            arrivals = None
            unseen = (Unseen("traffic", f"cannot watch arriving packets: {error.strerror}", "add CAP_NET_RAW"),)
        on_watching()
        deadline = time.monotonic() + seconds
        while (remaining := deadline - time.monotonic()) > 0:
            (arrivals.listen if arrivals else time.sleep)(min(remaining, POLL_SECONDS))
            if len(connections) + len(attempts) < MAX_CONNECTIONS:
                with debug.suppress(OSError, ToolError):  # the last reading reports it
                    connections |= {
                        (entry.transport, entry.address, entry.port, entry.peer_address, entry.peer_port): entry
                        for entry in read_pod_programs(namespace).connections
                    }
                    attempts |= {_identity(entry): entry for entry in read_handshakes(namespace) if entry.has_failed}
        traffic = (*attempts.values(), *(arrivals.unanswered() if arrivals else ()))
    return Programs((), tuple(connections.values()), (), unseen, traffic=traffic)


def _identity(attempt: Attempt) -> object:
    return attempt.transport, attempt.family, attempt.source, attempt.source_port, attempt.destination, attempt.port


def select_attempts(
    attempts: Iterable[Attempt], programs: Programs, network: NetworkConfig, *, is_complete: bool = True
) -> tuple[Attempt, ...]:
    """Return the evidence that a diagnosis uses. ``is_complete``: whether no answered connection is missing."""
    own = _own_addresses(network)
    served = {(socket.transport, socket.port) for socket in programs.sockets}
    kinds: dict[object, list[Attempt]] = {}
    for attempt in _latest(attempts):
        family = attempt.family
        if PROBE_SOURCES[family].contains(family, attempt.source):
            continue  # conntrack remembers some of verify's probes
        is_from_host = (family, attempt.source) in own or LOOPBACK[family].contains(family, attempt.source)
        is_to_host = (family, attempt.destination) in own or LOOPBACK[family].contains(family, attempt.destination)
        # Published ports are translated, but if a firewall drops the packet first, conntrack doesn't show that.
        is_closed = is_to_host and not attempt.is_redirected and (attempt.transport, attempt.port) not in served
        # A UDP flow may have begun before its port was published.
        is_scan = is_closed and attempt.transport == "tcp" and attempt.is_tracked and not attempt.is_answered
        is_late_reply = attempt.transport == "udp" and attempt.source_port < FIRST_UNPRIVILEGED_PORT <= attempt.port
        if is_scan or is_late_reply or any(cidr.contains(family, attempt.destination) for cidr in NO_REPLY_EXPECTED):
            continue
        is_doubtful = attempt.has_failed and not is_complete and attempt.count < REPEATED
        kind = (family, attempt.transport, attempt.progress, is_from_host, is_to_host, is_closed, attempt.is_redirected)
        kinds.setdefault(kind, []).append(replace(attempt, progress="pending") if is_doubtful else attempt)
    columns = (_varied(group) for group in sorted(kinds.values(), key=lambda group: group[0].is_answered))
    return tuple(islice(filter(None, chain.from_iterable(zip_longest(*columns))), MAX_ATTEMPTS))


def _latest(attempts: Iterable[Attempt]) -> Iterable[Attempt]:
    """Yield one attempt for each client and server port. A later success makes a failure history."""
    connections: dict[object, Attempt] = {}
    for attempt in attempts:  # conntrack comes last and knows most, but a retransmission resets its timer
        earlier = connections.get(_identity(attempt), attempt)
        progress = earlier.progress if attempt.progress == "pending" else attempt.progress
        is_news = earlier is not attempt
        merged = replace(attempt, progress=progress, interface=earlier.interface) if is_news else attempt
        connections[_identity(attempt)] = merged
    groups: dict[object, list[Attempt]] = {}
    for attempt in connections.values():
        key = (
            attempt.transport,
            attempt.family,
            attempt.source,
            attempt.destination,
            attempt.port,
            attempt.is_redirected,
        )
        groups.setdefault(key, []).append(attempt)
    for group in groups.values():
        answered = [attempt for attempt in group if attempt.is_answered]
        # Old handshakes are still retransmitted after a cure, so a failure must be clearly later than a success.
        cutoff = min((attempt.age for attempt in answered), default=1 << 32) - REPEATED
        failed = [attempt for attempt in group if attempt.has_failed and attempt.age < cutoff]
        alike = failed or answered or group
        yield replace(min(alike, key=lambda attempt: attempt.age), count=len(alike))


def _varied(attempts: list[Attempt]) -> list[Attempt]:
    """Return the most frequent attempts, first those that add a new client or port."""
    sources = set()
    ports = set()
    novel = []
    others = []
    for attempt in sorted(attempts, key=lambda attempt: (-attempt.count, attempt.age)):
        if attempt.source in sources and attempt.port in ports:
            others.append(attempt)
        else:
            novel.append(attempt)
        sources.add(attempt.source)
        ports.add(attempt.port)
    return (novel + others)[:MAX_OF_A_KIND]
