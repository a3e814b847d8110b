from __future__ import annotations

from meshnet.diagnosis.checks.identity import check_identities, exempt_ids
from meshnet.model.value import replace
from tests.unit.diagnosis.observed_pods import ENVOY, ISTIO, WEBAPP, pod_with, socket


def test_healthy() -> None:
    pod = pod_with()
    assert not list(check_identities(pod))
    assert exempt_ids(pod, 4) == [("uid", 1337), ("gid", 1337)]


def test_proxy_that_is_not_exempt_loops() -> None:
    proxy = replace(ENVOY, uid=5, gid=5)
    (finding,) = check_identities(pod_with(ISTIO, socket(15001, proxy), socket(15006, proxy)))
    assert finding.kind == "loop" and "run the proxy as uid 1337" in finding.fix


def test_application_in_proxy_group_bypasses_proxy() -> None:
    application = replace(WEBAPP, gid=1337)
    (finding,) = check_identities(pod_with(ISTIO, socket(15001), socket(15006), socket(8080, application)))
    assert finding.kind == "bypass" and "gid 1337" in finding.details[0]
