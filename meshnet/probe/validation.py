"""Is a connection redirected here? The question that an init container asks before the pod's proxy starts.

The sidecar's user connects to the pod's own address, which every rule set sends to the inbound listener; this process
listens in the listener's place and asks the kernel where the connection was meant to go. It needs no raw socket.
"""

from __future__ import annotations

import contextlib
import errno
import os
import select
import socket
import struct
import time

from meshnet.kernel import rtnetlink
from meshnet.kernel.netns import missing_capabilities, open_namespace
from meshnet.model.cidr import format_address
from meshnet.model.errors import ToolError
from meshnet.model.value import value
from meshnet.probe.listen import AF, ANY, make_transparent

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.kernel.netns import NamespaceRef
    from meshnet.model.cidr import Family
    from meshnet.model.ports import PortRange
    from meshnet.model.spec import Spec

SO_ORIGINAL_DST = 80
"""linux/netfilter_ipv4.h; IP6T_SO_ORIGINAL_DST of linux/netfilter_ipv6/ip6_tables.h has the same number."""

NO_ADDRESS = "no interface has an address to connect to; bring the network up first"
NO_ANSWER = "no answer in time; the rules or another filter drop it"
HELD_BACK = 0.3
"""Seconds within the pod after which a call that hasn't arrived was dropped; the next attempt would come after one."""


@value
class Outcome:
    """One family's answer, in words for a person too."""

    family: Family
    redirected: bool
    message: str


@value
class Validation:
    families: tuple[Outcome, ...]

    @property
    def redirected(self) -> bool:
        return all(outcome.redirected for outcome in self.families)


def validate(
    place: NamespaceRef, spec: Spec, families: tuple[Family, ...], *, probe_port: int, wait: float
) -> Validation:
    """Connect in each family, within ``wait`` seconds for each; nothing is left behind.

    Empty, and so fine, when the spec leads no such connection to a listener. A family without an address is passed
    over when another one has any: rules for it may be there all the same.
    """
    port = _port(spec, probe_port)
    if port is None:
        return Validation(())
    with open_namespace(place) as namespace, namespace.entered():
        own = {family: found for family in families if (found := _addresses(family))}
        if not own:
            return Validation(tuple(Outcome(family, False, NO_ADDRESS) for family in families))
        captured = [
            (family, next((item for item in numbers if not _excluded(spec, family, item)), 0))
            for family, numbers in own.items()
        ]
        return Validation(
            tuple(_family(spec, family, format_address(family, item), port, wait) for family, item in captured if item)
        )


def _addresses(family: Family) -> list[int]:
    """The addresses by which others reach this namespace."""
    return [item.number for item in rtnetlink.addresses(family) if item.is_global and not item.on_loopback]


def _excluded(spec: Spec, family: Family, address: int) -> bool:
    """Whether calls to an address are left alone, the sidecar's own included: whole clusters' blocks are excluded."""
    if spec.profile == "istio":
        return False  # whose rule about the own pod stands ahead of the blocks
    return any(block.contains(family, address) for block in spec.outbound.exclude_cidrs)


def _port(spec: Spec, wanted: int) -> int | None:
    """A port that the rules send to the listener when the sidecar calls it; None when they send none there."""
    inbound = spec.inbound
    included: tuple[PortRange, ...] = ()
    passed_by = list(spec.outbound.exclude_ports)
    if spec.profile != "istio":  # whose rule about the own pod looks at no inbound port but the tunnel's
        left_alone = any(gid in spec.outbound.exclude_groups for gid in spec.sidecar.gids[:1])
        if not inbound.active or not inbound.own_pod or left_alone:
            return None
        included = () if inbound.ports == "*" else inbound.ports
        passed_by += inbound.exclude_ports
    candidates = (wanted, *(port for ports in included for port in (ports.first, ports.last)), *range(15030, 15060))
    listed = (port for port in candidates if not included or any(ports.covers(port) for ports in included))
    kept = (port for port in listed if not any(ports.covers(port) for ports in passed_by))
    dns = 53 if spec.dns.capture != "off" else None
    return next((port for port in kept if port not in (inbound.tunnel_port, dns)), None)


def _family(spec: Spec, family: Family, address: str, port: int, wait: float) -> Outcome:
    with contextlib.ExitStack() as opened:
        try:
            attempt = _Attempt(spec, family, address, opened)
            return Outcome(family, True, attempt.run(port, time.monotonic() + wait))
        except ToolError as failed:
            return Outcome(family, False, failed.message)
        except OSError as error:
            return Outcome(family, False, error.strerror or str(error))


