"""Make many attempts at once, each with its sender's namespace, ids, cgroup and mark."""

import asyncio
import contextlib
import os
import socket
import struct
from pathlib import Path

from meshnet.core.kernel import cgroups
from tests.leaks.law.far_end import KINDS, RECORD_TYPES, question_of
from tests.leaks.law.world import DNS_PORT, MAX_ATTEMPTS
from tests.leaks.packets import INET
from tests.leaks.sockets import WILDCARD, open_socket

ANSWERED = "answered"
QUIET_SECONDS = 0.3
"""The attempts that need no answer are given up once none has ended for this long."""


async def make_attempts(site, far_end, attempts, awaited, first_port, patience):
    """Return how each attempt ended. No conntrack entry may exist for the source ports from ``first_port`` on."""
    results = {}
    with contextlib.ExitStack() as stack:
        flows = {first_port + one.number: one.flow() for one in attempts}
        flows |= {first_port + MAX_ATTEMPTS + one.number: one.lookup for one in attempts if one.name}
        sockets = {port - first_port: stack.enter_context(sock) for port, sock in _open_sockets(site, flows)}
        tasks = {one: asyncio.create_task(_attempt(one, sockets, far_end, results)) for one in attempts}
        if awaited:
            await asyncio.wait([tasks[one] for one in awaited], timeout=patience)
        ended = pending = tasks.values()
        while ended and pending:
            ended, pending = await asyncio.wait(pending, timeout=QUIET_SECONDS)
        for task in tasks.values():
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
    return results


def failed_at_lookup(ending):
    return ending.startswith("the lookup")


async def _attempt(attempt, sockets, far_end, results):
    address, step = attempt.flow().address, "the lookup"
    try:
        if attempt.name:
            results[attempt] = "the lookup got no answer"
            address = await _look_up(attempt, sockets[MAX_ATTEMPTS + attempt.number])
        step = f"the connection to {address}"
        results[attempt] = f"{step} got no answer"
        exchange = asyncio.create_task(_exchange(sockets[attempt.number], address, attempt.port, attempt.payload))
        taken = asyncio.create_task(far_end.taken[attempt].wait())
        try:
            await asyncio.wait([exchange, taken], return_when=asyncio.FIRST_COMPLETED)
            if taken.done() or exchange.result() == attempt.payload:
                results[attempt] = ANSWERED
        finally:
            exchange.cancel()
            taken.cancel()
            await asyncio.gather(exchange, taken, return_exceptions=True)
    except OSError as error:
        results[attempt] = f"{step} failed: {os.strerror(error.errno) if error.errno else error}"


async def _exchange(sock, address, port, message):
    loop = asyncio.get_running_loop()
    await loop.sock_connect(sock, (address, port))
    await loop.sock_sendall(sock, message)
    if reply := await loop.sock_recv(sock, 4096):
        return reply
    raise OSError("closed")


async def _look_up(attempt, sock):
    labels = b"".join(bytes([len(label)]) + label for label in attempt.name.encode().split(b"."))
    query = (
        struct.pack("!6H", attempt.number, 0x100, 1, 0, 0, 0)
        + labels
        + struct.pack("!BHH", 0, RECORD_TYPES[attempt.family], 1)
    )
    prefix = len(query).to_bytes(2) if attempt.lookup_transport == "tcp" else b""
    reply = (await _exchange(sock, attempt.resolver, DNS_PORT, prefix + query))[len(prefix) :]
    if not int.from_bytes(reply[6:8]):
        raise OSError(f"no address, and response code {reply[3] & 15}")
    record = reply[question_of(reply)[1] :]
    start = 10 + (2 if record[0] >= 0xC0 else len(labels) + 1)
    return socket.inet_ntop(INET[attempt.family], record[start : start + record[start - 1]])


def _open_sockets(site, flows):
    """Yield each source port with its socket."""
    for cgroup in {flow.sender.cgroup for flow in flows.values()}:
        ports = [port for port, flow in flows.items() if flow.sender.cgroup == cgroup]
        sockets = (_open_socket(site, flows[port], port) for port in ports)
        yield from zip(ports, _in_cgroup(site.localise(cgroup), sockets) if cgroup else sockets, strict=True)


def _open_socket(site, flow, port):
    sock = open_socket(site.namespace_of(flow.sender), flow.sender, flow.family, KINDS[flow.transport])
    # An orderly close could send packets during the next batch.
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    sock.bind((WILDCARD[flow.family], port))
    return sock


def _in_cgroup(cgroup, sockets):
    """Run a generator of sockets in a child, because a socket keeps the cgroup in which it was created."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        if not (pid := os.fork()):
            try:
                Path(cgroups.directory(cgroup), "cgroup.procs").write_text("0")
                for sock in sockets:
                    with sock:
                        socket.send_fds(theirs, [b"."], [sock.fileno()])
            finally:
                os._exit(0)
    with ours:
        while descriptors := socket.recv_fds(ours, 1, 1)[1]:
            sock = socket.socket(fileno=descriptors[0])
            sock.setblocking(False)
            yield sock
    os.waitpid(pid, 0)
