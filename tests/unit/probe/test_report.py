"""The first line claims only what was tested."""

import copy
from dataclasses import replace

import pytest

from meshnet.core.model import value
from meshnet.probe.outcome_kind import Outcome, OutcomeKind
from meshnet.probe.results import ProbeResult, Verification
from meshnet.probe.stage_results import ConnectionResult, FaultKind, ProgramFault, ReachResult, Status, Step
from tests.unit.simulate.pods import inbound_flow

PROBE = ProbeResult("inbound", inbound_flow(), "direct", "inbound.mode", "direct")
PASSED = ConnectionResult(80, "10.0.0.2", "203.0.113.200", Status.PASSED, OutcomeKind.INBOUND_PROXY, "203.0.113.200")
UNTESTED = replace(PASSED, port=81, status=Status.SKIPPED, problem="why")
FAILED = replace(PASSED, port=82, status=Status.FAILED, kind=OutcomeKind.REJECTED, problem="why")
REACHED = ReachResult("db:1", Status.PASSED, Step.PROXY)
GETS_THROUGH = "ok: traffic gets through to port 80, and the application saw the client's address"


@pytest.mark.parametrize(
    ("findings", "line"),
    [
        ({}, "ok: the rules are right"),
        ({"has_stand_ins": True}, "ok: the rules are right; no proxy is running"),
        ({"connections": (PASSED,)}, f"{GETS_THROUGH}; nothing outside the pod was tested"),
        ({"connections": (PASSED,), "destinations": (REACHED,) * 2}, f"{GETS_THROUGH}; the pod reaches db:1"),
        (
            {
                "connections": (PASSED,),
                "attempts": (replace(PASSED, no_remote_client="why"),),
                "destinations": (REACHED,),
            },
            f"{GETS_THROUGH}; no remote client could be tried, because why; the pod reaches db:1",
        ),
        ({"destinations": (REACHED,)}, "ok: the rules are right, and the pod reaches db:1"),
        (
            {"destinations": (REACHED, replace(REACHED, address="fd00::5", status=Status.SKIPPED))},
            "ok: the rules are right, and the pod reaches db:1 over IPv4",
        ),
        (
            {"destinations": (replace(REACHED, status=Status.SKIPPED, problem="why"),)},
            "ok: the rules are right, but db:1 could not be tested: why",
        ),
        (
            {"destinations": (REACHED, ReachResult("db:2", Status.FAILED, Step.LOOKUP, problem="why"))},
            "failed: the pod does not reach db:2: in the lookup, why",
        ),
        ({"connections": (PASSED, UNTESTED)}, "ok: the rules are right, but port 81 could not be tested: why"),
        ({"connections": (PASSED, UNTESTED, FAILED)}, "failed: traffic does not get through: on port 82, why"),
        (
            {"connections": (PASSED,), "program_faults": (ProgramFault(FaultKind.BYPASS, "what", "fix"),)},
            "failed: what",
        ),
    ],
)
def test_first_line(findings, line):
    assert str(Verification((PROBE,), **findings)).splitlines()[0] == line


def test_an_outcomes_kind_decides_and_not_its_message():
    filtered = replace(PROBE, predicted="dropped", observed=Outcome("dropped", OutcomeKind.FILTERED))
    assert not filtered.ok and filtered.observed == "dropped"
    assert copy.deepcopy(filtered).kind is OutcomeKind.FILTERED


def test_a_flow_takes_its_mac_address_under_the_older_name():
    assert value.replace(PROBE.flow, source_mac="02:00:00:00:00:01").mac == "02:00:00:00:00:01"
