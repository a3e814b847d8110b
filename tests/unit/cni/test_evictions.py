"""Which pods are evicted, and how evictions are rate-limited."""

from __future__ import annotations

from typing import Any

import pytest

from meshnet.cni.agent.evictions import COOLDOWN_SECONDS, Evictor
from tests.cni.api import injected_pod


class Api:
    """A fake API that evicts every pod except the one named "budget"."""

    def __init__(self) -> None:
        self.evicted: list[str] = []
        self.now = 0.0

    def evict(self, namespace: str, name: str, uid: str) -> str:
        if name == "budget":
            return "it would violate the pod's disruption budget"
        self.evicted.append(f"{namespace}/{name}/{uid}")
        return ""


@pytest.fixture
def api() -> Api:
    return Api()


def evict(evictor: Evictor, api: Api, *pods: dict[str, Any]) -> list[str]:
    evictor.start_round(pod["metadata"]["uid"] for pod in pods)
    return [evictor.evict(api, pod) for pod in pods]  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("owners", "annotations", "reason"),
    [
        ([], {}, "it has no controller to recreate it"),
        (None, {}, "it has no controller to recreate it"),
        ([{"kind": "Database", "uid": "a"}], {}, "it has no controller to recreate it"),
        ([{"kind": "Node", "uid": "a", "controller": True}], {}, "it is a static pod, which only kubelet can restart"),
        (..., {"kubernetes.io/config.mirror": "a"}, "it is a static pod, which only kubelet can restart"),
        ([{"kind": "Database", "uid": "a"}, {"kind": "StatefulSet", "uid": "b", "controller": True}], {}, ""),
        (..., {}, ""),
    ],
)
def test_only_pods_with_a_controller_are_evicted(api: Api, owners: Any, annotations: Any, reason: str) -> None:
    pod = injected_pod(**annotations)
    if owners is not ...:
        pod["metadata"]["ownerReferences"] = owners
    assert evict(Evictor(), api, pod) == [reason]
    assert api.evicted == ([] if reason else ["shop/web/uid-web"])


def test_evictions_are_limited_per_round(api: Api) -> None:
    pods = [injected_pod(name) for name in "abcde"]
    evictor = Evictor(2)
    assert evict(evictor, api, *pods) == ["", "", *["--delete-limit was reached"] * 3]
    assert evict(evictor, api, *pods[2:]) == ["", "", "--delete-limit was reached"]


def test_blocked_eviction_does_not_count_towards_the_limit(api: Api) -> None:
    blocked_reason, success_reason = evict(Evictor(), api, injected_pod("budget"), injected_pod("web"))
    assert (blocked_reason, success_reason) == ("it would violate the pod's disruption budget", "")


def test_replacement_pod_is_exempt_for_an_hour(api: Api) -> None:
    evictor = Evictor(clock=lambda: api.now)
    first, second, successor = injected_pod("a"), injected_pod("b"), injected_pod("c")
    assert evict(evictor, api, first, second) == ["", "--delete-limit was reached"]
    assert evict(evictor, api, second, successor)[0] == ""
    assert evict(evictor, api, successor) == ["it replaces a recently evicted pod that had the same problem"]
    api.now = COOLDOWN_SECONDS
    assert evict(evictor, api, successor) == [""]
