"""The lab's HTTP and DNS clients, which can connect from any namespace and as any user.

Network failures are returned instead of raised, as a *failure outcome*: ``refused``, ``reset``, ``timeout`` or
``unreachable``.
"""

from __future__ import annotations

import contextlib
import errno
import os
import select
import socket
import struct
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from http.client import HTTPException, HTTPResponse
from ssl import SSLContext, SSLError

from meshnet.core.kernel import libc
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import Family
from meshnet.proxy.wire import dns_message

TIMEOUT_SECONDS = 4.0
"""How long to wait for a reply. This is well above the sidecar's connect timeout of one second."""

STALL_SECONDS = 0.4
"""After this long without a reply, the lab takes a snapshot of the sockets and conntrack entries."""

INET: dict[Family, socket.AddressFamily] = {4: socket.AF_INET, 6: socket.AF_INET6}


@dataclass(frozen=True, slots=True)
class Endpoints:
    """A connection's source (namespace, user, port) and destination (host, port).

    A ``source_port`` of 0 or an empty ``source`` lets the kernel choose. A ``uid`` of None means the current user.
    """

    namespace: Namespace
    family: Family
    host: str
    port: int
    uid: int | None = None
    source_port: int = 0
    source: str = ""


class HttpConnection:
    """An HTTP connection to the lab's application, which responds with the client address that it sees.

    Use it as a context manager. ``on_stall`` is called when a reply is overdue. Pass ``tls`` to connect over TLS.
    """

    def __init__(
        self, endpoints: Endpoints, on_stall: Callable[[], None] = lambda: None, tls: SSLContext | None = None
    ) -> None:
        self.endpoints = endpoints
        self._tls = tls
        self._on_stall = on_stall
        self._socket = open_socket(endpoints)

    def connect(self) -> str:
        """Connect to the server. Return "" on success, otherwise a failure outcome such as ``refused``."""
        self._socket.setblocking(False)
        code = self._socket.connect_ex((self.endpoints.host, self.endpoints.port))
        if code not in (0, errno.EINPROGRESS):
            return failure_outcome(code)
        if not self._wait_for(write=True):
            return "timeout"
        code = self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        return failure_outcome(code) if code else self._tls_handshake()

    def request(self, path: str = "/peer", *, close: bool = False, half_close: bool = False) -> str:
        """Send a GET request and return the response body, or a failure outcome.

        ``/peer`` returns the client address that the application sees, and ``/port`` the client port. With
        ``close=True``, the server closes the connection afterwards. ``half_close`` sends a FIN after the request.
        """
        connection_header = "close" if close else "keep-alive"
        host = self.endpoints.host if self.endpoints.family == 4 else f"[{self.endpoints.host}]"
        authority = f"{host}:{self.endpoints.port}"  # Squid checks it against the original destination
        try:
            self._socket.sendall(
                f"GET {path} HTTP/1.1\r\nHost: {authority}\r\nConnection: {connection_header}\r\n\r\n".encode()
            )
            if half_close:
                self._socket.shutdown(socket.SHUT_WR)
            body = self._read_response()
            if close and self.endpoints.source_port and body != "timeout":
                # Whoever closes first keeps the port in TIME_WAIT, and the next request needs it.
                select.select([self._socket], [], [], TIMEOUT_SECONDS)
            return body
        except TimeoutError:
            return "timeout"
        except SSLError:  # with TLS 1.3, a missing client certificate is reported only after the handshake
            return "reset"
        except OSError as error:
            return failure_outcome(error.errno or 0)

    def local_address(self) -> tuple[str, int]:
        """Return the socket's local address and port."""
        host, port, *_ = self._socket.getsockname()
        return host, port

    def close(self) -> None:
        self._socket.close()

    def __enter__(self) -> HttpConnection:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _tls_handshake(self) -> str:
        """Perform the TLS handshake if TLS is enabled. Return "" on success, otherwise a failure outcome."""
        if self._tls is None:
            return ""
        self._socket.settimeout(TIMEOUT_SECONDS)
        try:
            self._socket = self._tls.wrap_socket(self._socket)
        except TimeoutError:
            return "timeout"
        except (SSLError, ConnectionError):
            return "reset"
        return ""

    def _read_response(self) -> str:
        """Return the response body, ``status N`` for a status other than 200, or a failure outcome."""
        if not self._wait_for(write=False):
            return "timeout"
        self._socket.settimeout(TIMEOUT_SECONDS)
        response = HTTPResponse(self._socket)
        try:
            response.begin()
            body = response.read().decode("ascii", "replace").strip()
        except HTTPException:
            return "reset"
        finally:
            self._socket.setblocking(False)
        return (body or "reset") if response.status == 200 else f"status {response.status}"

    def _wait_for(self, *, write: bool) -> bool:
        """Wait until the socket is ready to read or write. Return False on timeout.

        ``on_stall`` is called after STALL_SECONDS, and again on timeout.
        """
        readers = [] if write else [self._socket]
        writers = [self._socket] if write else []
        for seconds in (STALL_SECONDS, TIMEOUT_SECONDS - STALL_SECONDS):
            readable, writable, _ = select.select(readers, writers, [], seconds)
            if readable or writable:
                return True
            self._on_stall()
        return False


