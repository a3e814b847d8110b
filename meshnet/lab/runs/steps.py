"""The actions that a scenario step can perform, one function each.

Each returns the step's *outcome*: usually the client address that the application saw, or a failure such as ``reset``.
Actions that measure nothing return "".
"""

from __future__ import annotations

import contextlib
import errno
import socket
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import replace

from meshnet.core.kernel import close_wait, links
from meshnet.core.kernel.process.run import run
from meshnet.core.model.errors import UsageError, describe_error
from meshnet.lab.diagram import packets
from meshnet.lab.runs.testbed import Testbed
from meshnet.lab.runs.zookeeper import run_ensemble
from meshnet.lab.scenario import LOOP, LOOP_THRESHOLD, Step
from meshnet.lab.testbed import redis
from meshnet.lab.testbed.certificate import client_context
from meshnet.lab.testbed.client import (
    Endpoints,
    HttpConnection,
    open_socket,
    query_server_name,
    request_over_udp,
    wait_until,
)
from meshnet.lab.testbed.servers import Counts
from meshnet.lab.testbed.topology import address

SUSPECTED_LOOP_CONNECTIONS = 20
SETTLE_TIMEOUT_SECONDS = 15.0
SEQUENCE_JUMP = 0x20000000
"""Added to a sequence number to put it 512 MiB ahead, far outside the receive window."""


def run_step(testbed: Testbed, step: Step) -> str:
    """Run one step and return its outcome, such as ``10.244.9.20, inbound``. Raises UsageError for an invalid step."""
    before = testbed.counts()
    services = testbed.services if step.cgroup and step.do != "restart-service" else None
    with services.entered(step.cgroup) if services else contextlib.nullcontext():
        outcome = ACTIONS[step.do](testbed, step)
    counts = _settled_counts(testbed).since(before)
    if counts.inbound or counts.outbound:
        testbed.proxied_steps.add(step.name)
    has_too_many_connections = counts.inbound + counts.outbound > LOOP_THRESHOLD
    proxy_detected_loop = testbed.variant.sidecar.kind == "embedded" and counts.loops > 0
    if has_too_many_connections or proxy_detected_loop:
        return LOOP
    if step.through:  # the step expects the connection to pass through specific proxy listeners
        return f"{outcome}, {listeners_used(counts)}"
    return outcome


def _settled_counts(testbed: Testbed) -> Counts:
    """Return the sidecar's connection counts. If they suggest a redirect loop, wait until they stop growing.

    On a busy machine, a loop can keep running after the request that started it has failed.
    """
    counts = testbed.counts()
    deadline = time.monotonic() + SETTLE_TIMEOUT_SECONDS
    while counts.inbound + counts.outbound > SUSPECTED_LOOP_CONNECTIONS and time.monotonic() < deadline:
        time.sleep(0.1)
        previous = counts
        counts = testbed.counts()
        if counts == previous:
            break
    return counts


def listeners_used(counts: Counts) -> str:
    """Return which sidecar listeners accepted connections, or ``direct`` if none did."""
    if counts.inbound and counts.outbound:
        return "both"
    if counts.inbound:
        return "inbound"
    if counts.outbound:
        return "outbound"
    return "direct"


def _step_endpoints(testbed: Testbed, step: Step) -> Endpoints:
    """Return the source and destination of a step. Connections from the pod default to the application's uid."""
    default_uid = testbed.variant.application.uid if step.origin == "pod" else None
    uid = default_uid if step.uid is None else step.uid
    host = address(step.target, testbed.family)
    namespace = testbed.namespace(step.origin)
    return Endpoints(namespace, testbed.family, host, step.port, uid, step.source_port, step.bound_address)


def _send_request(testbed: Testbed, step: Step) -> str:
    """Send one request and return the client address that the application saw. For nginx, use its access log."""
    if step.transport == "udp":
        return request_over_udp(_step_endpoints(testbed, step))
    earlier_lines = Counter(testbed.access_log())
    tls = None if step.tls == "none" else client_context(with_certificate=step.tls == "certificate")
    with HttpConnection(_step_endpoints(testbed, step), testbed.take_snapshot, tls) as connection:
        failure = connection.connect()
        outcome = failure or connection.request(close=True)
    application = testbed.variant.application
    is_to_application = testbed.variant.server_host(step) in ("pod", application.host)
    if application.kind == "nginx" and is_to_application and _is_address(outcome):
        wait_until(lambda: len(testbed.access_log()) > earlier_lines.total(), seconds=2.0)
        logged = list(Counter(testbed.access_log()) - earlier_lines)  # each port has its own log
        outcome = logged[0].split()[0] if logged else "nothing in the access log"
    if not _is_address(outcome):  # the request failed, so record the pod's sockets for the report
        testbed.take_snapshot()
    return outcome


