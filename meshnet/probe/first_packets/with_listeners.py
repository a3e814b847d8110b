"""Send probes (test packets) through a pod, and compare where each one arrives with the spec's prediction.

Test listeners take the place of the proxy and the application. A peer namespace plays the outside world. Each listener
announces a different maximum segment size, so a SYN-ACK identifies it, and a probe can have any source address.
"""

from __future__ import annotations

import selectors
import socket
import time
from collections.abc import Callable, Iterator
from functools import partial

from meshnet.core.compiler.meaning import predict
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import Family, format_address
from meshnet.core.model.ports import Transport
from meshnet.core.model.spec import Spec
from meshnet.probe.cases.clash import clash_ports, clash_probes, connect_as_proxy
from meshnet.probe.cases.flows import Probe, generate_probes
from meshnet.probe.cases.strays import skipped_strays, stray_probes
from meshnet.probe.listen import LISTENER_BY_MSS, Listeners, listener_configs, needs_relay_to_answer
from meshnet.probe.outcome_kind import misrouted, not_sent
from meshnet.probe.results import ProbeResult as ProbeResult
from meshnet.probe.results import SkippedInterface as SkippedInterface
from meshnet.probe.results import UntouchedRule as UntouchedRule
from meshnet.probe.results import Verification as Verification
from meshnet.probe.results import probe_result as probe_result
from meshnet.probe.traffic import craft
from meshnet.probe.traffic.client import ProbeClient
from meshnet.probe.traffic.frames import Segment, parse_frame
from meshnet.probe.traffic.network import ProbeTestbed, VethPair

REPLY_TIMEOUT_SECONDS = 1.6
"""Pending probes count as dropped after this long without progress. It allows for one SYN retransmission (RFC 6298)."""

RESEND_AFTER_SECONDS = 0.8
"""Unanswered inbound probes are resent once after this long without progress, since a busy kernel may lose packets."""

POLL_SECONDS = 0.05
"""The timeout of one poll. A poll never counts as more idle time than this, even if it takes longer. Otherwise a stall
on an overloaded machine would make all pending probes count as dropped."""

SILENCE_TIMEOUT_SECONDS = 0.25
"""The shorter timeout that applies when none of the pending probes expects a reply."""

# The range of source ports.
MIN_PORT = 20000
MAX_PORT = 65000
PORTS_PER_SECOND = 360
"""How fast a run's first port advances with the clock.

Conntrack entries last two minutes (nf_conntrack_tcp_timeout_time_wait). A run that reused a port within that time would
inherit the previous run's NAT. At this rate, the range takes more than two minutes to wrap around.
"""

CAPTURE_BUFFER_BYTES = 4 * 1024 * 1024
"""All probes are sent before any frame is read, and the default buffer holds only about 250 frames."""

ETH_P_ALL = 3
MAX_FRAMES_PER_POLL = 20_000


def verify_with_listeners(
    pod: Namespace,
    spec: Spec,
    families: tuple[Family, ...],
    *,
    peer: Namespace | None = None,
    progress: Callable[[int, int], None] = lambda *_: None,
    with_clashes: bool = True,
) -> Verification:
    """Send the probes for a spec through a pod, clean up, and return the results.

    ``progress`` is called with (probes done, total). Raises UnsupportedError if scapy is missing, BusyError if a port
    needed for a test listener is in use, and UsageError if ``peer`` is not directly connected to the pod.
    """
    craft.require_scapy()
    with ProbeTestbed(pod, spec, families, peer) as testbed:
        probes = generate_probes(spec, testbed.layout)
        strays = stray_probes(probes, partial(predict, spec))
        if with_clashes:
            probes += clash_probes(spec, probes)
        probes += tuple(filter(testbed.routes_stray, strays))
        to_open_ports = tuple(probe for probe in probes if not probe.flow.to_closed_port)
        results = _run_with_listeners(testbed, families, to_open_ports, _application_ports(probes), progress)
        if to_closed_ports := tuple(probe for probe in probes if probe.flow.to_closed_port):
            results += _run_with_listeners(testbed, families, to_closed_ports, app_ports=())
        skipped = (SkippedInterface(name, reason) for name, reason in testbed.layout.skipped_interfaces)
        return Verification(results, (*skipped, *skipped_strays(testbed, strays)))


verify = verify_with_listeners  # deprecated