class _Attempt:
    """Calls to one address of the namespace. Its sockets live as long as ``opened``."""

    def __init__(self, spec: Spec, family: Family, address: str, opened: contextlib.ExitStack) -> None:
        self._spec, self._family, self._address, self._opened = spec, family, address, opened
        self._transparent = not missing_capabilities(("CAP_NET_ADMIN",))

    def run(self, port: int, end: float) -> str:
        """Say how a connection to a port was redirected. ToolError."""
        if self._spec.profile != "istio" and self._spec.inbound.mode == "tproxy" and not self._transparent:
            return self._held_back(port, end)
        proxy = self._spec.inbound.port.first
        listener = self._listen(proxy)
        reached = self._call(port, [listener, *self._passed_by(port)], end)
        if reached is None:
            raise ToolError(f"{self._at(port)}: {NO_ANSWER}")
        if reached is not listener:
            raise ToolError(f"the connection to {self._at(port)} came through to that port; no rule redirects it")
        meant = self._meant(listener)
        if meant != (self._address, port):
            said = f"came to the listener, and is said to be meant for {meant}"
            raise ToolError(f"the connection to {self._at(port)} {said}")
        return f"the connection to {self._at(port)} was redirected to port {proxy}"

    def _held_back(self, port: int, end: float) -> str:
        """Without CAP_NET_ADMIN no listener is transparent, and TPROXY drops what it finds no such listener for.

        So the rules show in two calls: one to a port that they leave alone arrives, and the other one doesn't.
        """
        inbound = self._spec.inbound
        alone = [inbound.tunnel_port, *(ports.first for ports in inbound.exclude_ports)]
        excluded = self._spec.outbound.exclude_ports
        free = (item for item in alone if item is not None and not any(ports.covers(item) for ports in excluded))
        open_port = next(free, None)
        if open_port is None:
            raise ToolError("TPROXY can't be looked at without CAP_NET_ADMIN where the rules leave no port alone")
        if self._call(open_port, [self._listen(open_port)], end) is None:
            raise ToolError(f"{self._at(open_port)}: {NO_ANSWER}")
        if self._call(port, self._passed_by(port), min(end, time.monotonic() + HELD_BACK)) is not None:
            raise ToolError(f"the connection to {self._at(port)} came through to that port; no rule redirects it")
        kept = f"the connection to {self._at(port)} is kept for port {inbound.port.first}"
        return f"{kept}, one to {open_port} is let through"

    def _at(self, port: int) -> str:
        return f"{self._address}:{port}" if self._family == 4 else f"[{self._address}]:{port}"

    def _call(self, port: int, listeners: list[socket.socket], end: float) -> socket.socket | None:
        """Connect as the sidecar, and return the listener that gets the connection, or None if nobody answers.

        If somebody else's listener got it, that is the calling socket. ToolError when the connection is refused.
        """
        client = self._client()
        client.setblocking(False)
        started = client.connect_ex((self._address, port))
        if started not in (0, errno.EINPROGRESS):
            raise ToolError(f"can't connect to {self._at(port)}: {os.strerror(started)}")
        poll = select.poll()
        by_number = {item.fileno(): item for item in listeners}
        for number in by_number:
            poll.register(number, select.POLLIN)
        poll.register(client.fileno(), select.POLLERR)
        while (left := end - time.monotonic()) > 0:
            for number, _ in poll.poll(left * 1000):
                if number in by_number:
                    return by_number[number]
                if refused := client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                    raise ToolError(f"{self._at(port)}: {os.strerror(refused)}")
        try:
            client.getpeername()
        except OSError:
            return None
        return client

    def _meant(self, listener: socket.socket) -> tuple[str, int]:
        """Where the connection was going: conntrack knows after REDIRECT, the socket itself after TPROXY."""
        connection = self._opened.enter_context(listener.accept()[0])
        level, size = (socket.SOL_IP, 16) if self._family == 4 else (socket.IPPROTO_IPV6, 28)
        try:
            found = connection.getsockopt(level, SO_ORIGINAL_DST, size)
        except OSError:
            own: tuple[str, int] = connection.getsockname()[:2]
            return own
        place, length = (4, 4) if self._family == 4 else (8, 16)
        (port,) = struct.unpack_from("!H", found, 2)
        return format_address(self._family, int.from_bytes(found[place : place + length], "big")), port

    def _passed_by(self, port: int) -> list[socket.socket]:
        """A listener that the rules should keep the connection from, unless somebody else has the port."""
        try:
            return [self._listen(port)]
        except ToolError:
            return []

    def _listen(self, port: int) -> socket.socket:
        made = self._socket()
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if self._transparent:  # else TPROXY finds no socket that it may use
            make_transparent(made, self._family)
        try:
            made.bind((ANY[self._family], port))
            made.listen(8)
        except OSError as error:
            raise ToolError(f"can't listen on port {port}, as the proxy will: {error.strerror}") from error
        return made

    def _client(self) -> socket.socket:
        """A socket that the rules take for the sidecar's: its owner is who is at work when it is made (xt_owner)."""
        uids, gids = self._spec.sidecar.uids, self._spec.sidecar.gids
        before = os.geteuid(), os.getegid()
        if before[0] in uids or (not uids and before[1] in gids):
            return self._socket()
        if missing_capabilities(("CAP_SETUID", "CAP_SETGID")):
            who = f"uid {uids[0]}" if uids else f"gid {gids[0]}"
            raise ToolError(f"this process can't connect as the proxy; run the validation as {who}")
        try:
            os.setegid(gids[0] if gids else before[1])  # groups may be excluded, and root's is the likely one
            os.seteuid(uids[0] if uids else before[0])
            return self._socket()
        finally:
            os.seteuid(before[0])
            os.setegid(before[1])

    def _socket(self) -> socket.socket:
        made = self._opened.enter_context(socket.socket(AF[self._family], socket.SOCK_STREAM))
        if self._family == 6:
            made.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        return made
