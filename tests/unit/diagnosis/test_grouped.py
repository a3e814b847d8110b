from __future__ import annotations

from meshnet.diagnosis.finding import RuleLocation
from meshnet.diagnosis.grouped import FailureGroup, group_failures
from meshnet.model.value import replace
from meshnet.rules.conversation import SidecarBehaviour
from tests.unit.simulate.pods import inbound_flow

RULE = RuleLocation(4, "nat", "A", 1, "-j DROP")
FAILURE = FailureGroup(inbound_flow(port=80), SidecarBehaviour(), "route_localnet=0", RULE, "redirect loop", ())


def test_first_failure_represents_its_group():
    (group,) = group_failures(
        [FAILURE, replace(FAILURE, flow=inbound_flow(port=81)), None, replace(FAILURE, flow=inbound_flow(port=82))], 1
    )
    assert (group.flow, group.similar_count, group.required_sysctl) == (FAILURE.flow, 2, "")


def test_different_rule_or_identity_starts_new_group():
    others = [
        replace(FAILURE, culprit=None),
        replace(FAILURE, culprit=replace(RULE, number=2)),
        replace(FAILURE, culprit=replace(RULE, table="mangle")),
        replace(FAILURE, sidecar=SidecarBehaviour(7)),
        replace(FAILURE, sidecar=SidecarBehaviour(gid=7)),
    ]
    assert len(group_failures([FAILURE, *others], 1)) == 6


def test_sysctl_is_reported_only_if_failure_depends_on_it():
    assert group_failures([FAILURE], 2)[0].required_sysctl == "route_localnet=0"
    assert group_failures([FAILURE, replace(FAILURE, sysctl="route_localnet=1")], 2)[0].required_sysctl == ""
    assert group_failures([FAILURE], 1)[0].required_sysctl == ""


def test_connection_counts_once_across_sysctls():
    assert group_failures([FAILURE, replace(FAILURE, sysctl="route_localnet=1")], 2)[0].similar_count == 0


def test_details():
    assert FAILURE.details() == (f"example connection: {FAILURE.flow}",)
    assert replace(FAILURE, similar_count=1).details()[1] == "1 other simulated connection fails the same way"
    assert replace(FAILURE, similar_count=2, required_sysctl="x").details()[1:] == (
        "2 other simulated connections fail the same way",
        "only with x",
    )


def test_no_failures():
    assert group_failures([None, None], 2) == []
