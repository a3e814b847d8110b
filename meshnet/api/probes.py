"""Follow real packets through a namespace."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext

from meshnet.api.inputs import BACKENDS, as_callback, as_namespace_ref, with_container
from meshnet.api.known_specs import KnownSpecs, SpecFinder
from meshnet.api.verifier import Verifier
from meshnet.core.kernel.netlink.sockets import listening_sockets
from meshnet.core.kernel.netns import Namespace, namespace_ref, open_namespace, require_capabilities
from meshnet.core.model import arguments
from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import ToolError, UsageError
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace
from meshnet.core.reconciler.session import BackendOption as Backend
from meshnet.core.reconciler.session import Session
from meshnet.diagnosis.explain.prediction import Predictor
from meshnet.diagnosis.observe.loaded_rules import read_namespace
from meshnet.diagnosis.packet import Packet
from meshnet.diagnosis.packet_path import describe_trace
from meshnet.diagnosis.pod import PodSettings
from meshnet.host.user_files import File, SpecInput
from meshnet.probe import trace as tracing
from meshnet.probe.alignment import align
from meshnet.probe.connect.endpoints import ApplicationPort, Destination, as_destinations, as_ports
from meshnet.probe.pod_ids import using_ids_of
from meshnet.probe.results import Verification, combine
from meshnet.probe.trace import LivePacket, TraceResult

EPHEMERAL_PORTS = range(32768, 61000)  # the default ip_local_port_range
_FILTER_HINT = "--filter takes a plain nft match such as 'tcp dport 80' (see PAYLOAD EXPRESSIONS in nft(8))"


def verify(
    spec: SpecInput | None = None,
    *,
    pod: File | None = None,
    netns: File | None = None,
    pid: int | None = None,
    container: str | None = None,
    peer: File | None = None,
    backend: Backend = "auto",
    progress: Callable[[int, int], None] = lambda *_: None,
    connect: int | str | Iterable[int | str] = (),
    reach: str | Iterable[str] = (),
) -> Verification:
    """Return whether a namespace's rules, and the programs that run there, follow the spec.

    Without ``spec``, it comes from the ``pod``'s manifest, or else from the applied specs, or else from the rules.
    This works whether or not the application and the proxy are running. ``peer`` is the namespace to send inbound
    packets from, by default a temporary one. ``progress`` is called with (packets done, total).

    ``connect`` is a port of the application, or several. Each gets a few real connections, directly and through
    the running proxy. One outbound connection and one DNS query then go through the proxy to made-up servers.
    With a path, as in "8080/healthz", the answer must have an HTTP status below 400.

    ``reach`` is a real server as "HOST:PORT", or several. The pod must reach each, directly and through the proxy.

        result = meshnet.verify(netns="pod", connect="8080/healthz", reach="db:5432")
        assert result, result.answer
    """
    pid = with_container(netns, pid, container)
    arguments.check_choice("backend", backend, BACKENDS)
    finder = SpecFinder(spec, pod)
    progress = as_callback("progress", progress)
    peer = _as_peer(peer)
    ports = as_ports(connect)
    destinations = as_destinations(reach)
    with Session(as_namespace_ref(netns, pid), backend) as session, _open_peer(peer) as peer_namespace:
        return verify_session(session, finder.find(session), peer_namespace, progress, ports, destinations)


def verify_session(
    session: Session,
    known: KnownSpecs,
    peer: Namespace | None = None,
    progress: Callable[[int, int], None] = lambda *_: None,
    ports: Iterable[int | ApplicationPort] = (),
    destinations: tuple[Destination, ...] = (),
) -> Verification:
    """Verify each spec in an open session, and return one result. Each of ``ports`` gets real connections."""
    named = as_ports(map(str, ports))
    if (named or destinations) and not any(isinstance(spec, Spec) for spec in known.specs):
        raise UsageError(
            f"{'--connect' if named else '--reach'} tests a pod's sidecar, and a Host spec has none",
            hint="remove it; `meshnet doctor --from CLIENT --to SERVER --watch 10` follows a real connection",
        )
    verifiers = (Verifier(session, spec, peer, progress, named, known.origin, destinations) for spec in known.specs)
    result = combine({verifier.spec.name: verifier.run() for verifier in verifiers})
    return replace(result, spec_origin=known.origin, notices=(*known.notices, *result.notices))


def trace(
    packet: Packet,
    *,
    netns: File | None = None,
    pid: int | None = None,
    container: str | None = None,
    peer: File | None = None,
) -> TraceResult:
    """Send a packet, and return the rules it matched in the kernel alongside those that the simulator predicted.

    An inbound packet is sent from the ``peer`` namespace.

        traced = meshnet.trace(meshnet.Packet(direction="out", uid=1000, dst="203.0.113.9", dport=443), netns="pod")
        assert traced.agree, traced
    """
    pid = with_container(netns, pid, container)
    if not isinstance(packet, Packet):
        raise arguments.invalid("packet", packet, "use a meshnet.Packet")
    peer = _as_peer(peer)
    if packet.proto == "icmp" or packet.state != "NEW":
        raise UsageError(
            "`meshnet trace` can only send the first packet of a TCP or UDP connection",
            hint="for ICMP, or for later packets of a connection, use `meshnet explain`",
        )
    # Default to a random source port. With a fixed port, a second trace would reuse the first one's conntrack entry
    # and skip the nat table.
    packet = replace(packet, sport=packet.sport or secrets.choice(EPHEMERAL_PORTS))
    with _open_for_tracing(netns, pid) as namespace, _open_peer(peer) as peer_namespace, using_ids_of(namespace):
        loaded_rules, active_rules = read_namespace(namespace)
        assert loaded_rules.network is not None
        flow = packet.flow(loaded_rules.network)
        if flow.direction == "in" and peer_namespace and flow.mac is None:
            flow = replace(flow, mac=tracing.peer_mac(namespace, flow, peer_namespace))
        sockets = listening_sockets(namespace)
        answers: list[bool | None] = []
        rule_numbers = active_rules.rule_numbers(flow.family)
        events = tracing.send_and_trace(namespace, flow, peer_namespace, rule_numbers, answers.append)
    rules = loaded_rules.ruleset(flow.family)
    kernel_matches = tracing.matched_rules(events, rules)
    has_two_sources = active_rules.has_legacy_rules and bool(active_rules.tables or active_rules.order_warnings)
    results = []
    for branch in Predictor(loaded_rules, loaded_rules.network, flow, PodSettings(), sockets).predict():
        predicted, listener = branch.result.trace, branch.result.listener
        path = describe_trace(predicted, loaded_rules)
        is_refused = predicted.end == "delivered" and not listener
        expected, real = align(
            tracing.predicted_rules(predicted),
            kernel_matches,
            rules,
            has_two_sources=has_two_sources,
            is_refused=is_refused,
        )
        results.append(
            TraceResult(
                flow,
                path.result,
                path.summary,
                expected,
                real,
                loaded_rules.notes,
                listener=f"{listener.process or 'an unknown process'} on {listener}" if listener else "",
                refused_port=predicted.port if is_refused else 0,
                accepted=answers[0] if answers and listener else None,
            )
        )
    return next((result for result in results if result.agree), results[0])  # the kernel took one of the paths


def watch(
    nft_filter: str = "",
    *,
    family: Family = 4,
    netns: File | None = None,
    pid: int | None = None,
    container: str | None = None,
    on_lost: Callable[[int], None] | None = None,
) -> Iterator[LivePacket]:
    """Return an iterator over live packets, each with its endpoints, the rules it matched and its outcome.

    ``nft_filter`` is an nft match expression that selects the packets. By default, all packets are reported.
    If packets arrive faster than they are read, ``on_lost`` is called with the number of trace events lost so far.

        for packet in meshnet.watch("tcp dport 80", netns="pod"):
            print(packet.source, packet.result)
    """
    pid = with_container(netns, pid, container)
    arguments.check_text("nft_filter", nft_filter)
    arguments.check_choice("family", family, (4, 6))
    as_namespace_ref(netns, pid)
    if set("{};\n\"'\\#") & set(nft_filter):
        raise UsageError(
            f"invalid filter {nft_filter!r}: braces, quotes, semicolons, backslashes, # and newlines are not allowed",
            hint=_FILTER_HINT,
        )
    return _watch_packets(nft_filter, family, netns, pid, as_callback("on_lost", on_lost))


def _watch_packets(
    nft_filter: str, family: Family, netns: File | None, pid: int | None, on_lost: Callable[[int], None]
) -> Iterator[LivePacket]:
    """Yield live packets. This is separate from ``watch`` so that an invalid filter fails before iteration starts."""
    with _open_for_tracing(netns, pid) as namespace:
        loaded_rules, active_rules = read_namespace(namespace, for_tracing=True)
        try:
            yield from tracing.watch_packets(
                namespace, family, nft_filter, loaded_rules.ruleset(family), active_rules.rule_numbers(family), on_lost
            )
        except ToolError as error:
            # nft quotes the line that failed. "Could not process rule" means that it parsed, but the kernel refused it.
            if nft_filter and nft_filter in error.detail and "Could not process rule" not in error.detail:
                raise UsageError(
                    f"invalid filter {nft_filter!r}: nft rejected it", hint=_FILTER_HINT, detail=error.detail
                ) from error
            raise


def _open_for_tracing(netns: File | None, pid: int | None) -> Namespace:
    ref = as_namespace_ref(netns, pid)
    require_capabilities(("CAP_NET_ADMIN", "CAP_SYS_ADMIN", "CAP_NET_RAW"), "trace")
    return open_namespace(ref)


def _as_peer(peer: File | None) -> str | None:
    if peer == "":
        raise arguments.invalid("peer", peer, "use a namespace's name or path, or None")
    return None if peer is None else arguments.as_path("peer", peer)


def _open_peer(peer: str | None) -> AbstractContextManager[Namespace | None]:
    """Return a context manager for the peer namespace, which yields None if no peer is given."""
    return open_namespace(namespace_ref(peer)) if peer else nullcontext()
