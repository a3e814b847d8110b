"""The parts of a ``Host`` spec that meshnet's own proxies serve: ``upstreams``, ``names`` and ``unwrap``."""

from __future__ import annotations

from typing import Literal

from meshnet.core.model.cidr import Cidr, parse_address
from meshnet.core.model.errors import InvalidValue
from meshnet.core.model.ports import PortRange, Transport, parse_port_range
from meshnet.core.model.spec import Transports
from meshnet.core.model.text import printable
from meshnet.core.model.value import value

PROXY_ID = 60909
"""The user and group of the proxy for ``action: proxy``. Neither Debian nor systemd hands out this id."""

PROXY_PORTS = PortRange(61000, 64999)
"""Above the ephemeral ports of Linux, so that no outgoing connection holds one of them."""

SYNTHETIC_CIDRS = (Cidr(4, 198 << 24 | 18 << 16, 15), Cidr(6, 0x20010002 << 96, 48))
"""The addresses that stand for host names. They are reserved for benchmarks (RFC 2544, RFC 5180)."""

DNS_PORT = 53
UdpHeaders = Literal["auto", "first", "every"]

VALIDATION = "{} seems to validate DNSSEC, and will then reject the synthetic addresses of signed names"
VALIDATION_FIX = "turn its validation off, or use `--real-addresses` with `--allow`"


@value
class Upstream:
    """A proxy that rules name in ``via``. ``url`` has no credentials, and the password is only in its file."""

    name: str = ""
    url: str = ""
    user: str | None = None
    password_file: str | None = None

    @property
    def carries_udp(self) -> bool:
        """Whether its protocol can. A SOCKS5 server may still refuse."""
        return self.url.startswith("socks5:")


@value
class Names:
    """The ranges of synthetic addresses, if they are not the default ones."""

    ipv4: Cidr | None = None
    ipv6: Cidr | None = None
    addresses: str | None = None
    resolver: Cidr | None = None

    @property
    def has_real_addresses(self) -> bool:
        return self.addresses == "real"

    @property
    def cidrs(self) -> tuple[Cidr, Cidr]:
        return self.ipv4 or SYNTHETIC_CIDRS[0], self.ipv6 or SYNTHETIC_CIDRS[1]


@value
class SocketRange:
    """An address with a port, a range of ports, or neither."""

    address: Cidr
    ports: PortRange | None = None

    def __str__(self) -> str:
        host = self.address.address
        if self.ports is None:
            return host
        return f"[{host}]:{self.ports}" if self.address.family == 6 else f"{host}:{self.ports}"


@value
class UnwrapEntry:
    """The options of one ``meshnet unwrap``. A target without a port keeps the listener's."""

    listen: tuple[SocketRange, ...] = ()
    to: tuple[SocketRange, ...] = ()
    trust: tuple[Cidr, ...] = ()
    transport: Transports | None = None
    container: str | None = None
    udp_headers: UdpHeaders | None = None
    max_connections: int | None = None
    workers: int | None = None

    @property
    def transports(self) -> tuple[Transport, ...]:
        return ("tcp", "udp") if self.transport == "all" else (self.transport or "tcp",)

    def port_shift(self) -> int:
        """Return how far a range in ``to`` lies from that in ``listen``. Raises InvalidValue if they don't fit."""
        targets = {target.ports for target in self.to}
        if all(ports is None or ports.is_single for ports in targets):
            return 0
        match (*targets, *{listener.ports for listener in self.listen}):
            case (PortRange() as to, PortRange() as listen) if to.last - to.first == listen.last - listen.first:
                return to.first - listen.first
        hint = "give all listeners one range, and all targets one of the same length"
        raise InvalidValue("the ranges of ports don't match", hint)


MAX_UNWRAP_PORTS = 1024


def parse_listen(text: str) -> SocketRange:
    """Parse ``192.0.2.1:25`` or ``[::1]:27015-27030``. Raises InvalidValue."""
    listen = _parse_socket_range(text)
    if listen.ports is None:
        raise _invalid_socket(text)
    if listen.ports.last - listen.ports.first >= MAX_UNWRAP_PORTS:
        raise InvalidValue(f"too many ports ({listen.ports})", f"use a range of at most {MAX_UNWRAP_PORTS}")
    return listen


def parse_target(text: str) -> SocketRange:
    """Parse an address, alone or with a port or a range of ports. Raises InvalidValue."""
    return _parse_socket_range(text)


def _parse_socket_range(text: str) -> SocketRange:
    host = text
    ports = None
    if text.startswith("[") and "]:" in text:
        host, _, ports = text.rpartition(":")
    elif text.count(":") == 1:
        host, _, ports = text.partition(":")
    has_brackets = host.startswith("[") and host.endswith("]")
    try:
        family, address = parse_address(host[1:-1] if has_brackets else host)
        port_range = None if ports is None else parse_port_range(ports)
    except InvalidValue:
        raise _invalid_socket(text) from None
    if has_brackets and family == 4:
        raise _invalid_socket(text)
    if family == 6 and address >> 32 == 0xFFFF:
        family = 4
        address = address & 0xFFFFFFFF
    return SocketRange(Cidr(family, address, 32 if family == 4 else 128), port_range)


def _invalid_socket(text: str) -> InvalidValue:
    return InvalidValue(
        f"invalid address and port ({printable(text)})", "use an IP address and a port: 127.0.0.1:25 or [::1]:25"
    )