def _run_with_listeners(
    testbed: ProbeTestbed,
    families: tuple[Family, ...],
    probes: tuple[Probe, ...],
    app_ports: tuple[tuple[Transport, int], ...],
    progress: Callable[[int, int], None] = lambda *_: None,
) -> tuple[ProbeResult, ...]:
    """Send probes while test listeners stand in for the proxy, and for an application on ``app_ports``."""
    spec = testbed.spec
    with testbed.pod.entered():
        listeners = Listeners(config for family in families for config in listener_configs(spec, family, app_ports))
    with listeners:
        run = ProbeRun(testbed, listeners, probes, spec)
        try:
            run.send()
            run.wait(progress)
        finally:
            run.close()
        return run.results()


def _application_ports(probes: tuple[Probe, ...]) -> tuple[tuple[Transport, int], ...]:
    """Return each (transport, port) on which a probe could reach the application."""
    flows_to_pod = [probe.flow for probe in probes if probe.flow.direction == "in" or probe.flow.interface == "lo"]
    return tuple(dict.fromkeys((flow.transport, flow.port) for flow in flows_to_pod if flow.transport != "icmp"))


def source_ports(now: float, used_ports: set[int]) -> Iterator[int]:
    """Return unique source ports for probes, skipping ``used_ports``.

    The first port depends on the Unix time ``now``, so that consecutive runs avoid each other's conntrack entries.
    Kernel-assigned ports would not be unique: two sockets with different source addresses can get the same one.
    """
    start = int(now * PORTS_PER_SECOND)
    ports = (MIN_PORT + (start + step) % (MAX_PORT - MIN_PORT) for step in range(MAX_PORT - MIN_PORT))
    return (port for port in ports if port not in used_ports)


