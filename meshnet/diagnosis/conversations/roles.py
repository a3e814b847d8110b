"""Decide from evidence whether the program behind a redirect is a proxy."""

from __future__ import annotations

from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.diagnosis.conversations.answers import Answer
from meshnet.diagnosis.conversations.proxy_model import envoy_listener
from meshnet.diagnosis.conversations.system import System
from meshnet.diagnosis.known_proxies import is_relay, traits_of


def is_known_proxy(system: System, socket: ListeningSocket) -> bool:
    """Return whether more than a redirect to its port shows that a listener passes connections on."""
    process = socket.process
    if not system.is_live or system.mesh or socket.transparent or envoy_listener(system, socket):
        return True
    owners = {("uid", process.uid), ("gid", process.gid)} if process else {("uid", socket.uid)}
    is_named_by_rules = not owners.isdisjoint(system.owner_ids)
    return is_named_by_rules or is_relay(process) or traits_of(process).is_resolver


def is_plain_server(system: System, entry: Answer) -> bool:
    """Return whether a redirect only moves a port of this host, as from 80 to a web server on 8080."""
    is_moved = entry.question.is_for_host and entry.way is None
    return is_moved and entry.proxy is not None and not is_known_proxy(system, entry.proxy)
