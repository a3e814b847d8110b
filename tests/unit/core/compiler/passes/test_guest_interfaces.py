from __future__ import annotations

from meshnet.core.model.cidr import parse_cidr
from meshnet.core.rules.extensions.addresses import destination
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.verdicts import Jump
from tests.unit.core.compiler.compiling import ids, ids_containing, program
from tests.unit.core.compiler.passes.compare import added_rule_ids, find_rule

GUEST = "interfaces: {guest: [tap0]}\n"


def test_guest_traffic_is_treated_as_outbound():
    inbound = "inbound: {originalSource: false}\n"
    assert set(added_rule_ids(inbound, inbound + GUEST)) == {
        "mangle.in.vm.client",
        "mangle.in.guest.tap0-done",
        "nat.guest.capture.all",
        "nat.in.guest.tap0",
        "nat.in.guest.tap0-done",
    }


def test_guests_are_matched_by_interface():
    actual = find_rule(GUEST, "nat.in.guest.tap0")
    assert (actual.matches, actual.target) == ((Interface("in", ("tap0",)),), Jump("MESHNET_GUEST"))
    assert actual.origin == "interfaces.guest[0]"


def test_several_guests_are_one_match():
    compiled = program("interfaces: {guest: [tap0, vnet+]}\n")
    expected_ids = ["in.guest.interfaces", "in.guest.interfaces-done"]
    assert [name for name in ids(compiled, "nat", "MESHNET_PRE") if "guest" in name] == expected_ids
    actual = [find_rule for find_rule in compiled.rules() if "in.guest" in find_rule.id]
    assert {find_rule.matches for find_rule in actual} == {(Interface("in", ("tap0", "vnet+")),)}
    assert {find_rule.origin for find_rule in actual} == {"interfaces.guest"}


def test_raw_table_is_used_only_for_dns_capture():
    assert not ids_containing(program(GUEST), "raw.in.")
    assert "raw.in.guest.tap0" in ids_containing(program(GUEST + "dns: {capture: all}\n"), "raw.")


NETWORK = "interfaces: {networks: [{interface: br0, cidrs: [172.17.0.0/16]}]}\n"


def test_traffic_leaving_a_network_is_treated_as_outbound():
    assert set(added_rule_ids("", NETWORK)) == {
        "mangle.in.network.br0-done",
        "nat.guest.capture.all",
        "nat.in.network.br0",
        "nat.in.network.br0-done",
    }
    actual = find_rule(NETWORK, "nat.in.network.br0")
    assert actual.matches == (destination((parse_cidr("172.17.0.0/16"),), negated=True), Interface("in", ("br0",)))
    assert (actual.family, actual.origin) == (4, "interfaces.networks[0]")


def test_dns_rule_comes_before_the_network_rule():
    compiled = program(NETWORK + "dns: {capture: all}\n")
    expected_ids = ["in.network.br0-dns", "in.network.br0", "in.network.br0-done"]
    assert [name for name in ids(compiled, "nat", "MESHNET_PRE") if "network" in name] == expected_ids
    assert [name for name in ids(compiled, "raw", "MESHNET_PRE") if "network" in name] == expected_ids
    assert [name for name in ids(compiled, "mangle", "MESHNET_PRE") if "network" in name] == expected_ids[2:]
    assert not [name for name in ids(compiled, "nat", "MESHNET_PRE", family=6) if "network" in name]


def test_only_captured_queries_inside_a_network_enter_the_guest_chain():
    """Otherwise ``udpPort`` would intercept the other queries."""
    resolver = NETWORK + "outbound: {udpPort: 15001}\ndns: {capture: resolvers, resolvers: [10.96.0.10, '::9']}\n"
    actual = find_rule(resolver, "nat.in.network.br0-dns")
    assert destination((parse_cidr("10.96.0.10"),)) in actual.matches
