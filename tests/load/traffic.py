"""The load test's client: a mix of connections and datagram flows, each checked for its address and payload."""

import collections
import contextlib
import errno
import random
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from tests.load.server import NO_LINGER, PEER, REQUEST, Action

PORT = 8080
KEEP_PORT_MARK = 1
"""The NAT leaves the source port of a socket with this mark alone, if it is free."""

THREADS = 32
MAX_HELD = 1500
MAX_FAILURES = 20
"""Stop after this many, because each may take the whole timeout."""

LARGE_BYTES = 1 << 20
PAYLOADS = random.Random(0).randbytes(2 * LARGE_BYTES)


class WrongAnswer(Exception):
    pass


class Failure(NamedTuple):
    number: int
    kind: str
    error: str


class Outcome(NamedTuple):
    sent: int
    failures: list[Failure]
    proxy_log: str = ""


class Conversation:
    """One numbered item of the mix. Its methods raise OSError or WrongAnswer."""

    def __init__(self, traffic, number):
        self.traffic, self.number = traffic, number
        self.random = random.Random(number)
        self.source_port = 0
        self.host = self.random.choice(traffic.hosts)
        (self.kind,) = self.random.choices(list(MIX), list(MIX.values()))
        if self.kind in DATAGRAM_KINDS and not traffic.has_udp:
            self.kind = Conversation.short

    def connect(self, kind=socket.SOCK_STREAM):
        sock = socket.socket(socket.AF_INET6 if ":" in self.host else socket.AF_INET, kind)
        try:
            sock.settimeout(self.traffic.timeout)
            if self.source_port:
                take_port(sock, self.source_port)
            sock.connect((self.host, PORT))
        except OSError:
            sock.close()
            raise
        return sock

    def payload(self, size=0):
        start = self.random.randrange(LARGE_BYTES)
        return PAYLOADS[start : start + (size or self.random.randint(8, 1200))]

    def exchange(self, sock, action=Action.ANSWER, size=0):
        """Return the source port that the server saw."""
        payload = self.payload(size)
        if sock.type == socket.SOCK_DGRAM:
            sock.send(payload)
            return self.check(sock.recv(65535), payload)
        sock.sendall(REQUEST.pack(action, len(payload)) + payload)
        if action == Action.ANSWER_AFTER_EOF:
            sock.shutdown(socket.SHUT_WR)
        with sock.makefile("rb") as file:
            return self.check(file.read(PEER.size + len(payload)), payload)

    def check(self, reply, payload):
        if reply[PEER.size :] != payload:
            raise WrongAnswer(f"{len(reply)} bytes instead of the {PEER.size + len(payload)} of the answer")
        padded, port = PEER.unpack_from(reply)
        if (host := padded.rstrip(b"\0").decode(errors="replace")) != self.traffic.source:
            raise WrongAnswer(f"the server saw {host}")
        return port

    def short(self):
        with self.connect() as sock:
            self.exchange(sock)

    def held(self):
        with contextlib.ExitStack() as on_failure:
            sock = on_failure.enter_context(self.connect())
            self.exchange(sock)
            on_failure.pop_all()
        self.traffic.held.append((self, sock))

    def client_closes_first(self):
        with self.connect() as sock:
            port = self.exchange(sock)
            sock.shutdown(socket.SHUT_WR)
            expect_end(sock)
        return port

    def server_closes_first(self):
        with self.connect() as sock:
            port = self.exchange(sock, Action.ANSWER_AND_CLOSE)
            expect_end(sock)
        return port

    def client_resets(self):
        with self.connect() as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, NO_LINGER)
            return self.exchange(sock)

    def server_resets(self):
        with self.connect() as sock:
            port = self.exchange(sock)
            sock.sendall(REQUEST.pack(Action.RESET, 0))
            with contextlib.suppress(ConnectionResetError):  # some proxies turn a reset into an ordinary close
                expect_end(sock)
        return port

    def half_close(self):
        with self.connect() as sock:
            self.exchange(sock, Action.ANSWER_AFTER_EOF, self.random.randint(1, 30_000))
            expect_end(sock)

    def large(self):
        with self.connect() as sock:
            self.exchange(sock, size=self.random.randint(100_000, LARGE_BYTES))

    def port_of_open_connection(self, kind=socket.SOCK_STREAM):
        """Sooner or later a NAT picks the port that the proxy uses. Don't wait for that."""
        with self.connect(kind) as first:
            self.source_port = self.exchange(first)
            with self.connect(kind) as second:
                for sock in (second, first, second):
                    self.exchange(sock)

    def port_of_closed_connection(self):
        endings = (self.client_closes_first, self.server_closes_first, self.client_resets, self.server_resets)
        self.source_port = self.random.choice(endings)()
        for ending in self.random.choices(endings, k=4):  # each leaves other sockets and conntrack states behind
            ending()

    def datagrams(self):
        with self.connect(socket.SOCK_DGRAM) as sock:
            self.exchange(sock)
            self.exchange(sock)

    def port_of_open_flow(self):
        self.port_of_open_connection(socket.SOCK_DGRAM)


MIX = {
    Conversation.short: 20,
    Conversation.held: 15,
    Conversation.client_closes_first: 10,
    Conversation.server_closes_first: 10,
    Conversation.client_resets: 5,
    Conversation.server_resets: 5,
    Conversation.half_close: 6,
    Conversation.large: 1,
    Conversation.port_of_open_connection: 3,
    Conversation.port_of_closed_connection: 3,
    Conversation.datagrams: 19,
    Conversation.port_of_open_flow: 3,
}
DATAGRAM_KINDS = (Conversation.datagrams, Conversation.port_of_open_flow)


def take_port(sock, port):
    """Send from ``port``, unless another socket of the client has it."""
    try:
        sock.bind(("", port))
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
    else:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, KEEP_PORT_MARK)


def expect_end(sock):
    if sock.recv(1):
        raise WrongAnswer("data after the answer")


class Traffic:
    """Sends from the current namespace to ``hosts``, where the server must see the address ``source``."""

    def __init__(self, hosts, source, *, has_udp, timeout):
        self.hosts, self.source, self.has_udp, self.timeout = hosts, source, has_udp, timeout
        self.held = collections.deque()
        self._failures = []
        self._lock = threading.Lock()
        self._sent = 0

    def run(self, count):
        with ThreadPoolExecutor(THREADS) as pool:
            for worker in [pool.submit(self._work, count) for _ in range(THREADS)]:
                worker.result()
        return Outcome(self._sent, sorted(self._failures))

    def _work(self, count):
        while conversation := self._next_conversation(count):
            self._attempt(conversation, conversation.kind)
            self._release(keep=MAX_HELD)
        self._release(keep=0)

    def _next_conversation(self, count):
        with self._lock:
            if self._sent == count or len(self._failures) >= MAX_FAILURES:
                return None
            self._sent += 1
            return Conversation(self, self._sent)

    def _release(self, keep):
        """Check that the oldest held connections still work, and close them."""
        while True:
            with self._lock:
                if len(self.held) <= keep:
                    return
                conversation, sock = self.held.popleft()
            with sock:
                if len(self._failures) < MAX_FAILURES:
                    self._attempt(conversation, Conversation.exchange, sock)

    def _attempt(self, conversation, step, *arguments):
        try:
            step(conversation, *arguments)
        except (OSError, WrongAnswer) as error:
            kind = conversation.kind.__name__.replace("_", " ")
            self._failures.append(Failure(conversation.number, kind, f"to {conversation.host}: {error}"))
