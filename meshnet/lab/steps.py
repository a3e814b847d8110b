"""What is done in a row, one function a verb; each gives the word that it saw."""

from __future__ import annotations

import contextlib
import socket
import time

from meshnet.kernel.run import run
from meshnet.lab import packets
from meshnet.lab.certificate import client_context
from meshnet.lab.client import Endpoints, HttpConnection, open_socket, query_server_name, wait_until
from meshnet.lab.scenario import LOOP, LOOP_THRESHOLD
from meshnet.lab.topology import address
from meshnet.model.errors import UsageError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from meshnet.lab.scenario import Step
    from meshnet.lab.servers import Counts
    from meshnet.lab.testbed import Testbed

MANY = 20
REST_SECONDS = 15.0
ADVANCE = 0x20000000
"""Beyond any window: the largest one is a gigabyte (RFC 7323), and this is half of it more than the sender's place."""


def run_step(testbed: Testbed, step: Step) -> str:
    """Do one step; the word of what it showed, as ``Step.expected`` writes it. UsageError for a step that can't be."""
    before = testbed.counts()
    seen = DOING[step.do](testbed, step)
    passed = _come_to_rest(testbed).since(before)
    if passed.inbound + passed.outbound > LOOP_THRESHOLD or (
        testbed.variant.sidecar.kind == "embedded" and passed.loops
    ):
        return LOOP
    return f"{seen}, {listeners_used(passed)}" if step.through else seen


def _come_to_rest(testbed: Testbed) -> Counts:
    """The sidecar's counts once they don't grow any more: on a busy machine a loop outlasts the call that began it."""
    now = testbed.counts()
    end = time.monotonic() + REST_SECONDS
    while now.inbound + now.outbound > MANY and time.monotonic() < end:
        time.sleep(0.1)
        before, now = now, testbed.counts()
        if now == before:
            break
    return now


def listeners_used(passed: Counts) -> str:
    """Which listeners a step passed."""
    if passed.inbound and passed.outbound:
        return "both"
    return "inbound" if passed.inbound else "outbound" if passed.outbound else "direct"


def _where(testbed: Testbed, step: Step) -> Endpoints:
    uid = step.uid if step.uid is not None else (testbed.variant.application.uid if step.origin == "pod" else None)
    host = address(step.target, testbed.family)
    return Endpoints(testbed.namespace(step.origin), testbed.family, host, step.port, uid, step.source_port)


def _call(testbed: Testbed, step: Step) -> str:
    known = len(testbed.access_log())
    tls = None if step.tls == "none" else client_context(with_certificate=step.tls == "certificate")
    with HttpConnection(_where(testbed, step), testbed.take_snapshot, tls) as call:
        seen = call.connect() or call.request(last=True)
    if testbed.variant.application.kind == "nginx" and _an_address(seen):
        wait_until(lambda: len(testbed.access_log()) > known, 2.0)
        logged = testbed.access_log()[known:]
        seen = logged[0].split()[0] if logged else "nothing in the access log"
    if not _an_address(seen):
        testbed.take_snapshot()
    return seen


def _port(testbed: Testbed, step: Step) -> str:
    """Whether the application sees the client's own port."""
    with HttpConnection(_where(testbed, step), testbed.take_snapshot) as call:
        seen = call.connect() or call.request("/port", last=True)
        if not seen.isdecimal():
            return seen
        return "the client's port" if int(seen) == call.local_address()[1] else "a different port"


def _hold(testbed: Testbed, step: Step) -> str:
    call = testbed.open_connections[step.connection] = HttpConnection(_where(testbed, step), testbed.take_snapshot)
    return call.connect() or call.request()


def _ask(testbed: Testbed, step: Step) -> str:
    return _held(testbed, step).request()


