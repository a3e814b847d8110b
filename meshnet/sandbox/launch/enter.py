"""Set up a sandbox in the child process, and pass its listening sockets to the parent, which runs the proxy."""

from __future__ import annotations

import json
import os
import socket
from dataclasses import dataclass

from meshnet.core.kernel import netns
from meshnet.core.kernel.netlink.client import NETFILTER
from meshnet.core.kernel.netlink.sockets import SOCK_DIAG
from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import MeshnetError, PermissionMissing
from meshnet.core.model.spec import Spec
from meshnet.proxy.listener import LOOPBACK, create_listener
from meshnet.proxy.runtime.privilege import CAP_NET_ADMIN, limit_capabilities, set_ambient_capabilities
from meshnet.sandbox.launch import isolation, java_store, transparent, trust
from meshnet.sandbox.launch.interface import create_interface_to_proxy, create_isolated_interface
from meshnet.sandbox.launch.rules import DNS_PORT, TCP_PORT, UDP_PORT, sandbox_spec
from meshnet.sandbox.launch.seccomp import restrict_system_calls

# Message types on the channel between the child and the parent.
MSG_MAP_IDS = b"m"
MSG_READY = b"r"
MSG_CONTINUE = b"g"

MAX_SOCKETS = 250
"""Limit on the descriptors passed in one message (SCM_MAX_FD in linux/net/scm.h is 253)."""

UDP_BUFFER_BYTES = 1 << 20

ALL_CAPABILITIES = range(32)
"""Capabilities 0 to 31. ``proxy/runtime/privilege.py`` always drops the higher ones."""


@dataclass(frozen=True, slots=True)
class Sandbox:
    """The settings for creating a sandbox.

    Attributes:
        uid, gid: The ids that the command runs as.
        groups: The supplementary groups to set when switching user, or None to stay the current user.
        privileged: Whether meshnet runs as root, so that all of the host's users can be mapped into the sandbox.
        host_ports: Ports on the host's 127.0.0.1 that are reachable from the sandbox.
        transparent_proxy: The command line of a proxy to run between the command and meshnet's proxy.
        ca_file: A file of extra CA certificates to trust.
        reports_packets: Whether the parent reads the packets that the kernel refuses.
    """

    uid: int
    gid: int
    groups: tuple[int, ...] | None = None
    privileged: bool = False
    udp: bool = False
    host_ports: tuple[int, ...] = ()
    transparent_proxy: tuple[str, ...] = ()
    ca_file: str | None = None
    reports_packets: bool = False


class SandboxNetwork:
    """Builds a sandbox's network: its interface, netfilter rules and sockets.

    The ``--with`` option adds a second namespace, in which a third-party proxy handles the command's traffic.
    ``sockets`` collects the sockets to pass to the parent, each with a label such as "tcp" or "dns".
    """

    def __init__(self, sandbox: Sandbox) -> None:
        self._sandbox = sandbox
        self._proxy_namespace = netns.create_anonymous() if sandbox.transparent_proxy else None
        self.sockets: list[tuple[str, socket.socket]] = []
        self.proxy_pid = 0

    def set_up(self) -> None:
        """Create the interface, load the rules and open the sockets in the current, new network namespace."""
        if self._proxy_namespace is None:
            self._families = create_isolated_interface()
            _apply_rules(self._spec, self._open_refusal_log())
        else:
            self._families = create_interface_to_proxy(self._proxy_namespace)
            # Only DNS needs a redirect here. Connections reach the third-party proxy by ordinary routing.
            dns_only_spec = transparent.command_spec(self._spec)
            _apply_rules(dns_only_spec, self._open_refusal_log())
            with self._proxy_namespace.entered():
                _apply_rules(self._spec)
                self._open_egress_sockets()
        self._open_command_sockets()

    def start_proxy(self, parent_pid: int) -> None:
        """Start the third-party proxy, if ``--with`` was given. It is killed when ``parent_pid`` exits."""
        if self._proxy_namespace is not None:

            def prepare() -> None:
                _drop_privileges(self._sandbox)
                transparent.exit_with_parent(parent_pid)

            self.proxy_pid = transparent.start(self._sandbox.transparent_proxy, self._proxy_namespace, prepare)

    def redirect_to_proxy(self) -> None:
        """Wait until the transparent proxy, if any, is listening, then redirect the command's connections to it."""
        if self._proxy_namespace is not None:
            program = self._sandbox.transparent_proxy[0]
            port = transparent.wait_for_listener(self.proxy_pid, self._proxy_namespace, program)
            with self._proxy_namespace.entered():
                _apply_rules(transparent.proxy_spec(self._spec, port))

    @property
    def _spec(self) -> Spec:
        return sandbox_spec(self._families, udp=self._sandbox.udp)

    def _open_refusal_log(self) -> tuple[int, ...]:
        """Open the socket for refused packets if it is wanted and possible, and return its NFLOG groups."""
        if not self._sandbox.reports_packets:
            return ()
        from meshnet.core.kernel.netfilter import packet_log, refusal_reader
        from meshnet.core.model.refusal_log import COPY_BYTES, SHARED_GROUP

        try:
            sock = packet_log.open_socket(refusal_reader.BUFFER_BYTES)
            packet_log.bind_group(sock, SHARED_GROUP, COPY_BYTES)
        except OSError:
            return ()
        self.sockets.append(("refusals", sock))
        return (SHARED_GROUP,)

    def _open_egress_sockets(self) -> None:
        """Open the TCP, DNS and UDP listeners through which traffic leaves the sandbox.

        Also open two netlink sockets. "sock_diag" helps to find the process that opened a connection, and "conntrack"
        finds the original destination of a UDP datagram.
        """
        self.sockets.append(("sock_diag", socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, SOCK_DIAG)))
        if self._sandbox.udp:
            self.sockets.append(("conntrack", socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETFILTER)))
        for family in self._families:
            self.sockets.append(("tcp", create_listener(family, TCP_PORT, LOOPBACK[family])))
            self.sockets += _dns_sockets(family)
            if self._sandbox.udp:
                self.sockets.append(("udp", _udp_socket(family, UDP_PORT)))

    def _open_command_sockets(self) -> None:
        """Open the listeners in the network namespace where the command runs."""
        if self._proxy_namespace is None:
            self._open_egress_sockets()
        else:  # only DNS is served here, because connections go to the third-party proxy's namespace
            self.sockets.append(("sock_diag", socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, SOCK_DIAG)))
            for family in self._families:
                self.sockets += _dns_sockets(family)
        for family in self._families:
            self.sockets += [
                ("tcp", create_listener(family, port, LOOPBACK[family])) for port in self._sandbox.host_ports
            ]


