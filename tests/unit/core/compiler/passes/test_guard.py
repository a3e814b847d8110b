from __future__ import annotations

from meshnet.core.rules.extensions.conntrack import in_state
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.verdicts import Drop
from tests.unit.core.compiler.compiling import ids, ids_containing, program
from tests.unit.core.compiler.passes.compare import added_rule_ids, find_rule

DNS = "dns: {capture: all}\n"
EXCLUDED = DNS + "interfaces: {exclude: [eth9, tun+]}\n"


def test_excluded_interfaces_come_first_in_every_chain():
    compiled = program(EXCLUDED + "inbound: {originalSource: false}\n")  # the proxy's own zone comes before them
    for entry in compiled.entries:
        direction = "in" if entry.hook == "PREROUTING" else "out"
        assert ids(compiled, entry.table, entry.rule.target.chain)[0] == f"{direction}.guard.interfaces"
    assert {entry.table for entry in compiled.entries} == {"raw", "mangle", "nat"}
    assert find_rule(EXCLUDED, "nat.out.guard.interfaces").matches == (Interface("out", ("eth9", "tun+")),)
    assert find_rule(EXCLUDED, "mangle.in.guard.interfaces").matches == (Interface("in", ("eth9", "tun+")),)
    assert find_rule(EXCLUDED, "nat.out.guard.interfaces").origin == "interfaces.exclude"


def test_single_excluded_interface_is_named_in_the_rule_id():
    actual = find_rule("interfaces: {exclude: [eth9]}\n", "nat.out.guard.eth9")
    assert (actual.matches, actual.origin) == ((Interface("out", ("eth9",)),), "interfaces.exclude[0]")


def test_no_interface_excluded():
    assert not ids_containing(program(DNS), "guard.eth")


def test_invalid_packets_are_dropped_only_on_request():
    assert added_rule_ids("", "dropInvalid: true\n") == ["mangle.in.guard.invalid"]
    actual = find_rule("dropInvalid: true\n", "mangle.in.guard.invalid")
    assert (actual.matches, actual.target) == ((in_state("INVALID"),), Drop())


def test_older_connections_get_entries_instead_of_a_nat_rule():
    sparing, taking = program(""), program("enrol: any-segment\n")
    assert ids(sparing, "nat", "MESHNET_OUT") == ids(taking, "nat", "MESHNET_OUT")
    assert (sparing.keeps_older, taking.keeps_older) == (True, False)
