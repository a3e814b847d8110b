from __future__ import annotations

import pytest

from meshnet.model.cidr import parse_cidr
from meshnet.model.ports import PortRange
from meshnet.rules.extensions.addresses import destination
from meshnet.rules.extensions.nat import redirect_to
from meshnet.rules.extensions.protocol import TCP
from meshnet.rules.extensions.track import Track
from tests.unit.compiler.compiling import ids, ids_containing, program
from tests.unit.compiler.passes.compare import rule


def last(outbound: str, family: int = 4) -> list[str]:
    names = ids(program(f"outbound: {{{outbound}}}\n"), "nat", "MESHNET_OUT", family)
    return [name for name in names if name.startswith(("out.loopback", "out.capture"))]


@pytest.mark.parametrize(
    ("outbound", "names"),
    [
        ("cidrs: '*'", ["out.loopback.direct", "out.capture.all"]),
        ("cidrs: [10.0.0.0/8]", ["out.loopback.direct", "out.capture.cidrs"]),
        ("cidrs: [], ports: [80]", ["out.loopback.direct", "out.capture.ports"]),
        ("cidrs: []", []),
        ("cidrs: [], loopbackPorts: [80]", ["out.loopback.ports", "out.loopback.direct"]),
        ("mode: none", []),
        ("cidrs: [127.1.0.0/16]", ["out.loopback.application", "out.loopback.capture", "out.loopback.direct"]),
    ],
)
def test_what_is_captured(outbound, names):
    assert last(outbound) == names


def test_a_loopback_block_of_one_family_is_nothing_to_the_other():
    assert last("cidrs: [127.1.0.0/16]", family=6) == ["out.loopback.direct"]


def test_blocks_lead_to_the_listener():
    found = rule("outbound: {cidrs: [10.0.0.0/8], port: 4000}\n", "nat.out.capture.cidrs")
    assert found.matches == (destination((parse_cidr("10.0.0.0/8"),)), TCP)
    assert found.target == redirect_to(PortRange(4000, 4000))


def test_udp_is_captured_beside_tcp():
    found = program("outbound: {udpPort: 4000, cidrs: [127.1.0.0/16, 10.0.0.0/8], ports: [80]}\n")
    udp = ["out.loopback.capture-udp", "out.capture.ports-udp", "out.capture.cidrs-udp"]
    assert [name for name in ids(found, "nat", "MESHNET_OUT") if name.endswith("-udp")] == udp
    assert rule("outbound: {udpPort: 4000}\n", "nat.out.capture.all-udp").target == redirect_to(PortRange(4000, 4000))


def test_the_sidecar_s_udp_has_a_zone_and_its_answers_have_none():
    spec = "sidecar: {gids: []}\noutbound: {udpPort: 4000}\ndns: {capture: all}\n"
    names = ids(program(spec), "raw", "MESHNET_OUT")
    assert names[:5] == [
        "out.dns.answer-udp",
        "out.dns.answer-tcp",
        "out.udp.answer",
        "out.udp.uid-1337",
        "out.dns.uid-1337",
    ]
    assert rule(spec, "raw.out.udp.uid-1337").target == Track(original_zone=3)
    assert not ids_containing(program("outbound: {udpPort: 4000, mode: none}\n"), "udp")


def test_guests_have_no_loopback():
    made = program("outbound: {cidrs: [127.1.0.0/16, 10.0.0.0/8], ports: [80]}\ninterfaces: {guest: [tap0]}\n")
    assert ids_containing(made, "nat.guest") == ["nat.guest.capture.ports", "nat.guest.capture.cidrs"]
