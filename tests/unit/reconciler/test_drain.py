"""Draining, with a fake namespace whose connections change on each sleep."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import pytest

from meshnet.kernel.conntrack import DESTINATION_TRANSLATED, TCP, UDP, Entry
from meshnet.kernel.netns import CURRENT_NAMESPACE
from meshnet.model.plan import ChainText, ChangeSet, Plan, Receipt, TableText
from meshnet.reconciler import drain as module
from meshnet.reconciler.changes import Changes
from meshnet.reconciler.drain import drain

if TYPE_CHECKING:
    from collections.abc import Iterator

REDIRECT = '-p tcp -m comment --comment "meshnet:in.capture" -j REDIRECT --to-ports 15006'
CAPTURING = Plan((TableText(4, "nat", (ChainText("MESHNET_INBOUND", (REDIRECT,)),), ()),))
OTHER = Plan((TableText(4, "nat", (ChainText("MESHNET_INBOUND", (REDIRECT.replace("15006", "16006"),)),), ()),))


def connection(family: int = 4, port: int = 15006, protocol: int = TCP, state: int = 3) -> Entry:
    return Entry(family, protocol, 80, port, DESTINATION_TRANSLATED, 0, 0, state, b"", b"")  # type: ignore[arg-type]


class Pod:
    """``coming`` lists the connections for each poll, and its last item repeats. ``then`` is applied during a sleep."""

    def __init__(self) -> None:
        self.rules = CAPTURING
        self.coming: list[list[Entry]] = [[]]
        self.then: Plan | None = None
        self.clock = 0.0
        self.pauses = 0
        self.backend, self.reason = "iptables-nft", "requested explicitly"
        self.location, self.notices = CURRENT_NAMESPACE, []

    def __call__(self, *_: object) -> Pod:
        return self

    def __enter__(self) -> Pod:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    @contextmanager
    def entered(self) -> Iterator[None]:
        yield

    def installed_plan(self) -> Plan:
        return self.rules

    def apply_plan(self, plan: Plan) -> Receipt:
        self.rules = plan
        return Receipt(self.backend, ChangeSet((), ("- capture",)))

    def remove(self) -> Receipt:
        self.rules = Plan()
        return Receipt(self.backend, ChangeSet((), ("- all",)))

    def entries(self, family: int) -> list[Entry]:
        result = [entry for entry in self.coming[0] if entry.family == family]
        if family == 6 and len(self.coming) > 1:
            self.coming.pop(0)
        return result

    def sleep(self, seconds: float) -> None:
        self.pauses += 1
        self.clock += seconds
        if self.then is not None:
            self.rules = self.then


@pytest.fixture
def pod(monkeypatch: pytest.MonkeyPatch) -> Pod:
    fake = Pod()
    monkeypatch.setattr(module, "Session", fake)
    monkeypatch.setattr(module.netns, "open_namespace", fake)
    monkeypatch.setattr(module.conntrack, "list_entries", fake.entries)
    monkeypatch.setattr(module.time, "sleep", fake.sleep)
    monkeypatch.setattr(module.time, "monotonic", lambda: fake.clock)
    return fake


def drained(patience: float = 60.0, **more: Any) -> Changes:
    return drain(CURRENT_NAMESPACE, "auto", patience, **more)


def test_rules_are_removed_at_once_without_connections(pod: Pod) -> None:
    result = drained()
    assert (result.left_open, result.superseded, str(result)) == (0, False, "- all")
    assert (pod.rules, pod.pauses) == (Plan(), 0)


def test_new_connections_are_not_intercepted_while_waiting(pod: Pod) -> None:
    pod.coming = [[connection()], []]
    plans: list[Plan] = []
    drained(progress=lambda _: plans.append(pod.rules))
    assert "REDIRECT" not in str(plans)
    assert "meshnet:drained.15006" in str(plans)


@pytest.mark.parametrize("family", [4, 6])
def test_a_connection_of_either_family_is_waited_for(pod: Pod, family: int) -> None:
    pod.coming = [[connection(family)], [connection(family)], []]
    assert drained().left_open == 0
    assert (pod.rules, pod.pauses) == (Plan(), 2)


def test_each_count_is_reported_once(pod: Pod) -> None:
    first, second = connection(4), connection(6)
    pod.coming = [[first, second], [first, second], [first], [first], [first, second], []]
    counts: list[int] = []
    drained(progress=counts.append)
    assert counts == [2, 1, 2]


@pytest.mark.parametrize(
    "other",
    [connection(port=8080), connection(protocol=UDP, state=0), connection(state=0), connection(state=7)],
    ids=["another port", "UDP, which has no end", "none", "TIME_WAIT"],
)
def test_unrelated_connections_are_not_waited_for(pod: Pod, other: Entry) -> None:
    pod.coming = [[other]]
    assert drained().left_open == 0
    assert pod.pauses == 0


def test_remaining_rules_are_kept_after_a_timeout(pod: Pod) -> None:
    pod.coming = [[connection(), connection(6)]]
    result = drained(1.0)
    assert (result.left_open, result.superseded) == (2, False)
    assert "drained" in str(pod.rules)
    assert pod.pauses == 4


def test_zero_timeout_polls_once(pod: Pod) -> None:
    pod.coming = [[connection()]]
    assert (drained(0.0).left_open, pod.pauses) == (1, 0)


def test_second_drain_still_knows_the_ports(pod: Pod) -> None:
    pod.coming = [[connection()]]
    drained(0.0)
    assert drained(0.0).left_open == 1


def test_spec_applied_during_the_drain_is_kept(pod: Pod) -> None:
    pod.coming = [[connection()], []]
    pod.then = OTHER
    result = drained()
    assert (result.superseded, pod.rules) == (True, OTHER)


def test_remove_during_the_drain_is_not_an_error(pod: Pod) -> None:
    pod.coming = [[connection()], []]
    pod.then = Plan()
    assert (drained().superseded, pod.rules) == (False, Plan())


def test_namespace_without_meshnet_rules(pod: Pod) -> None:
    pod.rules = Plan()
    pod.coming = [[connection()]]
    assert (drained().left_open, pod.pauses) == (0, 0)
