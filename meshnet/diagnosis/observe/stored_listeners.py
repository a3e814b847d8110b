"""Read from a namespace's stored spec how its proxy reaches the application."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from meshnet.core.model.observed.inbound_listener import InboundListener
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.model.ports import Transport
from meshnet.core.model.spec import Spec
from meshnet.host.store_format import Stored
from meshnet.proxy.settings import settings_from_spec

MAX_STORED_LISTENERS = 64


def open_listeners(stored: Stored, sockets: Sequence[ListeningSocket]) -> tuple[InboundListener, ...]:
    """Return the stored spec's inbound listeners that are open."""
    specs = [entry.spec for entry in stored.specs if isinstance(entry.spec, Spec)]
    open_ports = {(socket.transport, socket.port) for socket in sockets}
    listeners = (
        listener for spec in specs for listener in _listeners(spec) if (listener.transport, listener.port) in open_ports
    )
    return tuple(listeners)[:MAX_STORED_LISTENERS]


def _listeners(spec: Spec) -> Iterator[InboundListener]:
    settings = settings_from_spec(spec)
    tcp = range(settings.inbound_ports.first, settings.inbound_ports.last + 1) if settings.listens_inbound else ()
    ports: dict[Transport, Sequence[int]] = {"tcp": tcp, "udp": [port for port, _ in settings.udp_listeners]}
    for transport, numbers in ports.items():
        served = settings.loopback_ports if transport == "tcp" else settings.udp_ports
        loopback_ports = tuple((ports.first, ports.last) for ports in served if settings.connect_to == "loopback")
        is_marked_inbound = settings.original_source and transport == "tcp"
        mark = settings.inbound_mark if is_marked_inbound else settings.outbound_mark or 0
        for number in numbers:
            yield InboundListener(transport, number, loopback_ports, settings.original_source, mark)
