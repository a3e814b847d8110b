"""Capture the start of TCP and UDP packets on every interface.

NAT changes addresses and a proxy opens new connections, so every SYN, RST and ICMP error passes the filter. The caller
chooses how much else does. The kernel discards the rest before copying it.
"""

from __future__ import annotations

import ctypes
import socket
import struct
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from meshnet.core.kernel.packet_headers import (
    ERROR_TYPES,
    FRAGMENT_OFFSET,
    ICMP,
    TCP,
    UDP,
    Segment,
    as_sighting,
    parse_packet,
)
from meshnet.core.kernel.packet_ring import SOL_PACKET, PacketRing
from meshnet.core.model.cidr import ADDRESS_BITS, Family
from meshnet.core.model.observed.recording import CLASSIFIED_BYTES, FIN, RST, SYN, Content, PortPair, Sighting
from meshnet.core.model.observed.symptom import Symptom

ALL_PROTOCOLS = 3
ATTACH_FILTER = 26
PACKET_STATISTICS = 6
HEADER_BYTES = 128
BUFFER_BYTES = 2 << 20
CONTAINER_BUFFER_BYTES = 1 << 20

# Opcodes of classic BPF.
WORD = 0x20
HALF = 0x28
BYTE = 0x30
TRANSPORT_WORD = 0x40
TRANSPORT_HALF = 0x48
TRANSPORT_BYTE = 0x50
JUMP = 0x05
EQUALS = 0x15
HAS_BITS = 0x45
RETURN = 0x06
IPV4_HEADER_SIZE = 0xB1
CONSTANT_HEADER_SIZE = 0x01

ETHERTYPE = 0xFFFFF000  # SKF_AD_PROTOCOL
PACKET_TYPE = 0xFFFFF004  # SKF_AD_PKTTYPE
INTERFACE = 0xFFFFF008  # SKF_AD_IFINDEX
LOOPBACK_INDEX = 1
ETHERTYPES: dict[Family, int] = {4: 0x0800, 6: 0x86DD}
PROTOCOL_OFFSET = {4: 9, 6: 6}
SOURCE_OFFSET = {4: 12, 6: 8}
DESTINATION_OFFSET = {4: 16, 6: 24}
SOURCE_PORT_OFFSET = 0
PORT_OFFSET = 2
FLAGS_OFFSET = 13
Instruction = tuple[int, int, int, int]


class Test(NamedTuple):
    load: int
    offset: int
    value: int
    comparison: int = EQUALS


class HeaderCapture:
    """A capture of the start of TCP and UDP packets on every interface.

    Listens in the network namespace in which it was created. Raises OSError without CAP_NET_RAW.

    ``place`` is 0 unless that is a container. Times count from ``origin``, a value of ``time.time_ns``.
    """

    def __init__(self, symptom: Symptom, place: int = 0, origin: int = 0) -> None:
        self._symptom = symptom
        self._place = place
        self._origin = origin
        self._links = dict(socket.if_nameindex())
        self.socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ALL_PROTOCOLS))
        try:
            self._attach([])
            self._ring = PacketRing(self.socket, CONTAINER_BUFFER_BYTES if place else BUFFER_BYTES)
            self.has_lost_packets()  # resets the count
            self.select()
        except OSError:
            self.socket.close()
            raise

    def close(self) -> None:
        self._ring.close()
        self.socket.close()

    def select(self, muted: Collection[PortPair] = (), *, is_narrow: bool = False) -> None:
        """Pass all flows, or with ``is_narrow`` the one in question. Of ``muted`` ones, pass only the start and end."""
        self._muted = {first << 16 | second for ports in muted for first, second in (ports, ports[::-1])}
        duplicates = [[Test(WORD, INTERFACE, LOOPBACK_INDEX), Test(WORD, PACKET_TYPE, socket.PACKET_OUTGOING)]]
        flooded = [[Test(WORD, PACKET_TYPE, socket.PACKET_OTHERHOST)]] if self._place else []
        program = _clauses(duplicates + flooded, 0)
        for family in ETHERTYPES:
            data = [[Test(BYTE, PROTOCOL_OFFSET[family], protocol)] for protocol in (TCP, UDP)]
            if is_narrow:
                data = list(_data(self._symptom)) if family == self._symptom.family else []
            program += _compile(family, _mute(family, self._muted) + _clauses([*_handshakes(family), *data]))
        self._attach(program)

    def has_lost_packets(self) -> bool:
        _, drops = struct.unpack("II", self.socket.getsockopt(SOL_PACKET, PACKET_STATISTICS, 8))
        return bool(drops)

    def read(self, classify: Callable[[Sighting, bytes], tuple[Content, ...]] = lambda *_: ()) -> Iterator[Sighting]:
        """Yield waiting packets. Call this in the capture's namespace, where Python looks up the interfaces' names."""
        for frame in self._ring.read():
            segment = None if self._is_muted(frame.data) else parse_packet(frame.data, frame.length)
            if segment is None or not (headers := as_sighting(segment)):
                continue
            milliseconds, microseconds = divmod(max(frame.nanoseconds - self._origin, 0) // 1000, 1000)
            payload = b"" if headers.error else segment.payload
            yield replace(
                headers,
                point="out" if frame.kind == socket.PACKET_OUTGOING else "in",
                place=self._place,
                link=self._link_name(frame.interface),
                milliseconds=milliseconds,
                microseconds=microseconds,
                contents=classify(headers, payload) if headers.size else (),
            )

    def segments(self) -> Iterator[tuple[str, Segment]]:
        """Yield each waiting packet's interface, with its headers and first bytes. Call this as you would ``read``."""
        for frame in self._ring.read():
            if segment := parse_packet(frame.data, frame.length):
                yield self._link_name(frame.interface), segment

    def _is_muted(self, packet: bytes) -> bool:
        """Recognise a muted flow's packets that were already in the ring, without the cost of parsing them."""
        family = 4 if packet[0] >> 4 == 4 else 6
        start = 4 * (packet[0] & 15) if family == 4 else 40
        if int.from_bytes(packet[start : start + 4]) not in self._muted:
            return False
        flags = int.from_bytes(packet[start + FLAGS_OFFSET : start + FLAGS_OFFSET + 1])
        return packet[PROTOCOL_OFFSET[family]] == UDP or not flags & (SYN | FIN | RST)

    def _link_name(self, index: int) -> str:
        if index not in self._links:
            with suppress(OSError):  # it is gone again
                self._links[index] = socket.if_indextoname(index)
        return self._links.get(index, "")

    def _attach(self, program: list[Instruction]) -> None:
        program.append((RETURN, 0, 0, 0))
        code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in program))
        address = struct.pack("HP", len(program), ctypes.addressof(code))
        self.socket.setsockopt(socket.SOL_SOCKET, ATTACH_FILTER, address)


