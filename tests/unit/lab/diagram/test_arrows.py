"""Build sequence diagrams from hand-written packet captures."""

from __future__ import annotations

import struct
from xml.etree import ElementTree

from meshnet.lab.diagram.arrows import Arrow, SidecarTraits, build_arrows
from meshnet.lab.diagram.packets import ACK, PSH, RST, SYN, tcp_packet
from meshnet.lab.report.picture import draw_sequence
from meshnet.lab.runs.zookeeper import is_inbound_election_handshake
from meshnet.lab.testbed.capture import Frame
from meshnet.lab.testbed.topology import ADDRESSES

CLIENT, POD = ADDRESSES["client"][4], ADDRESSES["pod"][4]
TRAITS = SidecarTraits((1386, 1387))


def packet(
    time_ms: int,
    interface: str,
    source: tuple[str, int],
    target: tuple[str, int],
    flags: int,
    *,
    out: bool = False,
    mss: int = 0,
    ack: int = 0,
) -> Frame:
    data = b"x" if flags & PSH else b""
    raw = bytearray(tcp_packet(source[0], target[0], (source[1], target[1]), (time_ms, ack), data))
    raw[33] = flags
    if mss:
        raw[32] = 6 << 4
        raw += struct.pack("!2BH", 2, 4, mss)
        raw[2:4] = struct.pack("!H", len(raw))
    return Frame(interface, time_ms * 1_000_000, out, bytes(12) + b"\x08\x00" + bytes(raw))


def summarise(arrows: list[Arrow]) -> list[tuple[str, str, str, str]]:
    return [(arrow.kind, arrow.source, arrow.target, arrow.interface) for arrow in arrows]


CLIENT_HANDSHAKE = [
    packet(1, "eth0", (CLIENT, 4000), (POD, 80), SYN),
    packet(2, "eth0", (POD, 80), (CLIENT, 4000), SYN | ACK, out=True, mss=1386),
]


def test_a_source_port_that_nat_changed_and_a_client_then_uses():
    frames = [
        *CLIENT_HANDSHAKE,
        packet(3, "lo", (CLIENT, 9936), (POD, 80), SYN),
        packet(4, "lo", (POD, 80), (CLIENT, 56728), SYN | ACK, mss=65495, ack=4),
        packet(5, "lo", (POD, 80), (CLIENT, 56728), PSH | ACK),
        packet(6, "eth0", (CLIENT, 9936), (POD, 80), SYN),
        packet(7, "eth0", (POD, 80), (CLIENT, 9936), SYN | ACK, out=True, mss=1386),
    ]
    arrows, _ = build_arrows(frames, TRAITS)
    assert summarise(arrows)[2:] == [
        ("SYN", "sidecar", "application", "lo"),
        ("SYN-ACK", "application", "sidecar", "lo"),
        ("data", "application", "sidecar", "lo"),
        ("SYN", "client", "sidecar", "eth0"),
        ("SYN-ACK", "sidecar", "client", "eth0"),
    ]
    assert not any(arrow.problem for arrow in arrows)


def test_intercepted_connection_with_original_source() -> None:
    frames = [
        *CLIENT_HANDSHAKE,
        packet(3, "lo", (CLIENT, 4002), (POD, 80), SYN),
        packet(4, "lo", (POD, 80), (CLIENT, 4002), SYN | ACK, mss=1460),
        packet(5, "lo", (CLIENT, 4002), (POD, 80), ACK | PSH),
        packet(6, "eth0", (POD, 80), (CLIENT, 4000), ACK | PSH, out=True),
    ]
    arrows, omitted = build_arrows(frames, TRAITS)
    assert omitted == 0
    assert summarise(arrows) == [
        ("SYN", "client", "sidecar", "eth0"),
        ("SYN-ACK", "sidecar", "client", "eth0"),
        ("SYN", "sidecar", "application", "lo"),
        ("SYN-ACK", "application", "sidecar", "lo"),
        ("data", "sidecar", "application", "lo"),
        ("data", "sidecar", "client", "eth0"),
    ]
    assert not any(arrow.problem for arrow in arrows)


def test_reply_leaving_via_eth0_is_flagged() -> None:
    frames = [
        *CLIENT_HANDSHAKE,
        packet(3, "lo", (CLIENT, 4002), (POD, 80), SYN),
        packet(4, "eth0", (POD, 80), (CLIENT, 4002), SYN | ACK, out=True, mss=1460),
        packet(5, "eth0", (CLIENT, 4002), (POD, 80), RST),
    ]
    arrows, _ = build_arrows(frames, TRAITS)
    assert [arrow.problem for arrow in arrows[:3]] == ["", "", ""]
    assert "leaves via eth0" in arrows[3].problem and arrows[3].source == "application"
    assert "never opened" in arrows[4].problem


def test_loop_is_flagged_and_truncated() -> None:
    frames = list(CLIENT_HANDSHAKE)
    for number in range(200):
        frames.append(packet(10 + 2 * number, "lo", (CLIENT, 5000 + number), (POD, 80), SYN))
        frames.append(packet(11 + 2 * number, "lo", (POD, 80), (CLIENT, 5000 + number), SYN | ACK, mss=1386))
    arrows, omitted = build_arrows(frames, TRAITS)
    assert omitted == 402 - len(arrows) > 300
    assert arrows[2].problem == "the sidecar connects to itself"
    assert (arrows[2].source, arrows[2].target) == ("sidecar", "sidecar")


