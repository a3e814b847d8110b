"""Sample the conntrack table of the current network namespace."""

from __future__ import annotations

import contextlib
import struct
import time
from collections.abc import Iterator
from pathlib import Path

from meshnet.core.kernel.modules import feature_error
from meshnet.core.kernel.netlink import conntrack as ct
from meshnet.core.kernel.netlink.client import (
    NETFILTER,
    NFGENMSG_SIZE,
    PROTOCOL_FAMILY,
    UNSUPPORTED_ERRNOS,
    Netlink,
    attribute,
    nfgenmsg,
    parse_attributes,
)
from meshnet.core.model.cidr import Family
from meshnet.core.model.features import CONNECTION_LISTS
from meshnet.core.model.observed.traffic import Attempt, Progress
from meshnet.core.model.ports import Transport

TIMEOUT = 7
STATUS_MASK = 26
SEEN_REPLY = 2
ASSURED = 4
TRANSPORTS: dict[int, Transport] = {ct.TCP: "tcp", ct.UDP: "udp"}
TCP_STATES = ("", "syn_sent", "syn_recv", "established", "fin_wait", "close_wait", "last_ack", "time_wait", "close")
TIMERS = (*(f"tcp_timeout_{state}" for state in TCP_STATES[1:]), "udp_timeout", "udp_timeout_stream")
PATIENCE_SECONDS = 1


def sample_tracked(*, replied: bool, limit: int, seconds: float) -> tuple[list[Attempt], bool]:
    """Return the entries with or without a reply, and whether those are all. Raises OSError or ToolError.

    The kernel lists them in the order of a keyed hash, so the first ones are a random sample.
    """
    deadline = time.monotonic() + seconds
    timers = _read_timers()
    status = attribute(ct.STATUS, struct.pack("!I", SEEN_REPLY if replied else 0))
    request = nfgenmsg(0) + status + attribute(STATUS_MASK, struct.pack("!I", SEEN_REPLY))
    attempts: list[Attempt] = []
    with _conntrack_socket() as netlink:
        for body in netlink.stream(ct.GET, request):
            if len(attempts) >= limit or time.monotonic() > deadline:
                return attempts, False
            attrs = parse_attributes(body, NFGENMSG_SIZE)
            if bool(_number(attrs, ct.STATUS) & SEEN_REPLY) == replied:  # Linux before 5.15 ignores the filter
                attempt = _parse(4 if body[0] == PROTOCOL_FAMILY[4] else 6, attrs, timers)
                attempts += [attempt] if attempt else []
    return attempts, True


def require_listing() -> None:
    """Raise ToolError if the kernel can't list its conntrack entries."""
    with _conntrack_socket() as netlink:
        next(netlink.stream(ct.GET, nfgenmsg(0)), None)


@contextlib.contextmanager
def _conntrack_socket() -> Iterator[Netlink]:
    try:
        with Netlink(NETFILTER, "conntrack entries") as netlink:
            yield netlink
    except OSError as error:
        if error.errno not in UNSUPPORTED_ERRNOS:
            raise
        raise feature_error(CONNECTION_LISTS, f"cannot list the conntrack entries: {error.strerror}") from error


def _read_timers() -> dict[str, int]:
    timers = {}
    for name in TIMERS:
        with contextlib.suppress(OSError):
            timers[name] = int(Path(f"/proc/sys/net/netfilter/nf_conntrack_{name}").read_text(encoding="ascii"))
    return timers


def _number(attrs: dict[int, bytes], key: int) -> int:
    return int.from_bytes(attrs.get(key, b""), "big")


def _parse(family: Family, attrs: dict[int, bytes], timers: dict[str, int]) -> Attempt | None:
    protocol, ((source, source_port), (destination, port)) = ct.decode_tuple(family, attrs.get(ct.TUPLE_ORIG, b""))
    transport = TRANSPORTS.get(protocol)
    if transport is None:
        return None
    _, ((server, server_port), (seen_as, _)) = ct.decode_tuple(family, attrs.get(ct.TUPLE_REPLY, b""))
    status = _number(attrs, ct.STATUS)
    state = ""
    timer = "udp_timeout_stream" if status & ASSURED else "udp_timeout"
    if transport == "tcp":
        tcp = parse_attributes(parse_attributes(attrs.get(ct.PROTOINFO, b"")).get(ct.PROTOINFO_TCP, b""))
        state = dict(enumerate(TCP_STATES)).get(_number(tcp, ct.TCP_STATE), "")
        timer = f"tcp_timeout_{state}"
        if not status & SEEN_REPLY and state != "syn_sent":  # picked up in midstream, so its direction is unknown
            return None
    age = max(timers.get(timer, 0) - _number(attrs, TIMEOUT) - 1, 0)  # every packet restarts the timer
    progress: Progress = "answered"
    if not status & SEEN_REPLY:
        progress = "unanswered" if age >= PATIENCE_SECONDS else "pending"
    elif transport == "tcp" and not status & ASSURED:
        progress = "half-open" if state == "syn_recv" and age >= PATIENCE_SECONDS else "pending"
    endpoints = (source, source_port, destination, port, server, server_port, seen_as)
    return Attempt(transport, family, *endpoints, progress, age=age)
