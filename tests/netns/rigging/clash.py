"""A proxy played by the test itself, so that the test chooses every source port."""

import select
import socket
import struct
from dataclasses import dataclass

from meshnet.core.compiler.pipeline import compile_spec
from meshnet.core.kernel.netns import NamespaceRef
from meshnet.core.model.facts import Facts
from meshnet.core.reconciler.record import with_record
from meshnet.core.reconciler.session import Session
from meshnet.core.render.plan import render
from meshnet.probe.listen import make_transparent
from meshnet.proxy.original_destination import original_destination
from tests.netns.rigging.sites import ANY, CLIENT, HOST, SERVER
from tests.netns.rigging.specs import spec

PORT = 8080
MARKS = "sidecar: {mark: 0x50}\nmarks: {inbound: 0x10, outbound: 0x20, connection: 0x30, mask: 0xf0}\n"
GATEWAY = MARKS + "interfaces: {guest: [%s]}\noutbound: {mode: %s, originalSource: true, udpPort: 15001}\n"


@dataclass(frozen=True)
class Setup:
    fields: str
    proxy_port: int
    mark: int
    is_remote: bool = False


SETUPS = {
    "sidecar-tproxy": Setup(MARKS + "inbound: {mode: tproxy}", 15006, 0x10),
    "sidecar-redirect": Setup(MARKS + "inbound: {mode: redirect}", 15006, 0x10),
    "gateway-tproxy": Setup(GATEWAY % ("lan0", "tproxy"), 15001, 0x50, is_remote=True),
    "gateway-between-guests": Setup(GATEWAY % ("lan0, wan0", "tproxy"), 15001, 0x50, is_remote=True),
    "gateway-redirect": Setup(GATEWAY % ("lan0", "redirect") + "inbound: {mode: none}", 15001, 0x50, is_remote=True),
}
FRONT_PROXIES = {
    "local-backend": Setup("routing: {returnPath: true}", 80, 0),
    "remote-backend": Setup("routing: {returnPath: true}", 80, 0, is_remote=True),
}


def session(site):
    return Session(NamespaceRef("path", f"/proc/self/fd/{site.host.fd}"), backend=site.backend)


def apply_earlier_rules(site, fields):
    """Apply the rules that 0.2.0 wrote."""
    with session(site) as opened:
        facts = Facts(has_clash_modules=False)
        plan = render(compile_spec(spec(fields), facts), site.backend)
        opened.apply_plan(with_record(plan, (spec(fields),), facts))


@dataclass
class Link:
    """Both ends of one connection."""

    near: socket.socket
    far: socket.socket

    def works(self, far_first=False):
        for sender, receiver in ((self.near, self.far), (self.far, self.near))[:: -1 if far_first else 1]:
            sender.sendall(token := str(id(sender)).encode())
            if receiver.recv(99) != token:
                return False
        return True

    def close(self, how):
        first, second = (self.far, self.near) if how == "server closes" else (self.near, self.far)
        if how == "reset":
            first.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        first.close()
        assert select.select([second], [], [], 8)[0]
        second.close()


class Proxy:
    """The listeners of a proxy and its server. ``client`` and ``upstream`` each open one connection."""

    def __init__(self, site, setup, family, *, is_bound=False, backlog=128):
        self.site, self.setup, self.family = site, setup, family
        self.address = (SERVER if setup.is_remote else HOST)[family]
        if setup is FRONT_PROXIES["remote-backend"]:
            # The shortcut would hand a direct client's forwarded replies to the proxy's socket.
            site.sysctl("ipv4/tcp_early_demux", 0)
        self.server_host = site.server if setup.is_remote else site.host
        self.server = self._socket(self.server_host, self.address if is_bound else ANY[family], PORT)
        self.listener = self._socket(site.host, ANY[family], setup.proxy_port)
        make_transparent(self.listener, family)
        self.server.listen()
        self.listener.listen(backlog)

    def _socket(self, namespace, host, port):
        return self.site.socket(namespace, host, port, socket.SOCK_STREAM)

    def _connect(self, sock, listener):
        sock.connect((self.address, PORT))
        accepted, peer = listener.accept()
        self.site.stack.enter_context(accepted).settimeout(8)
        assert peer[0] == CLIENT[self.family]
        return Link(sock, accepted)

    def client_socket(self, port):
        return self._socket(self.site.client, CLIENT[self.family], port)

    def client(self, port):
        """Connect from the client. Behind a front proxy, it goes straight to the backend."""
        is_intercepted = self.setup in SETUPS.values()
        link = self._connect(self.client_socket(port), self.listener if is_intercepted else self.server)
        if is_intercepted:
            assert link.far.getpeername()[1] == port
            assert original_destination(link.far)[:2] == (self.address, PORT)
        return link

    def borrow(self, port, kind):
        with self.site.host.entered():
            sock = self.site.stack.enter_context(socket.socket(self.listener.family, kind))
        sock.settimeout(8)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, self.setup.mark)
        make_transparent(sock, self.family)
        sock.bind((CLIENT[self.family], port))
        return sock

    def upstream(self, port):
        return self._connect(self.borrow(port, socket.SOCK_STREAM), self.server)

    def upstream_flow(self, port):
        """Start a UDP flow from the client's address, and connect the server's socket to it."""
        server = self.site.socket(self.server_host, self.address, PORT)
        sock = self.borrow(port, socket.SOCK_DGRAM)
        sock.connect((self.address, PORT))
        sock.send(b"first")
        server.connect(server.recvfrom(99)[1])
        return Link(sock, server)
