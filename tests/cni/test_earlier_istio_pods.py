"""Earlier releases wrote fewer rules for Istio's proxy. Repair must not take their pods for drifted."""

import pytest

from meshnet.cni.plugin.traffic import treats_traffic_differently
from meshnet.core.model.plan import without_record
from meshnet.core.model.spec import Inbound
from meshnet.core.reconciler.session import Session
from meshnet.core.spec.load import load_data
from tests.cni.istio_validation import connected_pod as connected_pod
from tests.netns.rigging.shell import run


def istio_spec(mode, cidr):
    inbound = {"mode": mode, "originalSource": False, "validationPort": 15002}
    outbound = {"excludeCidrs": [cidr], "excludePorts": [3306]}
    fields = {"inbound": inbound, "outbound": outbound, "interfaces": {"guest": ["vm0"]}, "dns": {"capture": "all"}}
    return load_data({"families": ["ipv4"], **fields}, "test")


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "is_starting"), [("redirect", True), ("tproxy", False)])
def test_rules_without_the_exceptions_still_count_as_the_spec(connected_pod, monkeypatch, mode, is_starting):
    spec = istio_spec(mode, "10.0.0.0/8")
    with monkeypatch.context() as patch, Session(connected_pod.ref, "iptables-nft") as session:
        patch.setattr(Inbound, "has_istio_proxy", False)
        session.apply_plan(without_record(session.compile(spec)))
    with Session(connected_pod.ref, "iptables-nft") as session:
        assert session.preview(spec).differences
        assert not treats_traffic_differently(session, spec, is_starting)
        assert treats_traffic_differently(session, istio_spec(mode, "11.0.0.0/8"), is_starting)


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["iptables-nft", "nftables"])
def test_only_a_pod_from_0_6_0_may_lack_the_rules_for_localhost(connected_pod, monkeypatch, backend):
    spec = load_data({"families": ["ipv4"], "inbound": {"validationPort": 15002}}, "test")
    with monkeypatch.context() as patch, Session(connected_pod.ref, backend) as session:
        patch.setattr(Inbound, "may_have_localhost_endpoints", False)
        session.apply_plan(without_record(session.compile(spec)))
    with Session(connected_pod.ref, backend) as session:
        assert not treats_traffic_differently(session, spec)
        assert session.apply(spec).changes.differences
    for _ in range(2):
        run(connected_pod, "ip", "rule", "del", "from", "127.0.0.0/8")
    with Session(connected_pod.ref, backend) as session:
        assert treats_traffic_differently(session, spec)