def enter_sandbox(sandbox: Sandbox, channel: socket.socket, parent_pid: int) -> SandboxNetwork:
    """Move this process into a new sandbox, and send the sandbox's sockets to the parent over ``channel``.

    Raises MeshnetError or OSError if the sandbox cannot be created.
    """
    try:
        _enter_namespaces(sandbox, channel)
        # Make CAP_NET_ADMIN ambient, so that the nft subprocess inherits it even as a non-root user.
        set_ambient_capabilities((CAP_NET_ADMIN,), keep_until_exec=ALL_CAPABILITIES)
        network = SandboxNetwork(sandbox)
        network.set_up()
        isolation.hide_resolvers()
        if not sandbox.privileged:
            isolation.fix_ssh_config_owner()
    except PermissionMissing as error:
        raise isolation.namespace_error(error) from error
    network.start_proxy(parent_pid)  # the third-party proxy from --with, if any
    labels = [label for label, _ in network.sockets]
    payload = json.dumps([network.proxy_pid, *labels]).encode()
    socket.send_fds(channel, [MSG_READY + payload], [sock.fileno() for _, sock in network.sockets])
    for _, sock in network.sockets:
        sock.close()
    return network


def finish_setup(sandbox: Sandbox, network: SandboxNetwork, parent_pid: int) -> None:
    """Prepare to run the command: redirect its traffic to the --with proxy, install CAs and drop privileges."""
    network.redirect_to_proxy()
    if sandbox.ca_file is not None:
        timeout = transparent.CA_TIMEOUT_SECONDS if sandbox.transparent_proxy else 0
        ca_bundle = trust.build_bundle(sandbox.ca_file, timeout)
        isolation.replace_file(trust.system_bundle_path(), ca_bundle)
        keystore = java_store.build_keystore(ca_bundle)
        for path in java_store.KEYSTORE_PATHS:
            isolation.replace_file(path, keystore)
    _drop_privileges(sandbox)
    transparent.exit_with_parent(parent_pid)


def _enter_namespaces(sandbox: Sandbox, channel: socket.socket) -> None:
    """Enter new namespaces, and map user and group ids into them.

    An unprivileged user can map only their own ids. If meshnet runs as root, the parent maps all ids, so that commands
    such as package installers can create files owned by other users.
    """
    lacks_setfcap = isolation.lacks_setfcap()  # in the new namespace, this process has every capability
    isolation.unshare_namespaces()
    if not sandbox.privileged:
        with isolation.explain_mapping_failure(lacks_setfcap=lacks_setfcap and sandbox.uid == 0):
            isolation.map_own_ids(sandbox.uid, sandbox.gid)
        return
    channel.send(MSG_MAP_IDS)
    if channel.recv(1) != MSG_CONTINUE:
        raise MeshnetError("cannot create the sandbox: failed to set up the uid and gid maps of its user namespace")


def _apply_rules(spec: Spec, log_groups: tuple[int, ...] = ()) -> None:
    # Only the child imports the compiler, while the parent imports the gateway.
    from meshnet.sandbox.launch.load_rules import apply_rules, choose_backend

    apply_rules(spec, choose_backend(), log_groups)


def _dns_sockets(family: Family) -> list[tuple[str, socket.socket]]:
    return [("dns", create_listener(family, DNS_PORT, LOOPBACK[family])), ("dns", _udp_socket(family, DNS_PORT))]


def _udp_socket(family: Family, port: int) -> socket.socket:
    sock = socket.socket(socket.AF_INET if family == 4 else socket.AF_INET6, socket.SOCK_DGRAM)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, UDP_BUFFER_BYTES)
    sock.bind((LOOPBACK[family], port))
    sock.setblocking(False)
    return sock


def _drop_privileges(sandbox: Sandbox) -> None:
    """Switch to the sandbox's user, and give up the sockets, system calls and capabilities that allow an escape."""
    isolation.close_host_sockets_on_exec()
    restrict_system_calls()
    isolation.drop_bounding_capabilities()
    if sandbox.groups is not None:  # --user was given
        os.setgroups(sandbox.groups)
        os.setresgid(sandbox.gid, sandbox.gid, sandbox.gid)
        os.setresuid(sandbox.uid, sandbox.uid, sandbox.uid)
    if sandbox.uid != 0:
        isolation.set_no_new_privs()
    is_root_on_host = os.geteuid() == 0 and sandbox.privileged
    root_capabilities = set(ALL_CAPABILITIES) - set(isolation.DROPPED_CAPABILITIES)
    limit_capabilities(root_capabilities if is_root_on_host else ())
