from __future__ import annotations

import pytest

from meshnet.core.model.marks import Mark
from meshnet.core.rules.extensions.connmark import SaveMark
from meshnet.core.rules.extensions.conntrack import in_direction
from meshnet.core.rules.extensions.mark import has_mark
from meshnet.core.rules.extensions.protocol import TCP
from tests.unit.core.compiler.compiling import ids_containing, program
from tests.unit.core.compiler.passes.compare import added_rule_ids, find_rule


@pytest.mark.parametrize("mode", ["redirect", "tproxy"])
def test_rules_in_both_modes(mode):
    inbound = f"inbound: {{mode: {mode}, originalSource: %s}}\n"
    added = added_rule_ids(inbound % "false", inbound % "true")
    assert "raw.out.clash.zone-tcp" in added
    assert {name for name in added if ".out." in name and "clash" not in name and "early" not in name} == {
        "mangle.out.original-source.save",
        "mangle.out.original-source.done",
        "mangle.out.original-source.restore",
        "nat.out.original-source.done",
    }


def test_only_replies_get_the_mark_back():
    actual = find_rule("", "mangle.out.original-source.restore")
    assert in_direction("REPLY") in actual.matches


def test_custom_mark_is_saved_with_its_mask():
    body = "marks: {inbound: 0x10, outbound: 0x20, mask: 0xff}\n"
    actual = find_rule(body, "mangle.out.original-source.save")
    assert actual.matches == (TCP, has_mark(Mark(0x10, 0xFF)))
    assert actual.target == SaveMark(0xFF, 0xFF)


def test_no_rules_without_inbound_interception():
    assert not ids_containing(program("inbound: {mode: none}\n"), "original-source")
