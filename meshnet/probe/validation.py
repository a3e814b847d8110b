"""Check that a pod's connections are redirected. This runs in an init container, before the proxy starts.

The check listens on the proxy's inbound port and connects to the pod's own address as the sidecar's user. The rules
should redirect that connection to the listener, which then checks its original destination. No raw socket is needed.
"""

from __future__ import annotations

import contextlib
import errno
import os
import select
import socket
import struct
import time

from meshnet.core.kernel.netlink import rtnetlink
from meshnet.core.kernel.netns import NamespaceRef, missing_capabilities, open_namespace
from meshnet.core.model.cidr import Family, format_address
from meshnet.core.model.errors import ToolError
from meshnet.core.model.ports import PortRange
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import value
from meshnet.probe.listen import ADDRESS_FAMILY, WILDCARD_ADDRESS, make_transparent

SO_ORIGINAL_DST = 80
"""linux/netfilter_ipv4.h; IP6T_SO_ORIGINAL_DST of linux/netfilter_ipv6/ip6_tables.h has the same number."""

NO_ADDRESS_MESSAGE = "the pod has no IP address to test with; bring the network up first"
TIMEOUT_MESSAGE = "connection timed out; the interception rules or another firewall may be dropping it"
DROP_TIMEOUT_SECONDS = 0.3
"""A connection inside the pod counts as dropped after this long. The first SYN retransmission is after one second."""

FALLBACK_PORTS = range(15030, 15060)


@value
class FamilyResult:
    """The result of the check for one IP family, with a message for the user."""

    family: Family
    redirected: bool
    message: str


@value
class Validation:
    families: tuple[FamilyResult, ...]

    @property
    def redirected(self) -> bool:
        return all(outcome.redirected for outcome in self.families)


def validate(
    location: NamespaceRef, spec: Spec, families: tuple[Family, ...], *, probe_port: int, wait: float
) -> Validation:
    """Make a test connection in each IP family, waiting up to ``wait`` seconds for each, and return the results.

    A family is skipped, and counts as passed, if the pod has no address in that family or the spec excludes the test
    connection. The exception is a pod with no addresses at all, which fails the check.
    """
    port = _choose_port(spec, probe_port)
    if port is None:
        return Validation(())
    with open_namespace(location) as namespace, namespace.entered():
        addresses_by_family = {
            family: family_addresses for family in families if (family_addresses := _pod_addresses(family))
        }
        if not addresses_by_family:
            return Validation(
                tuple(FamilyResult(family, redirected=False, message=NO_ADDRESS_MESSAGE) for family in families)
            )
        outcomes = []
        for family, addresses in addresses_by_family.items():
            intercepted = [address for address in addresses if not _is_excluded(spec, family, address)]
            if intercepted:
                outcomes.append(_check_address(spec, family, format_address(family, intercepted[0]), port, wait))
        return Validation(tuple(outcomes))


def _pod_addresses(family: Family) -> list[int]:
    """Return the global, non-loopback addresses of the current namespace."""
    return [address.number for address in rtnetlink.addresses(family) if address.is_global and not address.on_loopback]


def _is_excluded(spec: Spec, family: Family, address: int) -> bool:
    """Return whether the sidecar's connections to a pod address bypass the proxy because of an excluded CIDR."""
    if spec.profile == "istio" or spec.inbound.has_istio_proxy:
        return False  # Istio redirects connections to the pod's own address before it checks excluded CIDRs
    return any(cidr.contains(family, address) for cidr in spec.outbound.exclude_cidrs)


def _choose_port(spec: Spec, preferred: int) -> int | None:
    """Return a port on which the spec redirects the sidecar's connections to its own pod, or None if there is none."""
    inbound = spec.inbound
    included: tuple[PortRange, ...] = ()
    excluded = list(spec.outbound.exclude_ports)
    if spec.profile != "istio":  # Istio ignores the inbound port lists when the sidecar connects to its own pod
        is_sidecar_excluded = bool(spec.sidecar.gids) and spec.sidecar.gids[0] in spec.outbound.exclude_groups
        if not inbound.active or not inbound.own_pod or is_sidecar_excluded:
            return None
        included = () if inbound.ports == "*" else inbound.ports
        excluded += inbound.exclude_ports
    candidates = (
        preferred,
        *(port for port_range in included for port in (port_range.first, port_range.last)),
        *FALLBACK_PORTS,
    )
    listed = (port for port in candidates if not included or any(port_range.covers(port) for port_range in included))
    intercepted = (port for port in listed if not any(port_range.covers(port) for port_range in excluded))
    dns_port = 53 if spec.dns.capture != "off" else None
    return next((port for port in intercepted if port not in (inbound.tunnel_port, dns_port)), None)


