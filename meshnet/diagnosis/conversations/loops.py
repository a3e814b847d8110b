"""Recognise a proxy's loop by its traces: many connections from this host that all came back, and none that got out."""

from __future__ import annotations

from collections.abc import Collection

from meshnet.core.model.observed.sockets import Connection, ListeningSocket, Process
from meshnet.core.model.observed.traffic import LOOPED, Attempt
from meshnet.core.model.value import replace
from meshnet.diagnosis.conversations.capture_rules import capturing_hop
from meshnet.diagnosis.conversations.system import System

MEANWHILE_SECONDS = 2


def looped_through_rule(
    system: System, socket: ListeningSocket, relays: Collection[tuple[int, int]] = ()
) -> Attempt | None:
    """Return a proxy's own connections that a rule has sent back to its socket. ``relays`` are its configured ones."""
    attempts = [attempt for attempt in _from_this_host(system) if attempt.transport == socket.transport]
    suspects = (
        attempt for attempt in attempts if attempt.count >= LOOPED or (attempt.destination, attempt.port) in relays
    )
    looped = next((attempt for attempt in suspects if _came_back(system, attempt, socket)), None)
    sockets: list[ListeningSocket | Connection] = [*system.snapshot.sockets, *system.snapshot.connections]
    marks = {other.mark for other in sockets if other.process == socket.process}
    if looped is None or any(not _is_sent_to(system, looped, mark, socket) for mark in marks if mark):
        return None  # it may reach its relay over the other transport or family
    others = (other for other in attempts if _is_since(other, looped))
    return looped if all(_came_back(system, other, socket) for other in others) else None


def looped_through_tun(system: System, link: str, proxy: Process) -> Attempt | None:
    """Return a proxy's own connections that were routed into its TUN device."""
    device = system.network.link(link)
    inner = {address.number for address in device.addresses} if device else set()
    suspects = (attempt for attempt in _from_this_host(system) if attempt.source in inner and attempt.count >= LOOPED)
    looped = next((attempt for attempt in suspects if not system.is_on_link(attempt.destination, link)), None)
    if looped is None:
        return None
    # Its relay may be anywhere, even on this host or in the other family.
    outer = {address.number for other in system.network.links for address in other.addresses} - inner
    has_got_out = any(other.source in outer and _is_since(other, looped) for other in system.snapshot.traffic)
    dialled = (entry for entry in system.snapshot.connections if entry.outgoing and entry.process == proxy)
    return None if has_got_out or any(entry.address in outer for entry in dialled) else looped


def describe_loop(system: System, looped: Attempt) -> str:
    server = system.endpoint(looped.destination, looped.port)
    return f"this host made {looped.count} connections to {server}, the last {looped.age} s ago, and they came back"


def _from_this_host(system: System) -> list[Attempt]:
    attempts = (attempt for attempt in system.snapshot.traffic if attempt.family == system.family)
    local = (attempt for attempt in attempts if system.routing.is_local(attempt.source))
    return [attempt for attempt in local if system.is_external(attempt.destination)]


def _is_since(attempt: Attempt, looped: Attempt) -> bool:
    return attempt.age <= looped.age + MEANWHILE_SECONDS


def _came_back(system: System, attempt: Attempt, socket: ListeningSocket) -> bool:
    if attempt.is_redirected:
        return attempt.server_port == socket.port
    # TPROXY leaves nothing in conntrack, so only the sockets can tell.
    marks = attempt.socket_marks
    return (
        socket.transparent and marks is not None and all(_is_sent_to(system, attempt, mark, socket) for mark in marks)
    )


def _is_sent_to(system: System, attempt: Attempt, mark: int, socket: ListeningSocket) -> bool:
    flow = system.outbound_flow(attempt.transport, attempt.destination, attempt.port)
    trace = system.pod.walk(replace(flow, mark=mark))
    return capturing_hop(trace) is not None and trace.port == socket.port
