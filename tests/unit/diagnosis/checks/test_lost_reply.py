from __future__ import annotations

import pytest

from meshnet.diagnosis.checks.lost_reply import check_lost_replies
from meshnet.diagnosis.samples import simulate_connections
from meshnet.model.value import replace
from tests.unit.diagnosis.contexts import ORIGINAL_SOURCE_SIDECAR, REDIRECT_RULES, TPROXY_RULES, context


def run_check(text: str, sidecar=ORIGINAL_SOURCE_SIDECAR, **host_options):
    check_context = context(text, sidecar, **host_options)
    return list(check_lost_replies(check_context, simulate_connections(check_context)))


def without_lines(text: str, fragment: str) -> str:
    return "".join(line for line in text.splitlines(keepends=True) if fragment not in line)


def test_correct_rules_lose_no_replies() -> None:
    assert run_check(TPROXY_RULES) == []
    assert run_check(REDIRECT_RULES, replace(ORIGINAL_SOURCE_SIDECAR, uses_client_address=False, bind=None)) == []


@pytest.mark.parametrize(
    ("fragment", "hint"), [("--restore-mark", "CONNMARK --restore-mark"), ("--save-mark", "CONNMARK --save-mark")]
)
def test_mark_not_saved_or_restored(fragment: str, hint: str) -> None:
    (finding,) = run_check(without_lines(TPROXY_RULES, fragment))
    assert finding.kind == "lost-reply" and "leaves via eth0" in finding.details[0]
    assert hint in finding.fix
    assert finding.steps[-1].interface == "eth0"


def test_missing_policy_rule() -> None:
    (finding,) = run_check(REDIRECT_RULES + without_lines(TPROXY_RULES, "TPROXY"), policy=False)
    assert "ip -4 rule add fwmark 0x539 lookup 133" in finding.fix


def test_a_sidecar_without_a_mark() -> None:
    (finding,) = run_check(REDIRECT_RULES, replace(ORIGINAL_SOURCE_SIDECAR, mark=0))
    assert "SO_MARK" in finding.fix and finding.culprit is None


def test_reply_dropped_by_tproxy() -> None:
    """An external server's reply matches the application's socket, which is not transparent."""
    (finding,) = run_check(without_lines(TPROXY_RULES, "-m socket -j ACCEPT"))
    assert finding.culprit is not None and finding.culprit.number == 6
    assert "--ctdir REPLY" in finding.fix
