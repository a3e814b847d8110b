"""Decide from a proxy's reports whether it refuses every header, or can't reach its application.

Three failures in a row make a fault. One is enough if nothing listens at unwrap's ``--to``, or if a proxy that has
never accepted a header refuses an untrusted sender on loopback.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable, Iterator, Sequence

from meshnet.core.model.cidr import LOOPBACK, format_address
from meshnet.core.model.observed.health import MAX_FAULTS, Fault
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.host.health.reports import Headers, History, Report, Target
from meshnet.proxy.health.outcomes import NO_REPLY

MIN_FAILURES = 3
RECENT_SECONDS = 600
"""An older failure says nothing about a proxy that has been idle since."""

WORKING_SECONDS = 60
"""A proxy that accepted a header this recently works, and refuses only some peers."""

TRUST_OPTIONS = {"sidecar": "inbound.trustedPeers", "unwrap": "--trust"}


def find_faults(program: str, reports: Sequence[Report], listeners: Sequence[ListeningSocket]) -> tuple[Fault, ...]:
    """Return the faults of one command. ``reports`` has one entry for each of its processes."""
    headers: dict[object, list[Headers]] = {}
    targets: dict[object, list[Target]] = {}
    for report in reports:
        for entry in report.headers:
            headers.setdefault(entry.transport, []).append(entry)
        for target in report.targets:
            targets.setdefault((target.transport, target.family, target.address, target.port), []).append(target)
    has_reached_any = any(target.history.success is not None for report in reports for target in report.targets)
    faults = [fault for group in headers.values() for fault in _header_faults(program, group)]
    for _, group in sorted(targets.items(), key=lambda item: str(item[0])):
        faults += _target_faults(program, group, listeners, has_reached_any=has_reached_any)
    return tuple(faults[:MAX_FAULTS])


def _merge(histories: Iterable[History]) -> History:
    """Return the last success of any process, and the recent failures after it."""
    histories = list(histories)
    success = min((history.success for history in histories if history.success is not None), default=None)
    limit = RECENT_SECONDS if success is None else min(success, RECENT_SECONDS)
    return History(success, tuple(sorted(age for history in histories for age in history.failures if age < limit)))


def _last_failure(history: History) -> float:
    return min(history.failures, default=float("inf"))


def _header_faults(program: str, group: list[Headers]) -> Iterator[Fault]:
    history = _merge(entry.history for entry in group)
    latest = min(group, key=lambda entry: _last_failure(entry.history))
    refusal = latest.last_refusal
    if refusal is None or (history.success is not None and history.success < WORKING_SECONDS):
        return
    is_local_sender = not refusal.is_trusted and LOOPBACK[refusal.family].contains(refusal.family, refusal.peer)
    is_certain = is_local_sender and history.success is None
    if len(history.failures) < (1 if is_certain else MIN_FAILURES):
        return
    peer = format_address(refusal.family, refusal.peer)
    fix = f"if {peer} is your load balancer or tunnel, add it to {TRUST_OPTIONS[program]} and restart the proxy"
    if refusal.is_trusted:
        fix = f"make {peer} send exactly one valid header, of the kind that the proxy expects"
        if latest.transport == "tcp":
            fix += ". Health checks need one too, or must send nothing"
            if program == "unwrap":
                fix += ". frpc's HTTP checks pass without one, unless they set User-Agent or Accept-Encoding"
    detail = f"the last header that it refused came from {peer}: {refusal.reason}"
    yield Fault("headers-refused", latest.transport, "refuses every header", detail, fix)


def _target_faults(
    program: str, group: list[Target], listeners: Sequence[ListeningSocket], *, has_reached_any: bool
) -> Iterator[Fault]:
    history = _merge(target.history for target in group)
    target = min(group, key=lambda member: _last_failure(member.history))
    is_refused = target.errno == errno.ECONNREFUSED
    has_listener = target.is_local and any(_serves(listener, target) for listener in listeners)
    if is_refused and has_listener:  # the application has started since
        return
    is_closed = target.is_local and not has_listener
    is_unanswered = target.errno == NO_REPLY
    if is_unanswered and not is_closed:
        return
    # A sidecar also forwards connections to ports that no application ever used.
    is_application = program == "unwrap" or has_listener or history.success is not None or not has_reached_any
    is_certain = program == "unwrap" and is_refused and is_closed
    if not is_application or len(history.failures) < (1 if is_certain else MIN_FAILURES):
        return
    detail = f"its last attempt failed: {os.strerror(target.errno).lower()}"
    if is_unanswered:
        detail = "its last datagrams got no reply"
    fix = "check that the application accepts connections, that it has a route to its clients, and the firewall"
    if is_closed:
        detail += ", and nothing listens there"
        fix = f"start the application on {target}" + (", or correct --to" if program == "unwrap" else "")
    summary = f"can't reach its application at {target} ({target.transport.upper()})"
    yield Fault("application-unreachable", target.transport, summary, detail, fix, target.family, target.port)


def _serves(listener: ListeningSocket, target: Target) -> bool:
    is_same_port = (listener.transport, listener.port) == (target.transport, target.port)
    return is_same_port and target.family in listener.families and listener.address in (None, target.address)