def _stray(testbed: Testbed, step: Step) -> str:
    """A segment of a held connection from far outside its window, as a middlebox or a late duplicate sends one.

    Its acknowledgement is the right one, so that the reset which it provokes is one that the client believes.
    """
    call = _held(testbed, step)
    host, port = call.local_address()
    flow = (host, port, address(step.target, testbed.family), step.port)
    found = [segment for frame in testbed.collect_frames() if (segment := packets.parse_frame(frame)) is not None]
    mine = [item for item in found if item.flow == flow and item.frame.interface == "eth0" and not item.frame.out]
    theirs = [item for item in found if item.reverse_flow == flow and item.frame.interface == "eth0"]
    if not mine or not theirs:
        raise UsageError(f"{step.name}: the held connection was not captured", hint="hold it ahead of this step")
    last = theirs[-1]
    seen = last.sequence + last.length + (1 if last.kind in ("SYN-ACK", "FIN") else 0)
    numbers = (mine[-1].sequence + ADVANCE, seen)
    packet = packets.tcp_packet(flow[0], flow[2], (port, step.port), numbers, b"stray")
    family = socket.AF_INET6 if testbed.family == 6 else socket.AF_INET
    with testbed.namespace("client").entered(), socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW) as made:
        made.sendto(packet, (flow[2], 0))
    arrived = len(mine)
    wait_until(lambda: _count(testbed, flow) > arrived, 1.0)
    return ""


def _count(testbed: Testbed, flow: tuple[str, int, str, int]) -> int:
    found = (
        packets.parse_frame(frame) for frame in testbed.collect_frames() if frame.interface == "eth0" and not frame.out
    )
    return sum(1 for segment in found if segment is not None and segment.flow == flow)


def _dns(testbed: Testbed, step: Step) -> str:
    return query_server_name(_where(testbed, step), step.transport)


def _ports(testbed: Testbed, step: Step) -> str:
    """Several destination ports from one source port, open at once; how many reach the sidecar with that port."""
    listening = testbed.settings().inbound_ports
    near = {*range(listening.first, listening.last + 1), *step.ports}
    client = address(step.origin, testbed.family)
    with contextlib.ExitStack() as stack:
        for port in step.ports:
            where = _where(testbed, step)
            made = stack.enter_context(open_socket(where))
            made.settimeout(4.0)
            try:
                made.connect((where.host, port))
            except OSError as error:
                return f"port {port}: {error}"
        wait_until(lambda: len(_peers(testbed, near, client)) >= len(step.ports), 2.0)
        kept = sum(1 for peer in _peers(testbed, near, client) if peer == step.source_port)
    return f"{kept} of {len(step.ports)} keep the source port"


def _peers(testbed: Testbed, near: set[int], client: str) -> list[int]:
    """The client's ports, as the pod's accepted sockets have them."""
    with testbed.topology.pod.entered():
        lines = run(["ss", "-H", "-t", "-n", "state", "established"]).out.splitlines()
    found = []
    for line in lines:
        words = line.split()
        host, _, port = words[3].rpartition(":")
        if int(words[2].rpartition(":")[2]) in near and host.strip("[]").removeprefix("::ffff:") == client:
            found.append(int(port))
    return found


def _apply(testbed: Testbed, _: Step) -> str:
    testbed.apply()
    return ""


def _remove(testbed: Testbed, _: Step) -> str:
    testbed.remove()
    return ""


def _pin(testbed: Testbed, _: Step) -> str:
    testbed.keep_conntrack_active()
    return ""


def _members(testbed: Testbed, _: Step) -> str:
    from meshnet.lab.zookeeper import run_ensemble

    return run_ensemble(testbed)


def _held(testbed: Testbed, step: Step) -> HttpConnection:
    if step.connection not in testbed.open_connections:
        raise UsageError(f"{step.name}: nothing is held as {step.connection}", hint="a step with hold ahead of it")
    return testbed.open_connections[step.connection]


def _an_address(word: str) -> bool:
    return "." in word or ":" in word


DOING: dict[str, Callable[[Testbed, Step], str]] = {
    "request": _call,
    "open": _hold,
    "reuse": _ask,
    "out-of-window": _stray,
    "dns": _dns,
    "share-source-port": _ports,
    "client-port": _port,
    "apply": _apply,
    "remove": _remove,
    "keep-conntrack": _pin,
    "start-ensemble": _members,
}
