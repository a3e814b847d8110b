from __future__ import annotations

import pytest

from meshnet.diagnosis.checks.redirection import check_redirection
from tests.unit.diagnosis.observed_pods import CHAINS, HEAD, INBOUND, ISTIO, OUTBOUND, WEBAPP, pod_with, socket

EMPTY = "*nat\n:OUTPUT ACCEPT [0:0]\nCOMMIT\n*filter\n:INPUT ACCEPT [0:0]\n-A INPUT -j ACCEPT\nCOMMIT\n"


def test_healthy() -> None:
    assert not list(check_redirection(pod_with()))
    assert not list(check_redirection(pod_with(EMPTY, socket(8080, WEBAPP)))), "no mesh, so nothing is missing"


def test_a_proxy_without_rules() -> None:
    (finding,) = check_redirection(pod_with(EMPTY))
    assert (finding.kind, finding.severity) == ("not-redirected", "error")


@pytest.mark.parametrize(("missing", "direction"), [(INBOUND, "inbound"), (OUTBOUND, "outbound")])
def test_only_one_direction_is_redirected(missing: str, direction: str) -> None:
    (finding,) = check_redirection(pod_with(ISTIO.replace(missing, "")))
    assert finding.kind == "half-rules" and finding.summary.startswith(direction)


def test_a_rule_before_the_jump() -> None:
    rules = f"{HEAD}-A PREROUTING -p tcp -j ACCEPT\n{INBOUND}{OUTBOUND}{CHAINS}"
    (finding,) = check_redirection(pod_with(rules))
    assert finding.kind == "earlier-rule" and finding.fix.endswith("iptables -t nat -D PREROUTING 1")
