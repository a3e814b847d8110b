"""Turn this process into the first one of a new sandbox, and hand the sandbox's sockets to the proxy outside."""

from __future__ import annotations

import json
import os
import socket

from meshnet.kernel import netns
from meshnet.kernel.netlink import NETFILTER
from meshnet.kernel.sockets import SOCK_DIAG
from meshnet.model.errors import MeshnetError, PermissionMissing
from meshnet.model.value import value
from meshnet.sandbox import isolation, java_store, transparent, trust
from meshnet.sandbox.interface import connect_to, connect_to_nothing
from meshnet.sandbox.rules import DNS_PORT, TCP_PORT, UDP_PORT, apply_rules, choose_backend, sandbox_spec
from meshnet.sandbox.seccomp import restrict_system_calls
from meshnet.sidecar.listener import LOOPBACK, create_listener
from meshnet.sidecar.privilege import CAP_NET_ADMIN, limit_capabilities, set_ambient_capabilities

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.model.cidr import Family
    from meshnet.model.spec import Spec

MAP_IDS, READY, GO = b"m", b"r", b"g"
"""What the two processes say to each other, apart from errors."""

MOST_SOCKETS = 250
"""As many descriptors as one message takes (SCM_MAX_FD of linux/net/scm.h is 253)."""

UDP_BUFFER = 1 << 20


@value
class Sandbox:
    """How a sandbox is made.

    ``uid`` and ``gid`` run the command. ``groups`` are its supplementary ones if this process is ``privileged`` and
    changes its ids; None leaves them as they are. ``host_ports`` are ports of 127.0.0.1 outside that are reachable
    inside too. ``transparent_proxy`` is a command to run between the sandbox and the proxy outside. ``authorities`` is
    a file of certificates to trust.
    """

    uid: int
    gid: int
    groups: tuple[int, ...] | None = None
    privileged: bool = False
    udp: bool = False
    host_ports: tuple[int, ...] = ()
    transparent_proxy: tuple[str, ...] = ()
    authorities: str | None = None


class SandboxNetwork:
    """The network of a sandbox while it is made: its sockets, by purpose, and perhaps a transparent proxy."""

    def __init__(self, sandbox: Sandbox) -> None:
        self._sandbox = sandbox
        self._backend = choose_backend()
        self._proxy_namespace = netns.create_anonymous() if sandbox.transparent_proxy else None
        self.sockets: list[tuple[str, socket.socket]] = []
        self.proxy_pid = 0

    def make(self) -> None:
        """Connect the calling thread's new namespace, load its rules, and open its sockets. MeshnetError."""
        if self._proxy_namespace is None:
            self._families = connect_to_nothing()
            apply_rules(self._spec, self._backend)
        else:
            self._families = connect_to(self._proxy_namespace)
            apply_rules(transparent.command_spec(self._spec), self._backend)
            with self._proxy_namespace.entered():
                apply_rules(self._spec, self._backend)
                self._open_proxy_sockets()
        self._open_command_sockets()

    def start_proxy(self, parent: int) -> None:
        """Start the transparent proxy, if there is one. OSError."""
        if self._proxy_namespace is not None:

            def prepare() -> None:
                _drop_privileges(self._sandbox)
                transparent.follow(parent)

            self.proxy_pid = transparent.start(self._sandbox.transparent_proxy, self._proxy_namespace, prepare)

    def finish(self) -> None:
        """Lead the command's connections to the transparent proxy as soon as it listens. MeshnetError."""
        if self._proxy_namespace is not None:
            name = self._sandbox.transparent_proxy[0]
            port = transparent.wait_for_listener(self.proxy_pid, self._proxy_namespace, name)
            with self._proxy_namespace.entered():
                apply_rules(transparent.proxy_spec(self._spec, port), self._backend)

    @property
    def _spec(self) -> Spec:
        return sandbox_spec(self._families, udp=self._sandbox.udp)

    def _open_proxy_sockets(self) -> None:
        """Where TCP and UDP leave the sandbox, and what tells who has sent something, and to which address."""
        self.sockets.append(("processes", socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, SOCK_DIAG)))
        if self._sandbox.udp:
            self.sockets.append(("connections", socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETFILTER)))
        for family in self._families:
            self.sockets.append(("tcp", create_listener(family, TCP_PORT, LOOPBACK[family])))
            self.sockets += _dns_sockets(family)
            if self._sandbox.udp:
                self.sockets.append(("udp", _datagrams(family, UDP_PORT)))

    def _open_command_sockets(self) -> None:
        if self._proxy_namespace is None:
            self._open_proxy_sockets()
        else:
            self.sockets += [item for family in self._families for item in _dns_sockets(family)]
        for family in self._families:
            self.sockets += [
                ("tcp", create_listener(family, port, LOOPBACK[family])) for port in self._sandbox.host_ports
            ]


