"""Decide from evidence whether the program behind a redirect is a proxy."""

from __future__ import annotations

from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.diagnosis.conversations.answers import Answer
from meshnet.diagnosis.conversations.proxy_model import envoy_listener
from meshnet.diagnosis.conversations.system import System
from meshnet.diagnosis.known_proxies import is_relay, traits_of
from meshnet.diagnosis.mesh import PROXY_NAMES


def is_known_proxy(system: System, socket: ListeningSocket) -> bool:
    """Return whether more than a redirect to its port shows that a listener passes connections on."""
    process = socket.process
    if not system.is_live or system.mesh or socket.transparent or envoy_listener(system, socket):
        return True
    owners = {("uid", process.uid), ("gid", process.gid)} if process else {("uid", socket.uid)}
    is_named_by_rules = not owners.isdisjoint(system.owner_ids) or socket.mark in system.matched_marks
    is_named_by_rules |= any(system.is_in_cgroup(process, path) for path in system.named_cgroups)
    is_known_program = is_relay(process) or traits_of(process).is_resolver or (process and process.name in PROXY_NAMES)
    return is_named_by_rules or bool(is_known_program) or _has_passed_on(system, socket)


def _has_passed_on(system: System, socket: ListeningSocket) -> bool:
    """Return whether this host has connected to a server just when a client of that server was sent to the socket."""
    kind = (system.family, socket.transport)
    attempts = [attempt for attempt in system.snapshot.traffic if (attempt.family, attempt.transport) == kind]
    clients = [attempt for attempt in attempts if attempt.is_redirected and attempt.server_port == socket.port]
    onward = (attempt for attempt in attempts if system.routing.is_local(attempt.source) and not attempt.is_redirected)
    return any(
        (own.destination, own.port) == (client.destination, client.port) and abs(own.age - client.age) <= 1
        for own in onward
        for client in clients
    )


def is_only_redirected(system: System, entry: Answer) -> bool:
    """Return whether a connection for another host ends at a program that nothing shows to be a proxy."""
    if entry.proxy is None or entry.question.is_for_host or entry.question.upstream:
        return False
    return not is_known_proxy(system, entry.proxy)


def is_plain_server(system: System, entry: Answer) -> bool:
    """Return whether a redirect only moves a port of this host, as from 80 to a web server on 8080."""
    is_moved = entry.question.is_for_host and entry.way is None
    return is_moved and entry.proxy is not None and not is_known_proxy(system, entry.proxy)
