"""Trace the first packets of one connection through nftables, at a limited rate.

The table that turns tracing on belongs to a netlink socket, so the kernel deletes it when this process ends, even after
``kill -9``. That needs Linux 5.13. No rule uses conntrack, because that would turn it on in the namespace.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Iterator
from dataclasses import replace

from meshnet.core.kernel.header_capture import (
    DESTINATION_OFFSET,
    FLAGS_OFFSET,
    PORT_OFFSET,
    SOURCE_OFFSET,
    SOURCE_PORT_OFFSET,
)
from meshnet.core.kernel.netfilter import nft_table, tracing
from meshnet.core.kernel.netlink import client
from meshnet.core.kernel.netlink.client import NESTED, NETFILTER, Netlink, attribute, text_attribute
from meshnet.core.kernel.packet_headers import TCP, UDP, parse_headers
from meshnet.core.model.cidr import ADDRESS_BITS
from meshnet.core.model.observed.recording import SYN, Point, RuleHit, Sighting
from meshnet.core.model.observed.symptom import Symptom

PACKETS_PER_SECOND = 10
BURST = 20
MAX_PACKETS = 2000
MAX_RULES_PER_PACKET = 300
EVENTS_PER_READ = 2000
NEW_TABLE = tracing.NFT << 8 | 0
NEW_CHAIN = tracing.NFT << 8 | 3
NEW_RULE = tracing.NFT << 8 | 6
CREATE_AND_APPEND = 0xC00
OWNED = 2
TUN_TYPE = 0xFFFE
HOOKS: dict[Point, int] = {"user": 3, "output": 3, "prerouting": 0}

# From linux/netfilter/nf_tables.h. The attributes of each message and expression are numbered in the same file.
NETWORK_HEADER = 1
TRANSPORT_HEADER = 2
VERDICT_REGISTER = 0
REGISTER = 1
EQUAL = 0
ACCEPT = 1
META_INTERFACE_TYPE = 8
META_UID = 10
META_TRACE = 12
META_PROTOCOL = 16
TRACE_OUT_INTERFACE = 12


class QuestionTrace:
    """A rate-limited nftables trace of one connection's first packets.

    Traces in the network namespace in which it was created, until it is closed. Raises OSError if it can't.
    """

    def __init__(self, symptom: Symptom) -> None:
        self._family = symptom.family
        self._port = symptom.port
        self._table = f"{tracing.TABLE_NAME}_{os.getpid()}"
        self._links = dict(socket.if_nameindex())
        self._packets: list[tuple[Sighting, list[bytes]]] = []
        self._latest: dict[bytes, list[bytes]] = {}
        self._renamed: dict[bytes, list[bytes]] = {}
        self._arrivals: dict[tuple[int, int, int], list[bytes]] = {}
        self._owner = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETFILTER)
        try:
            if code := Netlink(NETFILTER, "the trace table", self._owner).send_batch(_batch(self._table, symptom)):
                raise OSError(code, os.strerror(code))
            self.socket = tracing.open_trace_socket()
        except BaseException:
            self._owner.close()
            raise
        self.socket.setblocking(False)

    def close(self) -> None:
        self._owner.close()
        self.socket.close()

    def read(self, milliseconds: int) -> Iterator[Sighting]:
        """Take the waiting events, and yield each new packet without its rules."""
        for _ in range(EVENTS_PER_READ):
            try:
                data = self.socket.recv(tracing.MAX_DATAGRAM_BYTES)
            except OSError as error:
                if error.errno in (errno.EAGAIN, errno.ENOBUFS):  # a lost event only hides a rule
                    return
                raise
            for _, kind, _, body in client.parse_messages(data, "trace events"):
                if kind == tracing.TRACE and (packet := self._add(body, milliseconds)):
                    yield packet

    def sightings(self, numbers: tracing.RuleNumbers) -> Iterator[Sighting]:
        """Yield each traced packet with its rules."""
        for packet, bodies in self._packets:
            events = filter(None, (tracing.parse_trace_event(self._family, numbers, body) for body in bodies))
            rules = tuple(RuleHit(event.table, event.chain, event.number, event.verdict == "DROP") for event in events)
            attributes = (client.parse_attributes(body, client.NFGENMSG_SIZE) for body in reversed(bodies))
            index = next((attrs[TRACE_OUT_INTERFACE] for attrs in attributes if TRACE_OUT_INTERFACE in attrs), b"")
            yield replace(packet, rules=rules, link=self._links.get(int.from_bytes(index), ""))

    def _add(self, body: bytes, milliseconds: int) -> Sighting | None:
        attributes = client.parse_attributes(body, client.NFGENMSG_SIZE)
        key = attributes.get(tracing.TRACE_ID, b"")
        table = attributes.get(tracing.TRACE_TABLE, b"")
        if client.decode_string(table) != self._table:
            if len(events := self._events_of(key, attributes)) < MAX_RULES_PER_PACKET:
                events.append(body)
            return None
        chain = client.decode_string(attributes.get(tracing.TRACE_CHAIN, b""))
        point = next((name for name in HOOKS if name == chain), None)
        packet = _traced_packet(attributes)
        if packet is None or point is None:
            return None
        self._latest.pop(key, None)  # the kernel reuses ids
        if len(self._packets) >= MAX_PACKETS * (2 if self._port in packet.ports else 1):
            return None
        events = self._latest[key] = []
        self._packets.append((replace(packet, point=point, milliseconds=milliseconds), events))
        if point == "prerouting":
            self._arrivals[_identity(packet)] = events
        return self._packets[-1][0]

    def _events_of(self, key: bytes, attributes: dict[int, bytes]) -> list[bytes]:
        """Return a packet's events so far. With br_netfilter, its id changes when it leaves the bridge's port."""
        if key in self._latest:
            return self._latest[key]
        if packet := _traced_packet(attributes):  # only the first event of each base chain has the headers
            self._renamed.pop(key, None)
            if _identity(packet) in self._arrivals and len(self._renamed) < MAX_PACKETS:
                self._renamed[key] = self._arrivals[_identity(packet)]
        return self._renamed.get(key, [])


def _traced_packet(attributes: dict[int, bytes]) -> Sighting | None:
    headers = (attributes.get(kind, b"") for kind in (tracing.TRACE_NETWORK_HEADER, tracing.TRACE_TRANSPORT_HEADER))
    return parse_headers(b"".join(headers))


def _identity(packet: Sighting) -> tuple[int, int, int]:
    """Return what DNAT leaves unchanged."""
    return packet.source, packet.source_port, packet.identity


def _batch(table: str, symptom: Symptom) -> bytes:
    name = text_attribute(1, table)
    bodies = [(NEW_TABLE, name + _number(2, OWNED))]
    for priority, (chain, hook) in enumerate(HOOKS.items(), tracing.TRACE_PRIORITY):
        selectors = list(_selectors(symptom, chain))
        if not selectors:
            continue
        hook_attribute = attribute(4 | NESTED, _number(1, hook) + attribute(2, struct.pack("!i", priority)))
        bodies.append((NEW_CHAIN, name + text_attribute(3, chain) + hook_attribute + text_attribute(7, "filter")))
        transport = _meta(META_PROTOCOL, bytes([TCP if symptom.transport == "tcp" else UDP]))
        rules = [transport + selector + _turn_tracing_on() for selector in selectors]
        if symptom.transport == "tcp":
            rules.insert(0, _skip_without_syn())
        for rule in rules:
            bodies.append((NEW_RULE, name + text_attribute(2, chain) + attribute(4 | NESTED, rule)))
    header = client.nfgenmsg(client.PROTOCOL_FAMILY[symptom.family])
    flags = [client.REQUEST | CREATE_AND_APPEND] * len(bodies)
    flags[-1] |= client.ACK
    messages = (
        client.message(kind, flag, body=header + body) for flag, (kind, body) in zip(flags, bodies, strict=True)
    )
    return nft_table.batch(*messages)


def _selectors(symptom: Symptom, chain: Point) -> Iterator[bytes]:
    """Select the request and its reply. A reply still has one of the two addresses when NAT has changed the other."""

    def address(offsets: dict[int, int], number: int) -> bytes:
        return _field(NETWORK_HEADER, offsets[symptom.family], number.to_bytes(ADDRESS_BITS[symptom.family] // 8))

    to_port = _field(TRANSPORT_HEADER, PORT_OFFSET, symptom.port.to_bytes(2))
    from_port = _field(TRANSPORT_HEADER, SOURCE_PORT_OFFSET, symptom.port.to_bytes(2))
    to_server = to_port + address(DESTINATION_OFFSET, symptom.destination)
    if chain == "user":
        if symptom.uid is not None:
            yield to_server + _meta(META_UID, struct.pack("=I", symptom.uid))
        return
    yield from_port + address(SOURCE_OFFSET, symptom.destination)
    if chain == "output":
        yield to_server
    if symptom.source is not None:
        yield to_port + address(SOURCE_OFFSET, symptom.source)
        yield address(DESTINATION_OFFSET, symptom.source)
    # A program may pass the connection on with any addresses, from a socket or through its TUN device.
    yield b"" if chain == "output" else _meta(META_INTERFACE_TYPE, struct.pack("=H", TUN_TYPE))


def _skip_without_syn() -> bytes:
    """Return a rule that lets nearly all packets leave the chain at once."""
    registers = _number(1, REGISTER) + _number(2, REGISTER) + _number(3, 1)
    only_syn = _expression("bitwise", registers + _data(4, bytes([SYN])) + _data(5, b"\0"))
    verdict = attribute(2 | NESTED, attribute(2 | NESTED, _number(1, ACCEPT)))
    accept = _expression("immediate", _number(1, VERDICT_REGISTER) + verdict)
    return _load(TRANSPORT_HEADER, FLAGS_OFFSET, 1) + only_syn + _compare(b"\0") + accept


def _turn_tracing_on() -> bytes:
    rate = attribute(1, PACKETS_PER_SECOND.to_bytes(8)) + attribute(2, (1).to_bytes(8)) + _number(3, BURST)
    load_one = _expression("immediate", _number(1, REGISTER) + _data(2, b"\1"))
    return _expression("limit", rate) + load_one + _expression("meta", _number(2, META_TRACE) + _number(3, REGISTER))


def _field(header: int, offset: int, value: bytes) -> bytes:
    return _load(header, offset, len(value)) + _compare(value)


def _meta(key: int, value: bytes) -> bytes:
    return _expression("meta", _number(1, REGISTER) + _number(2, key)) + _compare(value)


def _load(header: int, offset: int, size: int) -> bytes:
    return _expression("payload", _number(1, REGISTER) + _number(2, header) + _number(3, offset) + _number(4, size))


def _compare(value: bytes) -> bytes:
    return _expression("cmp", _number(1, REGISTER) + _number(2, EQUAL) + _data(3, value))


def _expression(name: str, attributes: bytes) -> bytes:
    return attribute(1 | NESTED, text_attribute(1, name) + attribute(2 | NESTED, attributes))


def _data(kind: int, value: bytes) -> bytes:
    return attribute(kind | NESTED, attribute(1, value))


def _number(kind: int, value: int) -> bytes:
    return attribute(kind, value.to_bytes(4))
