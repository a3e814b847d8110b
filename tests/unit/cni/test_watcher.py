from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING, Any

import pytest

from meshnet.cni import watcher
from meshnet.cni.installer import Plan
from meshnet.cni.watcher import TaintRemover, Watcher
from meshnet.model.errors import NotReady, ToolError
from tests.unit.cni.nodes import LIST, Node

if TYPE_CHECKING:
    from pathlib import Path

    from tests.cni.api import FakeApi


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


class Clock:
    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


def test_the_watcher_puts_back_what_is_taken_out_and_backs_off(node: Node) -> None:
    clock, said = Clock(), []
    path = node.put("10-a.conflist", LIST)
    watcher = Watcher(node.installer, said.append, lambda _: False, clock)
    assert watcher.poll()
    writes = []
    for _ in range(600):
        if node.types("10-a.conflist") == ["bridge", "meshnet-cni"]:
            path.write_text(LIST + " " * len(writes))
        clock.now += 1
        if watcher.poll():
            writes.append(clock.now)
    pauses = [later - earlier for earlier, later in pairwise(writes)]
    assert pauses[-1] >= 60
    assert len(writes) < 20
    assert pauses == sorted(pauses)
    clock.now += 1000
    assert watcher.poll()
    path.write_text(LIST)
    clock.now += 1
    assert watcher.poll()


def test_the_watcher_waits_for_a_whole_file_and_says_so_once(node: Node) -> None:
    clock, said = Clock(), []
    watcher = Watcher(node.installer, said.append, lambda _: False, clock)
    for _ in range(3):
        assert not watcher.poll()
        clock.now += 1
    assert len(said) == 1
    node.put("10-a.conflist", LIST[:30])
    for _ in range(3):
        assert not watcher.poll()
        clock.now += 1
    assert (len(said), (node.conf_dir / "10-a.conflist").read_text()) == (2, LIST[:30])
    node.put("10-a.conflist", LIST)
    assert watcher.poll()
    assert node.types("10-a.conflist")[-1] == "meshnet-cni"


def test_what_is_rewritten_right_behind_the_watcher_s_own_writing_is_seen(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = Clock()
    path = node.put("10-a.conflist", LIST)
    install = node.installer.install

    def overtaken(*, partly: bool) -> Plan:
        plan = install(allow_partial=partly)
        path.write_text(LIST)
        return plan

    watcher = Watcher(node.installer, lambda _: None, lambda _: False, clock)
    monkeypatch.setattr(node.installer, "install", overtaken)
    watcher.poll()
    monkeypatch.undo()
    clock.now += 5
    assert watcher.poll()
    assert node.types("10-a.conflist")[-1] == "meshnet-cni"


def test_it_looks_until_it_is_told_to_stop_and_pauses_in_between(node: Node) -> None:
    node.put("10-a.conflist", LIST)
    pauses: list[float] = []

    def wait(seconds: float) -> bool:
        pauses.append(seconds)
        return len(pauses) < 3

    Watcher(node.installer, node.said.append, wait).run()
    assert pauses == [1.0] * 3


def test_what_is_in_place_is_not_read_again(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.put("10-a.conflist", LIST)
    watcher = Watcher(node.installer, node.said.append, lambda _: False, Clock())
    for _ in range(3):
        assert watcher.poll()
    monkeypatch.setattr(node.installer, "install", lambda **_: pytest.fail("nothing has changed"))
    assert watcher.poll()


def test_another_reason_to_wait_is_said_and_the_same_one_is_not(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    said: list[str] = []
    reasons = iter(["a", "a", "b", "a"])

    def refuse(*, partly: bool) -> Plan:
        raise NotReady(next(reasons))

    monkeypatch.setattr(node.installer, "install", refuse)
    watcher = Watcher(node.installer, said.append, lambda _: False, Clock())
    for _ in range(4):
        assert not watcher.poll()
    assert said == ["waiting: a", "waiting: b", "waiting: a"]


def test_a_refusal_of_the_node_is_waited_for_as_well(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.put("10-a.conflist", LIST)
    watcher = Watcher(node.installer, node.said.append, lambda _: False, Clock())

    def refuse(*, partly: bool) -> Plan:
        raise ToolError("no space left")

    monkeypatch.setattr(node.installer, "install", refuse)
    assert not watcher.poll()
    monkeypatch.undo()
    assert watcher.poll()
    assert node.types("10-a.conflist")[-1] == "meshnet-cni"


def test_an_agent_that_is_not_in_charge_changes_nothing(node: Node) -> None:
    reasons: list[Any] = ["another agent", "another agent", OSError("disk full"), ""]

    def standby() -> str:
        reason = reasons.pop(0)
        if isinstance(reason, OSError):
            raise reason
        return str(reason)

    path = node.put("10-a.conflist", LIST)
    said: list[str] = []
    watcher = Watcher(node.installer, said.append, lambda _: False, Clock(), standby)
    for _ in range(3):
        assert not watcher.poll()
        assert path.read_text() == LIST
    assert watcher.poll()
    assert node.types("10-a.conflist")[-1] == "meshnet-cni"
    assert said == ["another agent", "waiting: disk full"]


class Tainted(Node):
    """A ready node whose taint is to be taken off."""

    def __init__(self, folder: Path, api: FakeApi) -> None:
        super().__init__(folder, entry={"kubernetes": {"kubeconfig": "/kubeconfig"}})
        self.put("10-a.conflist", LIST)
        api.nodes["here"] = {"metadata": {"resourceVersion": "7"}, "spec": {"taints": [{"key": "wait"}, {"key": "x"}]}}
        api.kubeconfig(self.root)
        self.installer.install()
        self.said.clear()
        self.taint = TaintRemover("wait", "here", self.paths, self.said.append)


@pytest.fixture
def tainted(tmp_path: Path, api: FakeApi, monkeypatch: pytest.MonkeyPatch) -> Tainted:
    monkeypatch.setattr(watcher, "why_not_ready", lambda _: "")
    return Tainted(tmp_path, api)


def test_a_taint_is_taken_off_once(tainted: Tainted, api: FakeApi) -> None:
    for _ in range(3):
        tainted.taint.poll()
    assert api.nodes["here"]["spec"]["taints"] == [{"key": "x"}]
    assert tainted.said == ["the taint wait is off here"]
    assert len(api.requests) == 2


def test_a_taint_stays_until_the_node_is_ready(tainted: Tainted, api: FakeApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watcher, "why_not_ready", lambda _: "not yet")
    tainted.taint.poll()
    assert api.requests == []


def test_without_a_taint_nobody_is_asked(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watcher, "why_not_ready", lambda _: pytest.fail("asked"))
    TaintRemover("", "", node.paths, node.said.append).poll()


def test_an_entry_that_is_taken_out_meanwhile_does_not_end_the_watch(tainted: Tainted, api: FakeApi) -> None:
    tainted.put("10-a.conflist", LIST)
    for _ in range(3):
        tainted.taint.poll()
    assert len(tainted.said) == 1 and "stays for now" in tainted.said[0]
    tainted.installer.install()
    tainted.taint.poll()
    assert api.nodes["here"]["spec"]["taints"] == [{"key": "x"}]


def test_an_api_that_refuses_is_asked_again_and_told_once(tainted: Tainted, api: FakeApi) -> None:
    api.failing = [403, 403]
    for _ in range(3):
        tainted.taint.poll()
    assert len(tainted.said) == 2
    assert api.nodes["here"]["spec"]["taints"] == [{"key": "x"}]
