"""The sidecar's UDP listeners: one per family, port and direction."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator

from meshnet.proxy.listener import LOOPBACK, Binding, listen_error, set_transparent
from meshnet.proxy.settings import Settings
from meshnet.proxy.udp.sockets import create_socket, enlarge_buffers


def udp_bindings(settings: Settings) -> Iterator[Binding]:
    """Yield the listeners that the settings need, inbound ones first."""
    is_tproxy = settings.udp_mode == "tproxy"
    mark = settings.outbound_mark
    for port, _ in settings.udp_listeners:
        for family in settings.families:
            yield Binding("udp", family, port, "inbound", LOOPBACK[family] if is_tproxy else "", is_tproxy, mark)
    for outbound in settings.outbound_listeners("udp"):
        for family in settings.families:
            host = "" if outbound.is_public else LOOPBACK[family]
            yield Binding("udp", family, outbound.port, "outbound", host, outbound.is_tproxy, mark)


def open_udp_listener(settings: Settings, binding: Binding) -> socket.socket:
    with contextlib.ExitStack() as stack:
        try:
            sock = stack.enter_context(create_socket(binding.family, binding.mark))
            if binding.is_transparent:
                set_transparent(sock)
            enlarge_buffers(sock)
            sock.bind((binding.host, binding.port))
        except OSError as error:
            raise listen_error(settings, f"IPv{binding.family} UDP port {binding.port}", error) from error
        stack.pop_all()
    return sock
