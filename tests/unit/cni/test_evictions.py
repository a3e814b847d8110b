"""Which pods are evicted: only those that come again, not too many, and not for ever."""

from __future__ import annotations

from typing import Any

import pytest

from meshnet.cni.evictions import COOLDOWN_SECONDS, Evictor
from tests.cni.api import injected


class Api:
    """Evicts everything except pods with a budget."""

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


def evict(evictions: Evictor, api: Api, *pods: dict[str, Any]) -> list[str]:
    evictions.start_round(pod["metadata"]["uid"] for pod in pods)
    return [evictions.evict(api, pod) for pod in pods]  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("owners", "annotations", "reason"),
    [
        ([], {}, "no controller would create it again"),
        (None, {}, "no controller would create it again"),
        ([{"kind": "Database", "uid": "a"}], {}, "no controller would create it again"),
        ([{"kind": "Node", "uid": "a", "controller": True}], {}, "it is a static pod, which only kubelet can restart"),
        (..., {"kubernetes.io/config.mirror": "a"}, "it is a static pod, which only kubelet can restart"),
        ([{"kind": "Database", "uid": "a"}, {"kind": "StatefulSet", "uid": "b", "controller": True}], {}, ""),
        (..., {}, ""),
    ],
)
def test_only_pods_that_a_controller_creates_again(api: Api, owners: Any, annotations: Any, reason: str) -> None:
    pod = injected(**annotations)
    if owners is not ...:
        pod["metadata"]["ownerReferences"] = owners
    assert evict(Evictor(), api, pod) == [reason]
    assert api.evicted == ([] if reason else ["shop/web/uid-web"])


def test_a_few_at_a_time(api: Api) -> None:
    pods = [injected(name) for name in "abcde"]
    evictions = Evictor(2)
    assert evict(evictions, api, *pods) == ["", "", *["others are deleted first"] * 3]
    assert evict(evictions, api, *pods[2:]) == ["", "", "others are deleted first"]


def test_a_pod_with_a_budget_takes_nobody_s_turn(api: Api) -> None:
    refusal, evicted = evict(Evictor(), api, injected("budget"), injected("web"))
    assert (refusal, evicted) == ("it would violate the pod's disruption budget", "")


def test_a_pod_that_came_instead_is_left_alone_for_an_hour(api: Api) -> None:
    evictions = Evictor(clock=lambda: api.now)
    first, second, successor = injected("a"), injected("b"), injected("c")
    assert evict(evictions, api, first, second) == ["", "others are deleted first"]
    assert evict(evictions, api, second, successor)[0] == ""
    assert evict(evictions, api, successor) == ["it has replaced a deleted pod and isn't intercepted either"]
    api.now = COOLDOWN_SECONDS
    assert evict(evictions, api, successor) == [""]