class ProbeRun:
    """Sends all probes at once and collects their outcomes. Replies are matched to probes by source port.

    An ``index`` is a probe's position in ``probes``. The outcome "direct" means that the probe was not intercepted.
    """

    def __init__(self, testbed: ProbeTestbed, listeners: Listeners, probes: tuple[Probe, ...], spec: Spec) -> None:
        self._testbed = testbed
        self._listeners = listeners
        self._probes = probes
        self._spec = spec
        self._outcomes: dict[int, str] = {}
        self._clients: dict[int, ProbeClient] = {}
        self._index_by_port: dict[tuple[str, int, int], int] = {}  # keyed by (transport, family, source port)
        self._selector = selectors.DefaultSelector()
        self._veth_by_socket: dict[socket.socket, VethPair] = {}
        self._frames: dict[int, tuple[socket.socket, bytes]] = {}  # index -> (raw socket, frame), for resending
        self._ports = source_ports(now=time.time(), used_ports={config.port for config in listeners.servers.values()})

    def send(self) -> None:
        """Start capturing frames in the peer namespace, then send every probe."""
        with self._testbed.peer.entered():
            for veth in self._testbed.veths:
                raw_socket = socket.socket(
                    socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.htons(ETH_P_ALL)
                )
                raw_socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, CAPTURE_BUFFER_BYTES)
                raw_socket.bind((veth.peer_interface, ETH_P_ALL))
                self._veth_by_socket[raw_socket] = veth
                self._selector.register(raw_socket, selectors.EVENT_READ, self._on_frame)
        for server in self._listeners.servers:
            self._selector.register(server, selectors.EVENT_READ, self._on_listener_readable)
        sockets_by_interface = {veth.link.interface: raw_socket for raw_socket, veth in self._veth_by_socket.items()}
        for index, probe in enumerate(self._probes):
            if probe.flow.direction == "in":
                self._send_inbound(index, probe, sockets_by_interface[probe.flow.interface])
        with self._testbed.pod.entered():
            for index, probe in enumerate(self._probes):
                if probe.flow.direction == "out":
                    self._send_outbound(index, probe)

    def _send_inbound(self, index: int, probe: Probe, raw_socket: socket.socket) -> None:
        veth = self._veth_by_socket[raw_socket]
        port = self._testbed.prepare(probe, clash_ports() if probe.clashes else self._ports)
        if probe.clashes:
            with self._testbed.pod.entered():
                self._clients[index] = connect_as_proxy(self._spec, probe, port)
        self._index_by_port[probe.flow.transport, probe.flow.family, port] = index
        frame = craft.first_packet(probe.flow, port, (veth.peer_mac, veth.pod_mac), probe.stray)
        self._frames[index] = (raw_socket, frame)
        raw_socket.send(frame)

    def _send_outbound(self, index: int, probe: Probe) -> None:
        port = self._testbed.prepare(probe, self._ports)
        client = ProbeClient(probe.flow, port, probe.stray)
        self._clients[index] = client
        if client.error:
            self._outcomes[index] = not_sent(client.error)
            return
        self._index_by_port[probe.flow.transport, probe.flow.family, port] = index
        if client.was_stopped:
            self._outcomes[index] = "dropped"
        if probe.stray:  # it gets no reply
            return
        self._selector.register(
            client.socket, selectors.EVENT_READ, lambda _, index=index: self._on_client_readable(index)
        )

    def wait(self, progress: Callable[[int, int], None]) -> None:
        """Process replies until every probe has an outcome, or until the wait times out."""
        idle_seconds = 0.0
        has_retransmitted = False
        while len(self._outcomes) < len(self._probes):
            done_before = len(self._outcomes)
            poll_start = time.monotonic()
            self._poll()
            # Count at most one poll interval, so that a pause on a busy machine doesn't cause a timeout.
            idle_seconds += min(time.monotonic() - poll_start, POLL_SECONDS)
            if len(self._outcomes) > done_before:
                idle_seconds = 0.0
                progress(len(self._outcomes), len(self._probes))
            no_reply_expected = all(
                self._may_get_no_reply(index) or self._expects_drop(index) for index in self._pending()
            )
            timeout = SILENCE_TIMEOUT_SECONDS if no_reply_expected else REPLY_TIMEOUT_SECONDS
            if idle_seconds > timeout:
                return
            if idle_seconds > RESEND_AFTER_SECONDS and not has_retransmitted:
                has_retransmitted = True
                self._resend_frames()

    def _resend_frames(self) -> None:
        """Repeat the unanswered inbound probes. They are raw frames, which no kernel retransmits."""
        for index, (raw_socket, frame) in self._frames.items():
            if index not in self._outcomes:
                raw_socket.send(frame)

    def _poll(self) -> None:
        """Wait briefly for readable sockets and call their handlers, starting with the peer's raw sockets.

        The order matters when a probe reaches the peer and the peer resets it. The captured frame shows the correct
        outcome, "direct", whereas the client socket would report "rejected".
        """
        ready = [key for key, _ in self._selector.select(POLL_SECONDS)]
        raw_sockets_first = sorted(ready, key=lambda key: key.fileobj not in self._veth_by_socket)
        for key in raw_sockets_first:
            handler = key.data
            handler(key.fileobj)

    def _pending(self) -> Iterator[int]:
        """Return the indexes of the probes that have no outcome yet."""
        return (index for index in range(len(self._probes)) if index not in self._outcomes)

    def _expects_drop(self, index: int) -> bool:
        return self._probes[index].predicted.disposition == "dropped"

    def _may_get_no_reply(self, index: int) -> bool:
        """Return whether getting no reply is a valid result for a probe.

        This is the case if the probe comes from a guest (a VM or nested container) and should bypass the proxy. Such a
        probe is not addressed to the pod, so no listener replies.
        """
        probe = self._probes[index]
        return probe.flow.forwarded and probe.predicted.disposition == "direct"

    def _on_listener_readable(self, server: socket.socket) -> None:
        config = self._listeners.servers[server]
        if not needs_relay_to_answer(config):
            self._listeners.reply(server)
            return
        _, (address, port, *_) = server.recvfrom(2048)
        index = self._index_by_port.get(("udp", config.family, port))
        if index is not None and address == format_address(config.family, self._probes[index].flow.source):
            self._outcomes.setdefault(index, config.name)

    def _on_client_readable(self, index: int) -> None:
        """Record the outcome of an outbound probe if its socket has received a reply."""
        reply = self._clients[index].read_reply()
        if reply:
            self._selector.unregister(self._clients[index].socket)
            self._outcomes.setdefault(index, "rejected" if reply == "refused" else reply)

    def _on_frame(self, raw_socket: socket.socket) -> None:
        """Read all pending frames from a raw socket, ignoring those that the peer itself sent."""
        for _ in range(MAX_FRAMES_PER_POLL):  # a real peer's link may never be idle
            try:
                frame, (_, _, packet_type, *_) = raw_socket.recvfrom(65535)
            except BlockingIOError:
                return
            if packet_type != socket.PACKET_OUTGOING:
                self._handle_frame(frame, raw_socket)

    def _handle_frame(self, frame: bytes, raw_socket: socket.socket) -> None:
        """Dispatch a frame from the pod: either a reply to an inbound probe, or an outbound probe that left the pod."""
        segment = parse_frame(frame)
        if segment is None:
            return
        veth = self._veth_by_socket[raw_socket]
        index = self._index_by_port.get((segment.transport, segment.family, segment.source_port))
        if index is not None and self._probes[index].stray:
            self._on_outbound_probe(segment, raw_socket, veth)
        elif segment.flags in ("SA", "RA", "R"):  # SYN-ACK or RST
            self._on_tcp_reply(segment, raw_socket, veth)
        elif segment.transport == "udp" and ("udp", segment.family, segment.port) in self._index_by_port:
            self._on_udp_reply(segment)
        elif segment.flags in ("S", ""):  # a SYN, or a UDP or ICMP packet
            self._on_outbound_probe(segment, raw_socket, veth)

    def _on_tcp_reply(self, segment: Segment, raw_socket: socket.socket, veth: VethPair) -> None:
        """Record the outcome of an inbound probe from its SYN-ACK or RST.

        Each test listener announces a different MSS, so a SYN-ACK shows which listener sent it.
        """
        index = self._index_by_port.get((segment.transport, segment.family, segment.port))
        if index is None or self._probes[index].flow.direction != "in":
            return
        flow = self._probes[index].flow
        if (segment.destination, segment.source_port) != (flow.source, flow.port):
            return  # a real client that happens to use the probe's port must not be reset
        is_syn_ack = segment.flags == "SA"
        outcome = LISTENER_BY_MSS.get(segment.mss, "direct") if is_syn_ack else "rejected"
        self._outcomes.setdefault(index, outcome)
        if is_syn_ack:
            raw_socket.send(craft.reset_packet(segment, (veth.peer_mac, veth.pod_mac)))

    def _on_udp_reply(self, segment: Segment) -> None:
        """Record the outcome of an inbound UDP probe. The reply's payload is the name of the listener."""
        index = self._index_by_port["udp", segment.family, segment.port]
        if self._probes[index].flow.direction == "in":
            self._outcomes.setdefault(index, segment.payload.decode("ascii", "replace"))

    def _on_outbound_probe(self, segment: Segment, raw_socket: socket.socket, veth: VethPair) -> None:
        """Record that an outbound probe reached the peer, which means that it was not intercepted."""
        index = self._index_by_port.get((segment.transport, segment.family, segment.source_port))
        if index is None or self._probes[index].flow.direction != "out":
            return
        flow = self._probes[index].flow
        if (segment.destination, segment.port) != (flow.destination, flow.port):
            return
        expected_interface = self._testbed.layout.links[self._probes[index].link_index].interface
        interface = veth.link.interface
        outcome = "direct" if interface == expected_interface else misrouted(f"left via {interface}")
        self._outcomes.setdefault(index, outcome)
        if segment.flags == "S":
            raw_socket.send(craft.reset_packet(segment, (veth.peer_mac, veth.pod_mac)))

    def results(self) -> tuple[ProbeResult, ...]:
        return tuple(probe_result(probe, self._final_outcome(index)) for index, probe in enumerate(self._probes))

    def _final_outcome(self, index: int) -> str:
        """Return the final outcome of a probe.

        A probe addressed to a proxy's own port reaches the proxy without a redirect, so it counts as "direct".
        """
        outcome = self._outcomes.get(index, "direct" if self._may_get_no_reply(index) else "dropped")
        transport = self._probes[index].flow.transport
        port = self._probes[index].flow.port
        udp_ports = dict(self._spec.inbound.udp_listeners)
        proxy_listens_on_port = {
            "inbound-proxy": self._spec.inbound.port.covers(port) if transport == "tcp" else port in udp_ports,
            "outbound-proxy": (transport, port) in self._spec.outbound.listeners,
            "dns-proxy": port == self._spec.dns.port,
        }
        was_sent_to_proxy_port = proxy_listens_on_port.get(outcome, False)
        is_predicted = outcome == self._probes[index].predicted.disposition
        return "direct" if was_sent_to_proxy_port and not is_predicted else outcome

    def close(self) -> None:
        self._selector.close()
        for client in self._clients.values():
            client.close()
        for raw_socket in self._veth_by_socket:
            raw_socket.close()