def _handshakes(family: Family) -> Iterator[list[Test]]:
    yield [Test(BYTE, PROTOCOL_OFFSET[family], TCP), Test(TRANSPORT_BYTE, FLAGS_OFFSET, SYN | RST, HAS_BITS)]
    for kind in ERROR_TYPES[family]:
        yield [Test(BYTE, PROTOCOL_OFFSET[family], ICMP[family]), Test(TRANSPORT_BYTE, 0, kind)]


def _data(symptom: Symptom) -> Iterator[list[Test]]:
    """Select the packets between the client and the server's port, as they are before NAT."""
    family = symptom.family
    is_tcp = symptom.transport == "tcp"
    protocol = Test(BYTE, PROTOCOL_OFFSET[family], TCP if is_tcp else UDP)
    offsets = SOURCE_OFFSET[family], DESTINATION_OFFSET[family]
    address, (request, reply) = (
        (symptom.destination, offsets[::-1]) if symptom.source is None else (symptom.source, offsets)
    )
    for address_offset, port_offset in ((request, PORT_OFFSET), (reply, SOURCE_PORT_OFFSET)):
        port = [Test(TRANSPORT_HALF, port_offset, symptom.port)]
        words = struct.iter_unpack("!I", address.to_bytes(ADDRESS_BITS[family] // 8))
        host = [Test(WORD, address_offset + 4 * index, word) for index, (word,) in enumerate(words)]
        # UDP has no handshake to follow through NAT, so either half is enough.
        alternatives = [port + host] if is_tcp else [port, host]
        yield from ([protocol, *tests] for tests in alternatives)


def _mute(family: Family, words: Collection[int]) -> list[Instruction]:
    """Return code that discards the packets with these pairs of ports, unless they start or end a connection."""
    code = [(TRANSPORT_WORD, 0, 0, SOURCE_PORT_OFFSET)]
    code += [step for word in words for step in ((EQUALS, 0, 1, word), (RETURN, 0, 0, 0))]
    is_tcp = [(BYTE, 0, 0, PROTOCOL_OFFSET[family]), (EQUALS, 0, 2, TCP)]
    return (
        [*is_tcp, (TRANSPORT_BYTE, 0, 0, FLAGS_OFFSET), (HAS_BITS, len(code), 0, SYN | FIN | RST), *code]
        if words
        else []
    )


def _clauses(clauses: list[list[Test]], size: int = HEADER_BYTES + CLASSIFIED_BYTES) -> list[Instruction]:
    """Return code that passes ``size`` bytes of a packet if all tests of a clause hold."""
    code: list[Instruction] = []
    for tests in clauses:
        for index, test in enumerate(tests):
            to_next_clause = 2 * (len(tests) - index) - 1
            code += [(test.load, 0, 0, test.offset), (test.comparison, 0, to_next_clause, test.value)]
        code.append((RETURN, 0, 0, size))
    return code


def _compile(family: Family, code: list[Instruction]) -> list[Instruction]:
    """Return code that runs ``code`` for the packets of one family."""
    body: list[Instruction] = [(CONSTANT_HEADER_SIZE, 0, 0, 40)]
    if family == 4:
        body = [(HALF, 0, 0, 6), (HAS_BITS, 0, 1, FRAGMENT_OFFSET), (RETURN, 0, 0, 0), (IPV4_HEADER_SIZE, 0, 0, 0)]
    body += [*code, (RETURN, 0, 0, 0)]
    return [(WORD, 0, 0, ETHERTYPE), (EQUALS, 1, 0, ETHERTYPES[family]), (JUMP, 0, 0, len(body)), *body]
