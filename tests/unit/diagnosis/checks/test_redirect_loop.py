from __future__ import annotations

from meshnet.diagnosis.checks.redirect_loop import check_redirect_loops
from meshnet.diagnosis.samples import simulate_connections, simulate_sidecar_packets
from meshnet.model.value import replace
from meshnet.rules.conversation import SidecarBehaviour
from tests.unit.diagnosis.contexts import PLAIN_SIDECAR, REDIRECT_RULES, context


def run_check(text: str, sidecar: SidecarBehaviour = PLAIN_SIDECAR):
    check_context = context(text, sidecar)
    return list(
        check_redirect_loops(
            check_context, tuple(simulate_connections(check_context)), tuple(simulate_sidecar_packets(check_context))
        )
    )


def test_correct_rules_have_no_loop() -> None:
    assert run_check(REDIRECT_RULES) == []


def test_sidecar_that_is_not_exempt_loops() -> None:
    """Both the connections that it forwards and those that it opens itself loop."""
    forwarded, originated = run_check(REDIRECT_RULES, replace(PLAIN_SIDECAR, uid=7, gid=7))
    for finding in (forwarded, originated):
        assert finding.kind == "loop" and finding.culprit is not None and finding.steps
        assert (finding.culprit.table, finding.culprit.chain, finding.culprit.number) == ("nat", "OUT", 4)
        assert "--uid-owner 7" in finding.fix and "before rule 4 of nat OUT" in finding.fix
    assert "own connection is redirected back" in forwarded.details[0]
    assert "redirected back to the sidecar" in originated.details[0]


def test_only_dns_queries_loop() -> None:
    text = REDIRECT_RULES.replace(
        "-A OUT -s 127", "-A OUT -p tcp -m tcp --dport 53 -j REDIRECT --to-ports 15053\n-A OUT -s 127"
    )
    (originated,) = run_check(text)
    assert "its own DNS proxy" in originated.details[0] and ":53/tcp" in originated.details[1]


def test_jump_to_unconditional_redirect_is_blamed() -> None:
    text = REDIRECT_RULES.replace(":OUT -", ":TO - [0:0]\n:OUT -").replace(
        "-A OUT -p tcp -m tcp -j REDIRECT --to-ports 15001", "-A OUT -j TO\n-A TO -p tcp -j REDIRECT --to-ports 15001"
    )
    for finding in run_check(text, replace(PLAIN_SIDECAR, uid=7, gid=7)):
        assert finding.culprit is not None and (finding.culprit.chain, finding.culprit.rule) == ("OUT", "-j TO")


def test_connections_with_same_cause_are_one_finding() -> None:
    text = REDIRECT_RULES.replace("-A OUT -o lo", "-A OUT -p tcp -m tcp --dport 8080 -j RETURN\n-A OUT -o lo")
    forwarded, _ = run_check(text, replace(PLAIN_SIDECAR, uid=7, gid=7))
    assert any("the same way" in line for line in forwarded.details)


def test_sidecar_exempted_by_mark() -> None:
    text = REDIRECT_RULES.replace("-m owner --uid-owner 1337", "-m mark --mark 0x7")
    assert run_check(text, replace(PLAIN_SIDECAR, default_mark=7)) == []
    assert run_check(text)
