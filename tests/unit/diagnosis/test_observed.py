from __future__ import annotations

from meshnet.rules.extensions.nat import Translate
from tests.unit.diagnosis.observed_pods import ENVOY, ISTIO, LISTENERS, WEBAPP, pod_with


def test_interceptions() -> None:
    pod = pod_with()
    redirects = pod.interceptions(4)
    assert {(redirect.direction, redirect.port, redirect.is_tproxy) for redirect in redirects} == {
        ("inbound", 15006, False),
        ("outbound", 15001, False),
    }
    assert all(redirect.hop.rule and isinstance(redirect.hop.rule.target, Translate) for redirect in redirects)
    assert (pod.families, pod.interceptions(6)) == ((4,), ())


def test_proxies_and_applications() -> None:
    pod = pod_with()
    assert (pod.proxies, pod.applications) == ((ENVOY,), (WEBAPP,))


def test_interception_limited_to_one_cidr_and_port() -> None:
    rules = ISTIO.replace("-A ISTIO_OUTPUT -p tcp", "-A ISTIO_OUTPUT -d 10.96.0.0/12 -p tcp -m tcp --dport 9000")
    outbound = next(redirect for redirect in pod_with(rules, *LISTENERS).interceptions(4) if not redirect.inbound)
    assert outbound.trace.hops[0].hook == "OUTPUT" and outbound.port == 15001
