"""Publish the packets that a sandbox's rules refuse, such as a ping, or UDP without ``--udp``."""

from __future__ import annotations

import socket
import time

from meshnet.core.kernel.netfilter.refusal_reader import RefusalReader
from meshnet.core.model.cidr import format_address
from meshnet.proxy.dns.synthetic_addresses import NameTable
from meshnet.proxy.events.event import Attempt
from meshnet.proxy.events.stream import EventStream
from meshnet.proxy.original_destination import Endpoint

NEEDS_UDP = "UDP is forwarded only with --udp, and without --proxy or --with"
NOT_FORWARDED = "the sandbox can't forward this packet"


class SandboxRefusals:
    def __init__(self, sock: socket.socket, names: NameTable, events: EventStream, *, has_udp: bool) -> None:
        self._reader = RefusalReader(sock)
        self._names = names
        self._events = events
        self._has_udp = has_udp

    def poll(self) -> None:
        if time.monotonic() >= self._reader.resumes_at:
            self.read()

    def read(self) -> None:
        packets, lost = self._reader.read()
        self._events.on_lost(lost)
        for packet in packets:
            client = Endpoint(format_address(packet.family, packet.source), packet.source_port)
            server = Endpoint(format_address(packet.family, packet.destination), packet.port)
            reason = NEEDS_UDP if packet.protocol == "udp" and not self._has_udp else NOT_FORWARDED
            protocol = "icmpv6" if (packet.family, packet.protocol) == (6, "icmp") else packet.protocol
            name = self._names.find_name(server.host)
            self._events.publish(
                Attempt("packet", protocol, client, server, refusal_reason=reason, host=name, uid=packet.uid)
            )
