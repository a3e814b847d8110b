"""Envoy's clusters: where they connect to, from which address, and with which socket options."""

from __future__ import annotations

import base64
from collections.abc import Sequence
from typing import Any

from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.settings import Settings

Config = dict[str, Any]

# From asm-generic/socket.h, linux/in.h and linux/tcp.h. Envoy takes socket options by number.
SOL_SOCKET = 1
SO_REUSEADDR = 2
SO_RCVBUF = 8
SO_KEEPALIVE = 9
SO_BINDTODEVICE = 25
SO_MARK = 36
IPPROTO_IP = 0
IP_BIND_ADDRESS_NO_PORT = 24
IPPROTO_TCP = 6
TCP_KEEPIDLE = 4
TCP_KEEPINTVL = 5
TCP_KEEPCNT = 6

KEEPALIVE_IDLE_SECONDS = 45
"""Less than the minute after which a host's conntrack forgets a half-closed connection."""

KEEPALIVE_INTERVAL_SECONDS = 10
KEEPALIVE_PROBES = 4

UNLIMITED = 2**32 - 1
"""A circuit breaker can't be turned off, and each defaults to 1,024."""


def socket_option(description: str, level: int, name: int, value: int | bytes) -> Config:
    typed_value = {"int_value": value} if isinstance(value, int) else {"buf_value": base64.b64encode(value).decode()}
    return {"description": description, "state": "STATE_PREBIND", "level": level, "name": name, **typed_value}


def socket_address(host: str, port: int) -> Config:
    return {"socket_address": {"address": host, "port_value": port}}


def build_cluster(name: str, settings: Settings, target: Endpoint | None = None, limit: int | None = None) -> Config:
    """Return a cluster that connects to ``target``, or to each connection's original destination.

    ``limit`` is the most connections or UDP sessions that it may have.
    """
    thresholds = {"max_connections": limit or UNLIMITED, "max_pending_requests": UNLIMITED, "max_requests": UNLIMITED}
    common = {"connect_timeout": f"{settings.connect_seconds:g}s", "circuit_breakers": {"thresholds": [thresholds]}}
    if target is None:
        return {"name": name, "type": "ORIGINAL_DST", "lb_policy": "CLUSTER_PROVIDED", **common}
    endpoint = {"endpoint": {"address": socket_address(target.host, target.port)}}
    load_assignment = {"cluster_name": name, "endpoints": [{"lb_endpoints": [endpoint]}]}
    return {"name": name, "type": "STATIC", **common, "load_assignment": load_assignment}


def tcp_binding(options: Sequence[Config] = (), source: str | None = None) -> Config:
    """Return the fields of a TCP cluster whose sockets have these options and this source address."""
    shared_ports = [
        socket_option("choose the port in connect(), by destination", IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, 1),
        socket_option("let an application listen on this port", SOL_SOCKET, SO_REUSEADDR, 1),
    ]
    source_address = {"source_address": {"address": source, "port_value": 0}} if source else {}
    return {"upstream_bind_config": {**source_address, "socket_options": [*options, *shared_ports]}}


def upstream_keepalive() -> Config:
    """Return the fields with which a cluster finds a server that has vanished."""
    keepalive = {
        "keepalive_time": KEEPALIVE_IDLE_SECONDS,
        "keepalive_interval": KEEPALIVE_INTERVAL_SECONDS,
        "keepalive_probes": KEEPALIVE_PROBES,
    }
    return {"upstream_connection_options": {"tcp_keepalive": keepalive}}


def listener_keepalive() -> list[Config]:
    """Return the socket options with which a listener finds a client that has vanished. Its sockets inherit them."""
    return [
        socket_option("send keepalives", SOL_SOCKET, SO_KEEPALIVE, 1),
        socket_option("idle seconds before the first one", IPPROTO_TCP, TCP_KEEPIDLE, KEEPALIVE_IDLE_SECONDS),
        socket_option("seconds between them", IPPROTO_TCP, TCP_KEEPINTVL, KEEPALIVE_INTERVAL_SECONDS),
        socket_option("unanswered ones before closing", IPPROTO_TCP, TCP_KEEPCNT, KEEPALIVE_PROBES),
    ]


def sidecar_mark(settings: Settings) -> list[Config]:
    """Return the option that sets the sidecar's packet mark, if the rules identify the sidecar by one."""
    mark = settings.outbound_mark
    return [] if mark is None else [socket_option("the sidecar's mark", SOL_SOCKET, SO_MARK, mark)]


def bind_to_lo() -> Config:
    """Return the option that lets connect() take over a port in TIME_WAIT.

    With the default tcp_tw_reuse, the kernel allows that only for a loopback address or a socket bound to lo. Otherwise
    one source address runs out of ports after 28,232 connections in a minute.
    """
    return socket_option("reuse ports in TIME_WAIT", SOL_SOCKET, SO_BINDTODEVICE, b"lo")
