from __future__ import annotations

from meshnet.diagnosis.checks.listener import check_listeners
from tests.unit.diagnosis.observed_pods import ISTIO, WEBAPP, pod_with, socket


def test_healthy() -> None:
    assert not list(check_listeners(pod_with()))


def test_wrong_port_finding_names_both_ports() -> None:
    (finding,) = check_listeners(pod_with(ISTIO, socket(15001), socket(15016)))
    assert (finding.kind, finding.family) == ("wrong-port", 4)
    assert "15006" in finding.summary and "15016" in finding.details[0]
    assert finding.culprit is not None and finding.culprit.chain == "ISTIO_INBOUND"


def test_no_proxy_at_all() -> None:
    findings = list(check_listeners(pod_with(ISTIO, socket(8080, WEBAPP))))
    assert [finding.kind for finding in findings] == ["no-proxy", "no-proxy"]


def test_bound_to_loopback() -> None:
    loopback = 0x7F000001
    (finding,) = check_listeners(pod_with(ISTIO, socket(15001, address=loopback), socket(15006, address=loopback)))
    assert finding.kind == "listener-address" and "bound to loopback only" in finding.summary


def test_outbound_listener_must_accept_localhost() -> None:
    pod_address = 0xC0000202  # 192.0.2.2
    (finding,) = check_listeners(pod_with(ISTIO, socket(15001, address=pod_address), socket(15006)))
    assert finding.details[0] == "outbound traffic is redirected to localhost"