def _check_client_port(testbed: Testbed, step: Step) -> str:
    """Send one request and report whether the application saw the client's source port."""
    with HttpConnection(_step_endpoints(testbed, step), testbed.take_snapshot) as connection:
        if failure := connection.connect():
            return failure
        outcome = connection.request("/port", close=True)  # a port number, or a failure
        if not outcome.isdecimal():
            return outcome
        _, client_port = connection.local_address()
        return "the client's port" if int(outcome) == client_port else "a different port"


def _open_connection(testbed: Testbed, step: Step) -> str:
    """Send a request on a new connection, and keep the connection open for later steps."""
    connection = HttpConnection(_step_endpoints(testbed, step), on_stall=testbed.take_snapshot)
    testbed.open_connections[step.connection] = connection
    failure = connection.connect()
    return failure or connection.request()


def _reuse_connection(testbed: Testbed, step: Step) -> str:
    """Send another request on a connection that an earlier step opened."""
    return _find_connection(testbed, step).request()


def _clash(testbed: Testbed, step: Step) -> str:
    """Send a request from the source port that the application sees for an open connection."""
    port = _find_connection(testbed, step).request("/port")
    if not port.isdecimal():
        raise UsageError(
            f"step {step.name!r}: connection {step.connection!r} gave no port ({port})",
            hint="open it to the echo application or nginx in an earlier step",
        )
    try:
        return _send_request(testbed, replace(step, source_port=int(port)))
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
        raise UsageError(
            f"step {step.name!r}: the client itself uses port {port}",
            hint="this step needs a sidecar that connects from another port than its client",
        ) from None


