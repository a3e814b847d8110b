"""Example tests. Copy this file anywhere and run it as root: pytest -p meshnet.testing test_pod.py"""

from __future__ import annotations

import pytest

from meshnet.testing import from_client, from_pod

PRESERVE_SOURCE = "inbound: {mode: tproxy, originalSource: true}"
HIDE_SOURCE = "inbound: {mode: tproxy, originalSource: false}"


@pytest.mark.parametrize("family", [4, 6])
def test_the_application_sees_its_client(pod, sidecar, family):
    pod.apply(PRESERVE_SOURCE)
    pod.start_application(port=80)
    sidecar()
    pod.assert_app_sees("client", from_client(family=family))


def test_the_application_sees_the_passthrough_address_without_original_source(pod, sidecar):
    pod.apply(HIDE_SOURCE)
    pod.start_application(port=80)
    sidecar()
    pod.assert_app_sees("passthrough")


def test_outbound_traffic_is_intercepted_except_from_the_sidecar(pod, sidecar):
    pod.apply(PRESERVE_SOURCE)
    sidecar()
    pod.assert_captured(from_pod("remote"), by="outbound-proxy")
    pod.assert_direct(from_pod("remote", uid=1337))


def test_an_excluded_port_bypasses_the_sidecar(pod, sidecar):
    pod.apply("inbound: {mode: redirect, excludePorts: [8080]}")
    pod.start_application(port=80)
    pod.start_application(port=8080)
    sidecar()
    assert pod.who_answers(from_client(80)) == "inbound-proxy"
    assert pod.who_answers(from_client(8080)) == "direct"


def test_a_failed_assertion_shows_the_prediction_and_the_packets(pod, sidecar):
    pod.apply(PRESERVE_SOURCE)
    sidecar()
    with pytest.raises(AssertionError) as caught:
        pod.assert_captured(from_pod("remote", uid=1337))
    assert "predicted by the simulator:" in str(caught.value)
    assert "out.sidecar.uid-1337" in str(caught.value)
    assert "SYN 10.244.9.10" in str(caught.value)