def open_socket(endpoints: Endpoints, kind: socket.SocketKind = socket.SOCK_STREAM) -> socket.socket:
    """Create a client socket with the namespace, uid and source port that ``endpoints`` specifies."""
    with endpoints.namespace.entered(), socket_owner(endpoints.uid):
        sock = socket.socket(INET[endpoints.family], kind)
    if endpoints.source or endpoints.source_port:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind((endpoints.source, endpoints.source_port))
    return sock


@contextlib.contextmanager
def socket_owner(uid: int | None) -> Iterator[None]:
    """Within the block, give new sockets ``uid`` as their user and group. Only the calling thread is affected.

    This sets the filesystem uid and gid, which are the ids that netfilter's owner match compares.
    """
    if uid is None:
        yield
        return
    libc.call("setfsgid", uid)
    libc.call("setfsuid", uid)
    try:
        yield
    finally:
        libc.call("setfsuid", os.geteuid())
        libc.call("setfsgid", os.getegid())


def request_over_udp(endpoints: Endpoints) -> str:
    """Ask the lab's application twice for the client address that it sees. Return that, or a failure outcome.

    The socket is connected, so a reply counts only if it comes from the address and port that the client used. A
    flow's second datagram can take another path than its first.
    """
    replies = []
    with open_socket(endpoints, socket.SOCK_DGRAM) as sock:
        sock.settimeout(TIMEOUT_SECONDS)
        try:
            sock.connect((endpoints.host, endpoints.port))
            for _ in range(2):
                sock.send(b"/peer\n")
                replies.append(sock.recv(512).decode("ascii", "replace").strip())
        except TimeoutError:
            return "timeout"
        except OSError as error:
            return _reply_failure(error.errno or 0)
    return " then ".join(dict.fromkeys(replies))


def _reply_failure(code: int) -> str:
    """Linux reports "administratively prohibited" as EHOSTUNREACH in IPv4, but as EACCES in IPv6."""
    return failure_outcome(errno.EHOSTUNREACH if code == errno.EACCES else code)


def query_server_name(endpoints: Endpoints, transport: str, timeout: float = TIMEOUT_SECONDS) -> str:
    """Send a DNS query and return the name of the lab resolver that replied, or a failure outcome."""
    kind = socket.SOCK_DGRAM if transport == "udp" else socket.SOCK_STREAM
    with open_socket(endpoints, kind) as sock:
        sock.settimeout(timeout)
        # Close with a reset to skip TIME_WAIT, so that the next query can reuse the source port immediately.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        try:
            sock.connect((endpoints.host, endpoints.port))
            if transport == "udp":
                sock.send(build_dns_query())
                reply = sock.recv(512)
            else:
                query = build_dns_query()
                sock.sendall(struct.pack("!H", len(query)) + query)
                reply = sock.recv(512)[2:]  # skip the length prefix
        except TimeoutError:
            return "timeout"
        except OSError as error:
            return _reply_failure(error.errno or 0)
    return parse_txt_record(reply)


def build_dns_query() -> bytes:
    return dns_message.build_query("who.lab", dns_message.TXT)


def parse_txt_record(reply: bytes) -> str:
    """Return the TXT string in a reply to the lab's DNS query, or the string "garbage" if the reply is too short."""
    text = dns_message.parse_txt_reply(reply)
    return "garbage" if text is None else text


def wait_until(condition: Callable[[], bool], seconds: float) -> bool:
    """Poll ``condition`` until it is true. Return False if that takes longer than ``seconds``."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.01)
    return True


def failure_outcome(code: int) -> str:
    """Convert an errno to a failure outcome."""
    outcomes = {
        errno.ECONNREFUSED: "refused",
        errno.ECONNRESET: "reset",
        errno.EPIPE: "reset",
        errno.ETIMEDOUT: "timeout",
        errno.EHOSTUNREACH: "unreachable",
        errno.ENETUNREACH: "unreachable",
    }
    return outcomes.get(code, os.strerror(code))
