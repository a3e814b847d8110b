"""What TCP programs do with their connections. Each habit returns what its client and its server experienced.

The test holds both ends of every connection, so it decides the order of all events.
"""

import contextlib
import hashlib
import itertools
import select
import socket
import struct
import threading
import time
from collections import Counter
from dataclasses import replace
from typing import NamedTuple

from meshnet.core.kernel.netlink import conntrack
from meshnet.lab.testbed.servers import ADMIN_SOCKET, start_proxy
from meshnet.proxy.envoy.bootstrap import options_from_spec
from tests.netns.rigging.pods import CLIENT, POD, REMOTE
from tests.netns.rigging.shell import run
from tests.netns.rigging.sockets import new_socket, read_all

ANY = {4: "0.0.0.0", 6: "::"}
CLIENT_PORTS = range(61000, 65536)
"""No proxy connects from these, so a server that sees one was reached directly."""

CLOSE_WAIT = "net/netfilter/nf_conntrack_tcp_timeout_close_wait"
FAR_END = f"""
table inet far_end {{
    counter direct {{}}
    chain arriving {{
        type filter hook prerouting priority -400;
        iif eth0 tcp sport >= {CLIENT_PORTS.start} tcp flags & (fin | rst) == 0 counter name direct
    }}
}}
"""
_client_ports = itertools.cycle(CLIENT_PORTS)
_server_ports = itertools.cycle(range(8000, 15000))


def sysctl(namespace, name, value=None):
    """Set a sysctl to the value, or without one return the sysctl."""
    with namespace.entered(), open(f"/proc/sys/{name}", "r" if value is None else "w") as file:
        if value is None:
            return file.read().strip()
        return file.write(f"{value}\n")


def running_proxy(pod, kind, spec):
    options = options_from_spec(spec, admin=ADMIN_SOCKET)
    if getattr(spec, "profile", "") == "istio" and spec.inbound.mode == "tproxy":  # its rules loop with uid 1337
        options = replace(options, settings=replace(options.settings, uid=0))
    return start_proxy(kind, options, pod.pod)


class Link(NamedTuple):
    client: socket.socket
    server: socket.socket

    def talk(self, *, server_first=False):
        """Send a word each way, and return what arrived."""
        first, second = reversed(self) if server_first else self
        first.sendall(b"ping")
        question = second.recv(9)
        second.sendall(b"pong")
        return question + first.recv(9)

    @property
    def is_direct(self):
        return self.server.getpeername()[1] == self.client.getsockname()[1]


class Path(contextlib.ExitStack):
    """A server in the pod or outside it, and its clients on the other side. ``routes`` counts how they arrived."""

    def __init__(self, pod, direction, family, *, is_bound=False, patience=30.0, pause=1.5):
        super().__init__()
        self.pod, self.family, self.patience, self.pause = pod, family, patience, pause
        is_inbound = direction == "in"
        self.client_side, self.server_side = (pod.client, pod.pod) if is_inbound else (pod.pod, pod.client)
        self.source = (CLIENT if is_inbound else POD)[family]
        self.target = (POD if is_inbound else REMOTE)[family], next(_server_ports)
        self.routes = Counter()
        self.listen(self.server_side, self.target[0] if is_bound and is_inbound else ANY[family])

    def listen(self, namespace, address):
        self.listener = self._socket(namespace)
        self.listener.bind((address, self.target[1]))
        self.listener.listen(1024)

    def _socket(self, namespace):
        sock = self.enter_context(new_socket(namespace, self.source))
        sock.settimeout(self.patience)
        return sock

    def dial(self, port=None):
        """Return a client that has sent its SYN."""
        client = self._socket(self.client_side)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        client.bind((self.source, port or next(_client_ports)))
        client.setblocking(False)
        client.connect_ex(self.target)
        client.settimeout(self.patience)
        return client

    def accept(self):
        server = self.enter_context(self.listener.accept()[0])
        server.settimeout(self.patience)
        self.routes["direct" if server.getpeername()[1] in CLIENT_PORTS else "proxied"] += 1
        return server

    def connect(self, port=None):
        link = Link(self.dial(port), self.accept())
        link.talk()
        return link

    def forget(self):
        """Flush the pod's conntrack table, once no acknowledgement is pending that would make a new entry."""
        time.sleep(0.25)
        with self.pod.pod.entered():
            conntrack.delete_entries(conntrack.list_entries(self.family))

    @contextlib.contextmanager
    def rules(self, namespace, priority, rule, *hooks):
        chains = (f"chain {hook} {{ type filter hook {hook} priority {priority}; {rule}; }};" for hook in hooks)
        run(namespace, "nft", f"table inet disturbance {{ {' '.join(chains)} }}")
        try:
            yield
        finally:
            run(namespace, "nft", "delete table inet disturbance")

    def with_cookies(self):
        """Answer every SYN with a cookie. A listener accepts cookies only if it has sent one lately."""
        sysctl(self.pod.pod, "net/ipv4/tcp_syncookies", 2)
        self.callback(sysctl, self.pod.pod, "net/ipv4/tcp_syncookies", 1)
        if self.server_side is self.pod.pod:
            self._socket(self.pod.pod).connect(self.target)
            self.listener.accept()[0].close()