def enter(sandbox: Sandbox, channel: socket.socket, parent: int) -> SandboxNetwork:
    """Move this process into a new sandbox, and hand its sockets to process ``parent``, which is the proxy outside.

    MeshnetError, OSError.
    """
    isolation.new_namespaces()
    try:
        _map_ids(sandbox, channel)
        # nft isn't run by root here, and needs the capability all the same.
        set_ambient_capabilities((CAP_NET_ADMIN,), until_exec=range(32))
        network = SandboxNetwork(sandbox)
        network.make()
        isolation.hide_resolvers()
        if not sandbox.privileged:
            isolation.adopt_ssh_settings()
    except PermissionMissing as error:
        raise isolation.restricted(error) from error
    network.start_proxy(parent)
    text = json.dumps([network.proxy_pid, *(purpose for purpose, _ in network.sockets)]).encode()
    socket.send_fds(channel, [READY + text], [item.fileno() for _, item in network.sockets])
    for _, item in network.sockets:
        item.close()
    return network


def settle(sandbox: Sandbox, network: SandboxNetwork, parent: int) -> None:
    """Wait for the transparent proxy, and give up what the command must not have. MeshnetError, OSError."""
    network.finish()
    if sandbox.authorities is not None:
        patience = transparent.AUTHORITY_SECONDS if sandbox.transparent_proxy else 0
        authorities = trust.bundle_with(sandbox.authorities, patience)
        isolation.replace_file(trust.system_bundle(), authorities)
        for_java = java_store.java_store(authorities)
        for path in java_store.STORES:
            isolation.replace_file(path, for_java)
    _drop_privileges(sandbox)
    transparent.follow(parent)


def _map_ids(sandbox: Sandbox, channel: socket.socket) -> None:
    """Keep this process's ids, and if it is root everybody else's too: installers create files of other users."""
    if not sandbox.privileged:
        isolation.map_own_ids(sandbox.uid, sandbox.gid)
        return
    channel.send(MAP_IDS)
    if channel.recv(1) != GO:
        raise MeshnetError("the user ids of the sandbox can't be mapped")


def _dns_sockets(family: Family) -> list[tuple[str, socket.socket]]:
    return [("dns", create_listener(family, DNS_PORT, LOOPBACK[family])), ("dns", _datagrams(family, DNS_PORT))]


def _datagrams(family: Family, port: int) -> socket.socket:
    opened = socket.socket(socket.AF_INET if family == 4 else socket.AF_INET6, socket.SOCK_DGRAM)
    opened.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, UDP_BUFFER)
    opened.bind((LOOPBACK[family], port))
    opened.setblocking(False)
    return opened


def _drop_privileges(sandbox: Sandbox) -> None:
    isolation.close_connections_at_exec()
    restrict_system_calls()
    isolation.forget_capabilities()
    if sandbox.groups is not None:
        os.setgroups(sandbox.groups)
        os.setresgid(sandbox.gid, sandbox.gid, sandbox.gid)
        os.setresuid(sandbox.uid, sandbox.uid, sandbox.uid)
    if sandbox.uid != 0:
        isolation.stay_this_user()
    limit_capabilities(set(range(32)) - set(isolation.DROPPED) if os.geteuid() == 0 and sandbox.privileged else ())
