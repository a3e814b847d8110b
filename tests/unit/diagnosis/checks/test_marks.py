from __future__ import annotations

from meshnet.diagnosis.checks.marks import check_marks
from meshnet.diagnosis.envoy import EnvoyListener
from meshnet.diagnosis.observed import ObservedPod
from meshnet.model.value import replace
from tests.unit.diagnosis.observed_pods import ISTIO, pod_with

MANGLE = """*mangle
:PREROUTING ACCEPT [0:0]
:OUTPUT ACCEPT [0:0]
-A PREROUTING -p tcp -m mark --mark 0x539 -j CONNMARK --save-mark
-A PREROUTING -p tcp -j TPROXY --on-port 15006 --tproxy-mark 0x539/0xffffffff
-A OUTPUT -p tcp -m connmark --mark 0x539 -j CONNMARK --restore-mark
COMMIT
"""


def kinds(pod: ObservedPod) -> list[str]:
    return [finding.kind for finding in check_marks(pod)]


def test_healthy() -> None:
    assert not kinds(pod_with())
    assert not kinds(pod_with(MANGLE + ISTIO))


def test_without_a_policy_rule() -> None:
    pod = pod_with(MANGLE + ISTIO)
    host = replace(pod.network, policy_rules=())
    assert kinds(ObservedPod(replace(pod.loaded_rules, network=host))) == ["no-policy-rule"]


def test_envoy_mark_must_match_rules() -> None:
    subject = pod_with(MANGLE + ISTIO).loaded_rules
    for mark, expected in ((0x539, []), (0x53A, ["envoy-mark"])):
        envoy = (EnvoyListener("in", "0.0.0.0", 15006, original_source=True, mark=mark),)
        assert kinds(ObservedPod(subject, envoy_listeners=envoy)) == expected


def test_collision_with_foreign_marks() -> None:
    """TPROXY's mark has no mask here, so that it overwrites kube-proxy's."""
    assert kinds(pod_with(MANGLE.replace("-A PRE", ":KUBE-MARK-MASQ - [0:0]\n-A PRE", 1) + ISTIO)) == ["mark-collision"]
    masked = MANGLE.replace("0xffffffff", "0xfff").replace("-A PRE", ":KUBE-MARK-MASQ - [0:0]\n-A PRE", 1)
    assert not kinds(pod_with(masked + ISTIO))


def test_duplicate_policy_rule() -> None:
    pod = pod_with(MANGLE + ISTIO)
    duplicates = tuple(replace(item, priority=item.priority - 1) for item in pod.network.policy_rules)
    host = replace(pod.network, policy_rules=pod.network.policy_rules + duplicates)
    assert kinds(ObservedPod(replace(pod.loaded_rules, network=host))) == ["duplicate-rule"]


def test_suggested_mask_avoids_cilium_bits() -> None:
    (finding,) = check_marks(pod_with(MANGLE.replace("-A PRE", ":CILIUM_PRE - [0:0]\n-A PRE", 1) + ISTIO))
    assert "such as 0xff " in finding.fix