def test_unanswered_syn_is_flagged() -> None:
    arrows, _ = build_arrows([*CLIENT_HANDSHAKE, packet(3, "lo", (CLIENT, 4002), ("127.0.0.1", 15006), SYN)], TRAITS)
    assert arrows[2].problem == "the sidecar connects to itself, and there is no reply"


def test_connection_to_own_pod_comes_from_application() -> None:
    frames = [
        packet(1, "lo", (POD, 4000), (POD, 80), SYN),
        packet(2, "lo", (POD, 80), (POD, 4000), SYN | ACK, mss=1460),
    ]
    assert summarise(build_arrows(frames, TRAITS)[0]) == [
        ("SYN", "application", "application", "lo"),
        ("SYN-ACK", "application", "application", "lo"),
    ]


def test_no_packets_no_arrows() -> None:
    assert build_arrows([], TRAITS) == ([], 0)


def test_captured_packets_can_be_drawn() -> None:
    arrows, _ = build_arrows([*CLIENT_HANDSHAKE, packet(3, "lo", (CLIENT, 4002), ("127.0.0.1", 15006), SYN)], TRAITS)
    diagram = ElementTree.fromstring(draw_sequence([arrow.data for arrow in arrows], 7, "a <title> & more"))
    labels = " ".join("".join(text.itertext()) for text in diagram.iter("text"))
    assert labels.count("SYN") == 3
    assert "the sidecar connects to itself" in labels


def test_closing_an_outbound_connection_with_a_reset_is_no_problem() -> None:
    frames = [packet(time, "eth0", (POD, 4000), (CLIENT, 53), flags, out=True) for time, flags in enumerate((SYN, RST))]
    assert [arrow.problem for arrow in build_arrows(frames, TRAITS)[0]] == ["", ""]


def test_zookeeper_diagrams_show_only_inbound_election_handshakes() -> None:
    frames = [
        packet(1, "lo", ("127.0.0.6", 4000), (POD, 3888), SYN),
        packet(2, "lo", (POD, 3888), ("127.0.0.6", 4000), SYN | ACK),
        packet(3, "lo", ("127.0.0.1", 4001), ("127.0.0.1", 2181), SYN),
        packet(4, "eth0", (POD, 4002), (CLIENT, 3888), SYN, out=True),
    ]
    assert list(filter(is_inbound_election_handshake, frames)) == frames[:2]


def test_connections_with_the_same_source_port_are_told_apart_by_interface() -> None:
    frames = [
        packet(1, "lo", (POD, 5354), ("127.0.0.1", 15053), SYN),
        packet(2, "eth0", (POD, 5354), (CLIENT, 53), SYN, out=True),
    ]
    lanes = [(arrow.source, arrow.target) for arrow in build_arrows(frames, TRAITS)[0]]
    assert lanes == [("application", "sidecar"), ("sidecar", "client")]


def test_a_sidecar_that_keeps_the_client_port_is_not_drawn_as_a_loop() -> None:
    frames = [
        packet(1, "eth0", (CLIENT, 4000), (POD, 80), SYN),
        packet(2, "eth0", (POD, 80), (CLIENT, 4000), SYN | ACK, out=True, mss=1386),
        packet(3, "lo", (CLIENT, 4000), ("127.0.0.1", 80), SYN),
        packet(4, "lo", ("127.0.0.1", 80), (CLIENT, 4000), SYN | ACK, mss=1460),
    ]
    arrow = build_arrows(frames, TRAITS)[0][2]
    assert (arrow.source, arrow.target, arrow.problem) == ("sidecar", "application", "")


def test_only_the_first_connection_of_an_outbound_loop_is_the_applications():
    def senders(count):
        frames = [packet(n, "lo", (POD, 4000 + n), ("127.0.0.1", 15001), SYN) for n in range(count)]
        arrows, _ = build_arrows(frames, TRAITS)
        return [arrow.source for arrow in arrows]

    assert senders(25) == ["application", *["sidecar"] * 24]


def test_a_request_that_bypasses_the_proxy_comes_from_the_application():
    frames = [
        packet(1, "lo", (POD, 4000), ("127.0.0.1", 4140), SYN),
        packet(2, "eth0", (POD, 4001), (CLIENT, 80), SYN, out=True),
        packet(4, "eth0", (POD, 4002), (CLIENT, 5432), SYN, out=True),
    ]
    arrows, _ = build_arrows(frames, SidecarTraits((), ports=(4140,)), [(0, "api"), (3_000_000, "database")])
    assert [arrow.source for arrow in arrows if arrow.kind == "SYN"] == ["application", "sidecar", "application"]


def test_a_forwarded_packet_is_drawn_once_and_from_outside():
    ends = (("172.30.9.2", 4000), (CLIENT, 80))
    frames = [packet(1, "k6t-eth0", *ends, SYN), packet(1, "eth0", *ends, SYN, out=True)]
    assert summarise(build_arrows(frames, TRAITS)[0]) == [("SYN", "client", "client", "k6t-eth0")]


def test_a_refusal_comes_from_the_application_although_nat_changed_the_port():
    frames = [
        *CLIENT_HANDSHAKE,
        packet(3, "lo", (CLIENT, 9936), (POD, 80), SYN),
        packet(4, "lo", (POD, 80), (CLIENT, 56728), RST | ACK, ack=4),
    ]
    *_, syn, reset = build_arrows(frames, TRAITS)[0]
    assert (reset.source, reset.target, syn.problem) == ("application", "sidecar", "")
