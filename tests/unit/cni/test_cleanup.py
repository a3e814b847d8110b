"""GC with pods that are lists: what it forgets, and whose rules it removes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from meshnet.cni import cleanup
from meshnet.cni.attachments import Attachment, AttachmentStore
from meshnet.cni.config import parse_config
from meshnet.cni.log import Logger
from meshnet.model.errors import CniError, HostNamespaceError, ToolError
from tests.unit.cni.pods import FakePod, Pods

if TYPE_CHECKING:
    from pathlib import Path


class Node:
    """Pods by the name of their container. They all have rules."""

    def __init__(self, folder: Path) -> None:
        self.pods = Pods()
        self._folder = folder
        self.attachments = AttachmentStore(str(folder / "state"))

    def add(self, container: str, network: str = "net") -> FakePod:
        path = f"/{container}"
        pod: FakePod = self.pods.by_path.get(path) or self.pods.add(path)
        pod.rules = ["web"]
        self.attachments.save(Attachment(network, container, "eth0", path, pod.device, pod.inode))
        return pod

    def collect(self, *valid: str, **more: Any) -> None:
        listed = [{"containerID": name, "ifname": "eth0"} for name in valid]
        plain = {"cniVersion": "1.1.0", "name": "net", "interception": {}, "removeRulesOnDelete": True}
        raw = plain | {"stateDir": self.attachments.directory, "cni.dev/valid-attachments": listed} | more
        raw = {key: word for key, word in raw.items() if word is not ...}
        cleanup.collect_garbage(parse_config("GC", raw), Logger("", "debug", str(self._folder / "log")))

    @property
    def containers(self) -> list[str]:
        return sorted(container for container, _ in self.attachments.keys("net"))


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    made = Node(tmp_path)
    monkeypatch.setattr(cleanup, "open_pod_netns", made.pods.open)
    monkeypatch.setattr(cleanup, "run_in_netns", made.pods.run_in_netns)
    return made


def test_what_is_not_listed_is_forgotten_and_only_that(node: Node) -> None:
    first, second = node.add("a"), node.add("b")
    node.collect("b", removeRulesOnDelete=False)
    assert (node.containers, first.rules, second.rules) == (["b"], ["web"], ["web"])


def test_rules_are_removed_if_the_configuration_says_so(node: Node) -> None:
    pods = {name: node.add(name) for name in ("a", "b", "c")}
    node.add("a", network="second")
    node.collect("b")
    assert {name: pod.rules for name, pod in pods.items()} == {"a": ["web"], "b": ["web"], "c": []}
    node.collect(name="second")
    assert pods["a"].rules == []


def test_it_goes_on_after_a_failure_and_doesn_t_repeat_it(node: Node) -> None:
    first, second = node.add("a"), node.add("b")
    first.error = ToolError("no", detail="root:$6$secret:19000")
    with pytest.raises(CniError) as refused:
        node.collect()
    assert (refused.value.code, refused.value.detail) == (100, "a eth0: no")
    assert (second.rules, node.containers) == ([], [])
    node.collect()


def test_a_namespace_whose_path_is_another_pod_s_by_now_is_left_alone(node: Node) -> None:
    pod = node.add("a")
    pod.inode += 1
    node.collect()
    assert (pod.rules, node.containers) == (["web"], [])


@pytest.mark.parametrize("state", [CniError(3, "gone"), CniError(8, "no namespace")])
def test_a_namespace_that_is_gone(node: Node, state: CniError) -> None:
    node.add("a")
    node.pods.by_path["/a"] = state
    node.collect()
    assert node.containers == []


def test_the_node_s_own_namespace_is_never_entered(node: Node) -> None:
    node.add("a")
    node.pods.by_path["/a"] = HostNamespaceError(8, "/a")
    with pytest.raises(CniError, match="can't remove the rules of 1 attachment"):
        node.collect()


def test_a_record_that_can_t_be_read_is_removed(node: Node, tmp_path: Path) -> None:
    node.add("a")
    (path,) = (tmp_path / "state" / "net").iterdir()
    path.write_text("{")
    node.collect()
    assert node.containers == []


def test_a_list_of_null_is_go_s_empty_one(node: Node) -> None:
    node.add("a")
    node.collect(**{"cni.dev/valid-attachments": None})
    assert node.containers == []


@pytest.mark.parametrize("key", ["cni.dev/valid-attachments", "cni.dev/attachments"])
@pytest.mark.parametrize(
    "words", [..., False, 0, "", {}, "one", [1], [{}], [{"containerID": "one"}], [{"containerID": 1, "ifname": "eth0"}]]
)
def test_without_a_list_nothing_is_forgotten(node: Node, key: str, words: object) -> None:
    node.add("a")
    with pytest.raises(CniError) as refused:
        node.collect(**{"cni.dev/valid-attachments": ...} | {key: words})
    assert (refused.value.code, node.containers) == (7, ["a"])