def _half_close(testbed: Testbed, step: Step) -> str:
    """Send a request and a FIN, and wait for a late answer. For the pod's conntrack, a second stands for a minute."""
    pod = testbed.topology.pod
    seconds = int(links.read_sysctl(pod, close_wait.NAME))
    links.write_sysctl(pod, close_wait.NAME, max(seconds // 60, 1))
    try:
        with HttpConnection(_step_endpoints(testbed, step), testbed.take_snapshot) as connection:
            if failure := connection.connect():
                return failure
            outcome = connection.request("/late", half_close=True)
    finally:
        links.write_sysctl(pod, close_wait.NAME, seconds)
    # Which of the two the client gets depends on where the stray answer ends up.
    return "lost" if outcome in ("reset", "timeout") else outcome


def _ping_redis(testbed: Testbed, step: Step) -> str:
    return redis.ping(_step_endpoints(testbed, step))


def _send_out_of_window(testbed: Testbed, step: Step) -> str:
    """Inject an out-of-window segment into an open connection, as a middlebox or a late duplicate would.

    The acknowledgement number is correct, so that the client accepts any reset that the pod sends in response.
    """
    connection = _find_connection(testbed, step)
    host, port = connection.local_address()
    target = address(step.target, testbed.family)
    flow = (host, port, target, step.port)
    segments = [segment for frame in testbed.collect_frames() if (segment := packets.parse_frame(frame)) is not None]
    on_eth0 = [segment for segment in segments if segment.frame.interface == "eth0"]
    from_client = [segment for segment in on_eth0 if segment.flow == flow and not segment.frame.is_outgoing]
    from_pod = [segment for segment in on_eth0 if segment.reverse_flow == flow]
    if not from_client or not from_pod:
        raise UsageError(
            f"step {step.name!r}: no packets of connection {step.connection!r} were captured on eth0",
            hint="this step needs a connection from the client to the pod; open one in an earlier step",
        )
    last_reply = from_pod[-1]
    ack = last_reply.sequence + last_reply.length
    if last_reply.kind in ("SYN-ACK", "FIN"):
        ack += 1  # SYN and FIN each consume a sequence number
    out_of_window_seq = from_client[-1].sequence + SEQUENCE_JUMP
    packet = packets.tcp_packet(host, target, (port, step.port), (out_of_window_seq, ack), b"stray")
    family = socket.AF_INET6 if testbed.family == 6 else socket.AF_INET
    with testbed.namespace("client").entered(), socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW) as sock:
        sock.sendto(packet, (target, 0))
    count_before = len(from_client)
    wait_until(lambda: _count_received(testbed, flow) > count_before, seconds=1.0)
    return ""


def _count_received(testbed: Testbed, flow: tuple[str, int, str, int]) -> int:
    """Return how many packets of ``flow`` have arrived on the pod's eth0."""
    segments = (
        packets.parse_frame(frame)
        for frame in testbed.collect_frames()
        if frame.interface == "eth0" and not frame.is_outgoing
    )
    return sum(1 for segment in segments if segment is not None and segment.flow == flow)


def _query_dns(testbed: Testbed, step: Step) -> str:
    """Send a DNS query and return the name of the server that replied."""
    return query_server_name(_step_endpoints(testbed, step), step.transport)


def _share_source_port(testbed: Testbed, step: Step) -> str:
    """Open several connections from the same source port. Report how many still have that source port after NAT."""
    proxy_ports = testbed.settings().inbound_ports
    listening_ports = {*range(proxy_ports.first, proxy_ports.last + 1), *step.ports}
    client = address(step.origin, testbed.family)
    with contextlib.ExitStack() as stack:
        for port in step.ports:
            endpoints = _step_endpoints(testbed, step)
            sock = stack.enter_context(open_socket(endpoints))
            sock.settimeout(4.0)
            try:
                sock.connect((endpoints.host, port))
            except OSError as error:
                return f"port {port}: {describe_error(error)}"
        wait_until(lambda: len(_peer_ports(testbed, listening_ports, client)) >= len(step.ports), seconds=2.0)
        unchanged_count = sum(
            1 for peer_port in _peer_ports(testbed, listening_ports, client) if peer_port == step.source_port
        )
    return f"{unchanged_count} of {len(step.ports)} keep the source port"


def _peer_ports(testbed: Testbed, local_ports: set[int], client: str) -> list[int]:
    """Return the remote port of each established connection from ``client`` to one of the pod's ``local_ports``."""
    with testbed.topology.pod.entered():
        lines = run(["ss", "-H", "-t", "-n", "state", "established"]).out.splitlines()
    ports = []
    for line in lines:
        _recv_queue, _send_queue, local, peer, *_ = line.split()
        host, _, port = peer.rpartition(":")
        if int(local.rpartition(":")[2]) in local_ports and host.strip("[]").removeprefix("::ffff:") == client:
            ports.append(int(port))
    return ports


def _apply(testbed: Testbed, _: Step) -> str:
    testbed.apply()
    return ""


def _remove(testbed: Testbed, _: Step) -> str:
    testbed.remove()
    return ""


def _keep_conntrack(testbed: Testbed, _: Step) -> str:
    """Add a no-op rule so that conntrack stays active after meshnet's rules are removed."""
    testbed.keep_conntrack_active()
    return ""


def _start_ensemble(testbed: Testbed, _: Step) -> str:
    """Start ZooKeeper in three pods and report which addresses its members see."""
    return run_ensemble(testbed)


def _restart_service(testbed: Testbed, step: Step) -> str:
    assert testbed.services is not None
    testbed.services.restart(step.cgroup)
    return ""


def _find_connection(testbed: Testbed, step: Step) -> HttpConnection:
    """Return the open connection that the step names. Raises UsageError if there is none."""
    if step.connection not in testbed.open_connections:
        raise UsageError(
            f"step {step.name!r}: unknown connection {step.connection!r}",
            hint="open it in an earlier step with 'do: open'",
        )
    return testbed.open_connections[step.connection]


def _is_address(outcome: str) -> bool:
    return "." in outcome or ":" in outcome


ACTIONS: dict[str, Callable[[Testbed, Step], str]] = {
    "request": _send_request,
    "open": _open_connection,
    "reuse": _reuse_connection,
    "out-of-window": _send_out_of_window,
    "dns": _query_dns,
    "share-source-port": _share_source_port,
    "client-port": _check_client_port,
    "apply": _apply,
    "remove": _remove,
    "keep-conntrack": _keep_conntrack,
    "start-ensemble": _start_ensemble,
    "restart-service": _restart_service,
    "clash": _clash,
    "redis-ping": _ping_redis,
    "half-close": _half_close,
}