def _check_address(spec: Spec, family: Family, address: str, port: int, timeout: float) -> FamilyResult:
    """Run the check against one address, and return any error as a failed outcome."""
    with contextlib.ExitStack() as stack:
        try:
            check = _RedirectCheck(spec, family, address, stack)
            return FamilyResult(family, redirected=True, message=check.run(port, time.monotonic() + timeout))
        except ToolError as failure:
            return FamilyResult(family, redirected=False, message=failure.message)
        except OSError as error:
            return FamilyResult(family, redirected=False, message=error.strerror or str(error))


class _RedirectCheck:
    """Makes test connections to one of the namespace's addresses. Its sockets are closed when ``stack`` exits."""

    def __init__(self, spec: Spec, family: Family, address: str, stack: contextlib.ExitStack) -> None:
        self._spec = spec
        self._family = family
        self._address = address
        self._stack = stack
        self._has_net_admin = not missing_capabilities(("CAP_NET_ADMIN",))

    def run(self, port: int, deadline: float) -> str:
        """Return a success message if a connection to ``port`` is redirected. Otherwise raise ToolError."""
        if self._spec.profile != "istio" and self._spec.inbound.mode == "tproxy" and not self._has_net_admin:
            return self._check_tproxy_unprivileged(port, deadline)
        proxy_port = self._spec.inbound.port.first
        proxy_listener = self._listen(proxy_port)
        accepted_by = self._connect(port, [proxy_listener, *self._listen_if_free(port)], deadline)
        if accepted_by is None:
            raise ToolError(f"{self._endpoint(port)}: {TIMEOUT_MESSAGE}")
        if accepted_by is not proxy_listener:
            raise ToolError(
                f"the connection to {self._endpoint(port)} was not redirected; check that the rules are installed"
            )
        destination = self._original_destination(proxy_listener)
        if destination != (self._address, port):
            raise ToolError(
                f"the connection to {self._endpoint(port)} arrived with the wrong original destination {destination}"
            )
        return f"the connection to {self._endpoint(port)} was redirected to port {proxy_port}"

    def _check_tproxy_unprivileged(self, port: int, deadline: float) -> str:
        """Check TPROXY rules without CAP_NET_ADMIN, and return a success message. Raises ToolError on failure.

        Without that capability, the listener cannot be transparent, so TPROXY drops intercepted connections. The rules
        are therefore working if a connection to ``port`` times out and a connection to an excluded port succeeds.
        """
        inbound = self._spec.inbound
        inbound_excluded = [inbound.tunnel_port, *(ports.first for ports in inbound.exclude_ports)]
        outbound_excluded = self._spec.outbound.exclude_ports
        candidates = (
            candidate
            for candidate in inbound_excluded
            if candidate is not None and not any(ports.covers(candidate) for ports in outbound_excluded)
        )
        bypass_port = next(candidates, None)
        if bypass_port is None:
            raise ToolError(
                "cannot validate TPROXY rules without CAP_NET_ADMIN; add that capability to the container, "
                "or exclude an inbound port from interception so that a test connection can use it"
            )
        if self._connect(bypass_port, [self._listen(bypass_port)], deadline) is None:
            raise ToolError(f"{self._endpoint(bypass_port)}: {TIMEOUT_MESSAGE}")
        drop_deadline = min(deadline, time.monotonic() + DROP_TIMEOUT_SECONDS)
        if self._connect(port, self._listen_if_free(port), drop_deadline) is not None:
            raise ToolError(
                f"the connection to {self._endpoint(port)} was not redirected; check that the rules are installed"
            )
        return (
            f"the connection to {self._endpoint(port)} was intercepted (proxy port {inbound.port.first}), "
            f"and a connection to excluded port {bypass_port} bypassed the proxy"
        )

    def _endpoint(self, port: int) -> str:
        return f"{self._address}:{port}" if self._family == 4 else f"[{self._address}]:{port}"

    def _connect(self, port: int, listeners: list[socket.socket], deadline: float) -> socket.socket | None:
        """Connect to ``port`` as the sidecar, and return the listener that received the connection, or None on timeout.

        If another process accepted the connection, there is no listener to return, so the client socket is returned as
        a sentinel. Raises ToolError if the connection is refused.
        """
        client = self._sidecar_socket()
        client.setblocking(False)
        status = client.connect_ex((self._address, port))
        if status not in (0, errno.EINPROGRESS):
            raise ToolError(f"cannot connect to {self._endpoint(port)}: {os.strerror(status)}")
        poll = select.poll()
        listeners_by_fd = {listener.fileno(): listener for listener in listeners}
        for fd in listeners_by_fd:
            poll.register(fd, select.POLLIN)
        poll.register(client.fileno(), select.POLLERR)
        while (remaining := deadline - time.monotonic()) > 0:
            for fd, _ in poll.poll(remaining * 1000):
                if fd in listeners_by_fd:
                    return listeners_by_fd[fd]
                if error_code := client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                    raise ToolError(f"cannot connect to {self._endpoint(port)}: {os.strerror(error_code)}")
        try:
            client.getpeername()  # succeeds only if the client is connected
        except OSError:
            return None
        return client

    def _original_destination(self, listener: socket.socket) -> tuple[str, int]:
        """Accept a connection and return its original (address, port).

        After REDIRECT this comes from conntrack. After TPROXY it is the socket's local address.
        """
        connection = self._stack.enter_context(listener.accept()[0])
        level = socket.SOL_IP if self._family == 4 else socket.IPPROTO_IPV6
        sockaddr_size = 16 if self._family == 4 else 28
        try:
            sockaddr = connection.getsockopt(level, SO_ORIGINAL_DST, sockaddr_size)
        except OSError:
            local_address: tuple[str, int] = connection.getsockname()[:2]
            return local_address
        address_bytes = sockaddr[4:8] if self._family == 4 else sockaddr[8:24]  # sin_addr or sin6_addr
        (port,) = struct.unpack_from("!H", sockaddr, 2)
        return format_address(self._family, int.from_bytes(address_bytes, "big")), port

    def _listen_if_free(self, port: int) -> list[socket.socket]:
        """Return a list with one listener on ``port``, or an empty list if the port is in use."""
        try:
            return [self._listen(port)]
        except ToolError:
            return []

    def _listen(self, port: int) -> socket.socket:
        sock = self._new_socket()
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if self._has_net_admin:  # TPROXY only delivers to transparent sockets
            make_transparent(sock, self._family)
        try:
            sock.bind((WILDCARD_ADDRESS[self._family], port))
            sock.listen(8)
        except OSError as error:
            raise ToolError(f"cannot listen on port {port} for the test connection: {error.strerror}") from error
        return sock

    def _sidecar_socket(self) -> socket.socket:
        """Create a socket owned by the sidecar's uid and gid, so that the rules treat it as the sidecar's."""
        uids, gids = self._spec.sidecar.uids, self._spec.sidecar.gids
        original_uid = os.geteuid()
        original_gid = os.getegid()
        if original_uid in uids or (not uids and original_gid in gids):
            return self._new_socket()
        if missing_capabilities(("CAP_SETUID", "CAP_SETGID")):
            identity = f"uid {uids[0]}" if uids else f"gid {gids[0]}"
            raise ToolError(
                f"cannot switch to the proxy's user without CAP_SETUID and CAP_SETGID; run the validation as {identity}"
            )
        try:
            # Change the gid as well as the uid, in case the current gid bypasses interception.
            os.setegid(gids[0] if gids else original_gid)
            os.seteuid(uids[0] if uids else original_uid)
            return self._new_socket()
        finally:
            os.seteuid(original_uid)
            os.setegid(original_gid)

    def _new_socket(self) -> socket.socket:
        sock = self._stack.enter_context(socket.socket(ADDRESS_FAMILY[self._family], socket.SOCK_STREAM))
        if self._family == 6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        return sock


Outcome = FamilyResult  # deprecated