def experience(habit, path):
    try:
        return habit(path)
    except OSError as error:
        return type(error).__name__


def burst(path, count=60):
    clients = [path.dial() for _ in range(count)]
    for client in clients:
        client.sendall(b"x")
    for _ in clients:
        server = path.accept()
        server.sendall(server.recv(1))
    return b"".join(client.recv(1) for client in clients)


def cookies(path):
    path.with_cookies()
    return burst(path, 5)


def cookie_after_a_flush(path):
    """The last ACK of the handshake is lost, and its first data finds neither a socket nor an entry."""
    path.with_cookies()
    with path.rules(path.pod.pod, -400, f"tcp sport >= {CLIENT_PORTS.start} tcp flags == ack drop", "prerouting"):
        client = path.dial()
        select.select([], [client], [], path.patience)
        path.forget()
    client.sendall(b"late")
    return path.accept().recv(9)


def late_data_after_half_closes(path):
    """The client finishes first on one connection, and the server on another."""
    pairs = [path.connect(), path.connect()[::-1]]
    for finished, other in pairs:
        finished.shutdown(socket.SHUT_WR)
        read_all(other)
    time.sleep(path.pause)
    for _, other in pairs:
        other.sendall(b"late")
        other.shutdown(socket.SHUT_WR)
    return [read_all(finished) for finished, _ in pairs]


def resets(path):
    endings = []
    for aborting, other in (path.connect(), path.connect()[::-1]):
        aborting.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        aborting.close()
        endings.append(experience(read_all, other))
    return endings


def stalled_reader(path):
    client, server = path.connect()
    return _transfer(server, client, 8_000_000, delay=0.3)


def packet_loss(path):
    client, server = path.connect()
    with path.rules(path.pod.client, 0, "meta l4proto tcp numgen inc mod 17 == 3 drop", "input", "output"):
        return _transfer(client, server, 500_000), _transfer(server, client, 500_000)


def _transfer(sender, receiver, size, delay=0):
    def send():
        with contextlib.suppress(OSError):
            sender.sendall(bytes(range(250)) * (size // 250))
            sender.shutdown(socket.SHUT_WR)

    threading.Thread(target=send, daemon=True).start()
    time.sleep(delay)
    return hashlib.sha256(read_all(receiver)).hexdigest()


def client_after_a_flush(path, port=None):
    link = path.connect(port)
    path.forget()
    return link.talk()


def low_port_after_a_flush(path):
    """A client behind a NAT has a port that the rules against the port clash treat differently."""
    return client_after_a_flush(path, port=2000)


def server_after_a_flush(path):
    link = path.connect()
    path.forget()
    return link.talk(server_first=True)


def full_table(path):
    """A full table drops each packet that needs an entry. Its size is the whole machine's, so a rule does that here."""
    run(path.pod.pod, "nft", "table inet tracking { chain unused { ct state new; }; }")  # for a pod without rules
    link = path.connect()
    with path.rules(path.pod.pod, -199, "meta l4proto tcp ct state new drop", "prerouting", "output"):
        waiting = path.dial()
        meanwhile = link.talk()
    return meanwhile, Link(waiting, path.accept()).talk()


def count_direct_data(pod):
    """Start counting at the far end the segments that the pod's clients send past the proxy. Return the reader."""
    run(pod.client, "nft", "-f", "-", text=FAR_END)
    return lambda: int(run(pod.client, "nft", "list counter inet far_end direct").split("packets")[1].split()[0])
