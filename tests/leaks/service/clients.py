"""Clients that keep sending, and that compare each outcome with what the present event permits."""

import asyncio
import contextlib
import itertools
import socket
import struct
import time

from meshnet.proxy.wire import dns_message as dns
from tests.leaks.packets import INET
from tests.leaks.report import LEAK, LOSS
from tests.leaks.service import world
from tests.leaks.service.world import NOTHING, REAL, SYNTHETIC
from tests.netns.rigging.unwrapping import v2

STREAM, CONNECTION, FLOW, DATAGRAM, LOOKUP = "open stream", "new connection", "open flow", "new flow", "lookup"
MEAN_PAUSE_SECONDS, RETRY_SECONDS = 4.0, 0.5
GIVE_UP_SECONDS = 0.7
"""For an attempt that may fail. Any other waits for as long as the test's patience, and is never sent again."""

_serial = itertools.count(1)


def clients_of(path, site, random):
    kinds = [STREAM, CONNECTION, FLOW, DATAGRAM] * (path.lookup != NOTHING) + [LOOKUP] * bool(path.lookup)
    return [Client(path, kind, random.choice((4, 6)), site) for kind in kinds]


class Client:
    """``expected`` has the right outcomes. An open flow keeps its one socket, and a name its first address."""

    def __init__(self, path, kind, family, site):
        self.path, self.kind, self.family, self._site = path, kind, family, site
        self.expected = {path.lookup if kind == LOOKUP else path.outcome}
        self.is_open, self.is_tcp = kind in (STREAM, FLOW), kind in (STREAM, CONNECTION)
        self.attempts, self.outcome, self.right_at, self.endpoint = 0, None, 0.0, None
        self._tolerated, self._permitted = set(), set()
        self._socket, self._address, self._wanted_at, self._wake = None, None, 0.0, asyncio.Event()

    def __str__(self):
        return f"{self.path.name}, {self.kind}, IPv{self.family}"

    def tolerate(self, outcomes):
        """Also permit these outcomes, for every attempt that overlaps the time until ``be_strict``."""
        self._tolerated |= outcomes
        self._permitted |= outcomes

    def expect(self, outcomes):
        self.tolerate(self.expected | outcomes)
        self.expected = outcomes

    def be_strict(self):
        self._tolerated = set()

    def hurry(self, now):
        """Make attempts until one that starts after ``now`` is right."""
        self._wanted_at = now
        self._wake.set()

    async def run(self, random, patience, report):
        while True:
            self._wake.clear()
            self._permitted, started = self.expected | self._tolerated, time.monotonic()
            self.outcome, reason = await self._attempt(started + patience)
            self.attempts += 1
            if self.outcome not in self._permitted:
                verdict = LOSS if self.outcome == NOTHING else LEAK
                report(verdict, f"{self}: got {self.outcome} instead of {' or '.join(sorted(self.expected))} {reason}")
            if is_right := self.outcome in self.expected:
                self.right_at = started
            keeps_stream = self.kind == STREAM and is_right and self.outcome != NOTHING
            if self._socket and not keeps_stream and self.kind != FLOW:
                self._socket.close()
                self._socket = None
            pause = RETRY_SECONDS if self.right_at < self._wanted_at else random.uniform(0, 2 * MEAN_PAUSE_SECONDS)
            timer = asyncio.get_running_loop().call_later(pause, self._wake.set)
            await self._wake.wait()
            timer.cancel()

    async def _attempt(self, deadline):
        task = asyncio.create_task(self._look_up() if self.kind == LOOKUP else self._talk())
        while not (await asyncio.wait([task], timeout=GIVE_UP_SECONDS))[0]:
            if NOTHING in self._permitted or time.monotonic() > deadline:
                task.cancel()
        if task.cancelled():
            return NOTHING, "(no answer)"
        try:
            return task.result(), ""
        except OSError as error:
            return NOTHING, f"({error})"

    async def _look_up(self):
        return REAL if await self._resolve() == self.path.server[self.family] else SYNTHETIC

    async def _resolve(self):
        """Return the address of a name that no cache has."""
        loop, is_unwrapped = asyncio.get_running_loop(), self.path.carrier == "unwrap"
        server, port = (world.LAN, world.UNWRAP_DNS_PORT) if is_unwrapped else (world.RESOLVER, world.DNS_PORT)
        query = dns.build_query(f"n{next(_serial)}.{self.path.name}.test", dns.A if self.family == 4 else dns.AAAA)
        with self._open(socket.SOCK_DGRAM) as sock:
            sock.connect((server[self.family], port))
            sock.send(self._header(sock) + query)
            reply = await loop.sock_recv(sock, 512)
        if not (addresses := dns.answered_addresses(reply)):
            raise OSError(f"rcode {reply[3] & dns.RCODE_MASK}")
        return addresses[0]

    async def _talk(self):
        loop, token, is_new = asyncio.get_running_loop(), b"%08d" % next(_serial), self._socket is None
        if self._address is None:
            self._address = await self._resolve() if self.path.lookup == SYNTHETIC else self.path.server[self.family]
        if is_new:
            self._socket = self._open(socket.SOCK_STREAM if self.is_tcp else socket.SOCK_DGRAM)
            self.endpoint = self._socket.getsockname()[:2]
            await loop.sock_connect(self._socket, (self._address, self.path.port))
        if self.kind == FLOW:
            self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)  # an earlier datagram's
        header = self._header(self._socket) if is_new or not self.is_tcp else b""
        self._socket.send(header + len(token).to_bytes(2) * self.is_tcp + token)
        while reply := await loop.sock_recv(self._socket, 512):
            if token in reply:
                return reply.partition(token)[2].decode()
        raise ConnectionError("closed")

    def _open(self, kind):
        with self._site.client.entered():
            sock = socket.socket(INET[self.family], kind | socket.SOCK_NONBLOCK)
        # A closed socket must not go on sending during the next event.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        # The kernel could choose a port whose conntrack entry still holds an earlier verdict.
        source = "" if self._site.is_sandboxed else self.path.source[self.family]
        while not sock.getsockname()[1]:
            with contextlib.suppress(OSError):
                sock.bind((source, 10_000 + next(_serial) % 50_000))
        return sock

    def _header(self, sock):
        if self.path.carrier != "unwrap":
            return b""
        return v2(world.VISITOR[self.family], sock.getsockname()[1], udp=sock.type == socket.SOCK_DGRAM)
