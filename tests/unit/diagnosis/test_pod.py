"""From settings and rules to a pod that packets can walk through."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from meshnet.diagnosis.packet import Packet
from meshnet.diagnosis.pod import PodSettings, sidecar_behaviour, simulated_host, tproxy_marks
from meshnet.diagnosis.subject import Subject, rules_from_spec, rules_from_text
from meshnet.model.cidr import parse_address
from meshnet.model.errors import UsageError
from meshnet.model.host import Address
from meshnet.model.marks import Mark
from meshnet.rules.iptables import parse_iptables
from meshnet.spec.load import load_text
from tests.unit.cli.commands import HEAD
from tests.unit.simulate.pods import table

if TYPE_CHECKING:
    from meshnet.model.host import Host
    from meshnet.rules.conversation import SidecarBehaviour

NOBODY = Subject("saved", ())
TPROXY = "-A PREROUTING -p tcp -j TPROXY --on-port 15006 --on-ip 0.0.0.0 --tproxy-mark {}"
OWNER = "-A OUTPUT -m owner --{}-owner {} -j RETURN"


def number(text: str) -> int:
    return parse_address(text)[1]


def asked(given: dict[str, Any]) -> tuple[Packet, PodSettings]:
    """The packet and the settings that have these fields."""
    packet = {name: given.pop(name) for name in Packet.__match_args__ if name in given}  # type: ignore[attr-defined]
    return Packet(**packet), PodSettings(**given)


def host(about: Subject = NOBODY, *, route_localnet: bool = False, **given: Any) -> Host:
    return simulated_host(about, *asked({"forward": False} | given), route_localnet=route_localnet)


def addresses(found: Host, link: str = "eth0") -> dict[int, list[tuple[int, int]]]:
    held = found.link(link)
    assert held is not None
    return {family: [(a.number, a.prefix) for a in held.addresses if a.family == family] for family in (4, 6)}


def spec(body: str = "", families: tuple[Any, ...] = (4, 6)) -> Subject:
    return rules_from_spec(load_text(HEAD + body, "pod.yaml"), families)


def saved(*lines: str, name: str = "mangle", family: int = 4) -> Subject:
    return rules_from_text(table(name, *lines), "saved", family)  # type: ignore[arg-type]


def conduct(about: Subject, family: int = 4, **given: Any) -> SidecarBehaviour:
    return sidecar_behaviour(about, *asked(given), family)[0]  # type: ignore[arg-type]


def test_a_pod_has_addresses_of_both_families_that_belong_to_nobody() -> None:
    found = addresses(host())
    assert found == {4: [(number("192.0.2.2"), 24)], 6: [(number("2001:db8::2"), 64)]}


@pytest.mark.parametrize(("given"), [{"dst": "10.0.0.9"}, {"direction": "out", "src": "10.0.0.9"}])
def test_an_end_that_was_named_is_the_pod_s_address(given: dict[str, Any]) -> None:
    found = addresses(host(**given))
    assert found[4] == [(number("10.0.0.9"), 24)]
    assert len(found[6]) == 1


@pytest.mark.parametrize(
    "given",
    [
        {"dst": "127.0.0.1"},
        {"dst": "::1"},
        {"direction": "out", "src": "127.0.0.6"},
        {"direction": "out", "src": "::6"},
        {"dst": "10.0.0.9", "iface": "net1"},
        {"direction": "out", "dst": "10.0.0.9"},
    ],
)
def test_what_is_no_address_of_eth0(given: dict[str, Any]) -> None:
    assert addresses(host(**given))[4] == [(number("192.0.2.2"), 24)]


def test_addresses_that_are_named_stand_with_their_networks() -> None:
    found = host(addresses=("10.0.0.9/16", "net1=10.1.0.9", "eth0=fd00::9/48"), dst="10.0.0.10")
    assert addresses(found) == {4: [(number("10.0.0.9"), 16)], 6: [(number("fd00::9"), 48)]}
    assert addresses(found, "net1")[4] == [(number("10.1.0.9"), 32)]


@pytest.mark.parametrize("word", ["10.0.0.9/33", "fd00::/129", "10.0.0.9/", "x", "eth0=", "10.0.0.9/-1", "10.0.0.9/ 8"])
def test_what_is_no_address(word: str) -> None:
    with pytest.raises(UsageError):
        host(addresses=(word,))


def test_another_interface_has_a_network_of_its_own() -> None:
    found = host(iface="net1")
    assert addresses(found, "net1")[4] != addresses(found)[4]
    assert host(iface="lo").link("lo") is not None
    assert len([link for link in host(iface="lo").links if link.name == "lo"]) == 1


def test_sysctls_are_those_of_the_flags() -> None:
    found = host(route_localnet=True, src_valid_mark=True, forward=True)
    assert all(link.route_localnet and link.src_valid_mark for link in found.links if link.name != "lo")
    assert (found.forwarding_families, host().forwarding_families) == ((4, 6), ())


def test_a_spec_s_own_routing() -> None:
    found = host(spec("families: [ipv4, ipv6]\nrouting: {table: 77}\n"))
    assert {(rule.family, rule.table) for rule in found.policy_rules} == {(4, 77), (6, 77)}
    assert host(spec(), policy_route=False).policy_rules == ()


def test_the_address_that_a_sidecar_binds_is_on_lo() -> None:
    lo = host(spec("families: [ipv6]\ninbound: {mode: redirect, originalSource: false}\n")).link("lo")
    assert lo is not None
    assert Address(6, 6, 128) in lo.addresses


def test_saved_rules_get_the_routing_that_tproxy_s_marks_need() -> None:
    about = saved(TPROXY.format("0x539/0xfff"), TPROXY.format("0x1/0xff"), TPROXY.format("0x539/0xfff"))
    assert tproxy_marks(about.rules[0]) == [Mark(0x539, 0xFFF), Mark(1, 0xFF)]
    found = host(about)
    assert [rule.mark for rule in found.policy_rules] == [Mark(0x539, 0xFFF), Mark(1, 0xFF)]
    assert [route.kind for route in found.routes].count("local") == 1
    assert host(about, policy_route=False).policy_rules == ()
    assert host(saved("-A PREROUTING -j ACCEPT")).policy_rules == ()


def test_a_mark_s_bits_outside_of_its_mask_are_none() -> None:
    assert tproxy_marks(parse_iptables(table("mangle", TPROXY.format("0x1539/0xfff")), 4)) == [Mark(0x539, 0xFFF)]


@pytest.mark.parametrize(("family", "bound"), [(4, "127.0.0.6"), (6, "::6")])
def test_a_spec_s_sidecar(family: int, bound: str) -> None:
    hidden = spec("sidecar: {uids: [7, 8], gids: [9]}\ninbound: {mode: redirect, originalSource: false}\n")
    found = conduct(hidden, family)
    assert (found.uid, found.gid, found.bind, found.uses_client_address) == (7, 9, number(bound), False)
    assert not found.transparent
    kept = conduct(spec("sidecar: {mark: 0x10}\n"), family)
    assert (kept.bind, kept.uses_client_address, kept.mark, kept.default_mark, kept.transparent) == (
        None,
        True,
        0x539,
        16,
        True,
    )


def test_a_sidecar_without_ids_is_root() -> None:
    assert conduct(spec("sidecar: {uids: [], gids: [], mark: 1}\n")).uid == 0


def test_saved_rules_tell_the_sidecar_by_the_owner_that_they_name_first() -> None:
    about = saved(OWNER.format("uid", 7), OWNER.format("gid", 9), OWNER.format("uid", 8), name="nat")
    found = conduct(about)
    assert (found.uid, found.gid, found.bind) == (7, 9, number("127.0.0.6"))
    assert conduct(saved(OWNER.format("uid", 7), name="nat")).gid == 7
    assert (conduct(saved("-A OUTPUT -j ACCEPT", name="nat")).uid, conduct(NOBODY).uid) == (1337, 1337)


@pytest.mark.parametrize(
    ("lines", "mark"),
    [
        ((TPROXY.format("0x10/0xff"), "-A OUTPUT -j CONNMARK --restore-mark"), 0x10),
        (("-A OUTPUT -m connmark --mark 0x20 -j CONNMARK --restore-mark",), 0x20),
        (("-A PREROUTING -m mark --mark 0x30 -j CONNMARK --save-mark",), 0),
    ],
)
def test_rules_that_keep_a_mark_on_the_connection_keep_the_client_s_address(lines: tuple[str, ...], mark: int) -> None:
    found = conduct(saved(*lines))
    assert (found.uses_client_address, found.bind, found.mark) == (True, None, mark)


@pytest.mark.parametrize(
    ("word", "bind", "spoofs", "dials"),
    [
        ("original-source", None, True, None),
        ("passthrough", "127.0.0.6", False, None),
        ("loopback", "127.0.0.6", False, ("127.0.0.1", 8080)),
    ],
)
def test_a_way_of_dialling_that_was_named(word: str, bind: str | None, spoofs: bool, dials: tuple[str, int]) -> None:
    found = conduct(NOBODY, sidecar=word, dport=8080)
    assert (found.bind, found.uses_client_address) == (None if bind is None else number(bind), spoofs)
    assert found.connect_to == (None if dials is None else (number(dials[0]), dials[1]))


def test_ids_of_the_flags_are_the_sidecar_s_but_for_a_packet_that_somebody_sends() -> None:
    assert conduct(NOBODY, uid=5, gid=6).uid == 5
    assert conduct(NOBODY, uid=5, direction="out").uid == 1337
    assert conduct(NOBODY, uid=5, sidecar_uid=7, sidecar_gid=0).uid == 7
    assert conduct(NOBODY, sidecar_gid=0).gid == 0


def test_a_mark_and_ports_of_the_flags() -> None:
    found = conduct(NOBODY, sidecar_mark=0x77, inbound_port=1, outbound_port=2)
    assert (found.mark, found.inbound_port, found.outbound_port) == (0x77, 1, 2)


def test_what_it_was_taken_from_is_said() -> None:
    said = sidecar_behaviour(spec(), Packet(), PodSettings(), 4)[1]
    assert said.endswith("address with mark 0x539 (based on the spec)")
    assert "inferred from the rules" in sidecar_behaviour(NOBODY, Packet(), PodSettings(), 4)[1]
