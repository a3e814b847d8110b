from __future__ import annotations

from meshnet.diagnosis.finding import RuleLocation
from meshnet.diagnosis.grouped import FailureGroup, group_failures
from meshnet.model.value import replace
from meshnet.rules.conversation import SidecarBehaviour
from tests.unit.simulate.pods import inward

HERE = RuleLocation(4, "nat", "A", 1, "-j DROP")
ONE = FailureGroup(inward(port=80), SidecarBehaviour(), "route_localnet=0", HERE, "it meets itself", ())


def test_calls_that_end_alike_are_one_told_by_the_first():
    (found,) = group_failures([ONE, replace(ONE, flow=inward(port=81)), None, replace(ONE, flow=inward(port=82))], 1)
    assert (found.flow, found.similar_count, found.required_setting) == (ONE.flow, 2, "")


def test_another_place_or_identity_is_another_finding():
    others = [
        replace(ONE, where=None),
        replace(ONE, where=replace(HERE, number=2)),
        replace(ONE, where=replace(HERE, table="mangle")),
        replace(ONE, sidecar=SidecarBehaviour(7)),
        replace(ONE, sidecar=SidecarBehaviour(gid=7)),
    ]
    assert len(group_failures([ONE, *others], 1)) == 6


def test_a_setting_is_told_where_it_decides():
    assert group_failures([ONE], 2)[0].required_setting == "route_localnet=0"
    assert group_failures([ONE, replace(ONE, setting="route_localnet=1")], 2)[0].required_setting == ""
    assert group_failures([ONE], 1)[0].required_setting == ""


def test_the_same_call_under_two_settings_is_one_call():
    assert group_failures([ONE, replace(ONE, setting="route_localnet=1")], 2)[0].similar_count == 0


def test_what_is_said_beside():
    assert ONE.details() == (f"example connection: {ONE.flow}",)
    assert replace(ONE, similar_count=1).details()[1] == "1 other kind of connection fails the same way"
    assert replace(ONE, similar_count=2, required_setting="x").details()[1:] == (
        "2 other kinds of connection fail the same way",
        "only with x",
    )


def test_nothing_went_wrong():
    assert group_failures([None, None], 2) == []
