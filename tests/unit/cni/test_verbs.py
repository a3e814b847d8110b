"""ADD, CHECK and STATUS with pods that are lists: who gets rules, and what is recorded of them."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest

from meshnet.cni import verbs
from meshnet.cni.attachments import AttachmentStore
from meshnet.cni.config import parse_config
from meshnet.cni.log import Logger
from meshnet.cni.protocol import Request
from meshnet.cni.verbs import HANDLERS
from meshnet.model.errors import BusyError, CniError, ToolError
from tests.unit.cni.pods import FakePod, FakeSession, Pods

if TYPE_CHECKING:
    from pathlib import Path


class Plugin:
    """The verbs with a configuration that keeps its things in the test's folder."""

    def __init__(self, folder: Path, pods: Pods) -> None:
        self._folder = folder
        self._pods = pods
        self.kept = AttachmentStore(str(folder / "state"))
        self.logged: list[str] = []

    def __call__(self, verb: str, container: str = "one", netns: str = "/one", **more: Any) -> Any:
        plain = {
            "cniVersion": "1.1.0",
            "name": "net",
            "interception": {"name": "web"},
            "prevResult": {"cniVersion": "1.1.0", "ips": []},
            "stateDir": str(self._folder / "state"),
        }
        interface = more.pop("interface", "eth0")
        arguments = more.pop("arguments", {})
        raw = {key: word for key, word in (plain | more).items() if word is not ...}
        config = parse_config(verb, raw)
        log = self._folder / "log"
        said = HANDLERS[verb](
            Request(verb, container, netns, interface, arguments), config, Logger("", "debug", str(log))
        )
        self.logged = log.read_text().splitlines() if log.exists() else []
        return json.loads(said) if said else None

    def refused(self, verb: str, *words: str, **more: Any) -> CniError:
        with pytest.raises(CniError) as caught:
            self(verb, *words, **more)
        return caught.value

    @property
    def containers(self) -> list[str]:
        return sorted(container for container, _ in self.kept.keys("net"))


@pytest.fixture
def pods(monkeypatch: pytest.MonkeyPatch) -> Pods:
    made = Pods()
    monkeypatch.setattr(verbs, "open_pod_netns", made.open)
    monkeypatch.setattr(verbs, "run_in_netns", made.run_in_netns)
    monkeypatch.setattr(verbs, "require_mapped_ids", lambda _: None)
    return made


@pytest.fixture
def plugin(tmp_path: Path, pods: Pods) -> Plugin:
    return Plugin(tmp_path, pods)


@pytest.fixture
def one(pods: Pods) -> FakePod:
    return pods.add("/one")


def test_add_writes_keeps_and_hands_the_result_on(plugin: Plugin, one: FakePod) -> None:
    result = {"cniVersion": "1.0.0", "ips": [{"address": "10.0.0.2/24"}], "dns": {}, "x": 1}
    assert plugin("ADD", prevResult=result) == {**result, "cniVersion": "1.1.0"}
    assert one.rules == ["web"]
    found = plugin.kept.find("net", "one", "eth0")
    assert found is not None
    assert (found.netns, found.inode) == ("/one", one.inode)
    assert any("one: a notice" in line for line in plugin.logged)


def test_add_without_a_lock_says_so_in_the_log(plugin: Plugin, one: FakePod, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FakeSession, "missing_lock", "no lock: /run/meshnet/locks: Read-only file system")
    plugin("ADD")
    assert any("debug: one: no lock" in line for line in plugin.logged)


def test_add_in_an_older_version(plugin: Plugin, one: FakePod) -> None:
    result = {"cniVersion": "1.0.0", "ips": [{"address": "10.0.0.2/24"}, {"address": "fd00::2/64"}]}
    said = plugin("ADD", prevResult=result, cniVersion="0.3.1")
    assert [item["version"] for item in said["ips"]] == ["4", "6"]
    assert said["cniVersion"] == "0.3.1"


def test_add_of_a_pod_that_is_not_selected_touches_nothing(plugin: Plugin) -> None:
    arguments = {"K8S_POD_NAMESPACE": "kube-system", "K8S_POD_NAME": "dns"}
    assert plugin("ADD", arguments=arguments, excludeNamespaces=["kube-system"]) == {"cniVersion": "1.1.0", "ips": []}
    assert plugin.containers == []
    assert any("kube-system/dns: not intercepted: excludeNamespaces" in line for line in plugin.logged)


@pytest.mark.parametrize(("error", "code"), [(ToolError("no such table"), 100), (BusyError("at work"), 11)])
def test_add_fails_closed_and_knows_the_attachment(plugin: Plugin, one: FakePod, error: ToolError, code: int) -> None:
    """What was half written has to be found again by GC, also when the runtime never calls DEL."""
    one.error = error
    assert plugin.refused("ADD").code == code
    assert plugin.containers == ["one"]


@pytest.mark.parametrize("verb", ["ADD", "CHECK"])
def test_without_a_result_before_it_nothing_is_done(plugin: Plugin, one: FakePod, verb: str) -> None:
    assert plugin.refused(verb, prevResult=...).code == 7
    assert (one.rules, plugin.containers) == ([], [])


@pytest.mark.parametrize("verb", ["ADD", "CHECK"])
def test_a_namespace_of_another_container_is_refused(plugin: Plugin, one: FakePod, verb: str) -> None:
    plugin("ADD")
    assert plugin.refused(verb, "two").code == 8
    assert one.rules == ["web"]


def test_a_second_interface_of_the_same_container_is_none_of_them(plugin: Plugin, one: FakePod) -> None:
    plugin("ADD")
    plugin("ADD", interface="net1")
    assert plugin.kept.keys("net") == [("one", "eth0"), ("one", "net1")]


def test_an_inode_that_comes_again_under_another_path_is_no_other_container_s(
    plugin: Plugin, one: FakePod, pods: Pods
) -> None:
    plugin("ADD")
    again = pods.add("/two")
    again.inode = one.inode
    plugin("ADD", "two", "/two")
    assert again.rules == ["web"]


def test_check_is_silent_about_what_is_as_it_was(plugin: Plugin, one: FakePod) -> None:
    plugin("ADD")
    assert plugin("CHECK") is None


def test_check_names_every_difference(plugin: Plugin, one: FakePod) -> None:
    plugin("ADD")
    one.drift = ("+ a", "- b")
    error = plugin.refused("CHECK")
    assert (error.code, error.detail) == (101, "+ a\n- b")
    assert "2 differences" in error.message
    one.drift = ("+ a",)
    assert "1 difference " in plugin.refused("CHECK").message


def test_check_shows_the_first_differences_of_a_pod_that_has_many(plugin: Plugin, one: FakePod) -> None:
    plugin("ADD")
    one.drift = ("- \x1b[2J\n" + "x" * 1000,) * 40_000
    lines = plugin.refused("CHECK").detail.split("\n")
    assert (len(lines), lines[-1]) == (51, "and 39950 more")
    assert all(line.isprintable() and len(line) < 410 for line in lines)


def test_check_compares_with_what_was_kept_and_not_with_today_s_words(plugin: Plugin, one: FakePod) -> None:
    plugin("ADD")
    assert plugin("CHECK", interception={"name": "other"}) is None


def test_add_writes_with_the_configured_backend_and_check_looks_where_rules_are(plugin: Plugin, one: FakePod) -> None:
    plugin("ADD", backend="nftables")
    plugin("CHECK", backend="iptables-nft")
    assert one.backends == ["nftables", "auto"]


def test_check_of_an_unknown_pod_decides_anew(plugin: Plugin, one: FakePod) -> None:
    assert plugin.refused("CHECK").detail == "+ rules of web"
    arguments = {"K8S_POD_NAMESPACE": "free", "K8S_POD_NAME": "x"}
    assert plugin("CHECK", arguments=arguments, excludeNamespaces=["free"]) is None


def test_check_of_another_namespace_than_add_s(plugin: Plugin, one: FakePod) -> None:
    plugin("ADD")
    one.inode += 1
    assert plugin.refused("CHECK").code == 8


def test_check_of_a_namespace_that_is_gone(plugin: Plugin, one: FakePod, pods: Pods) -> None:
    plugin("ADD")
    del pods.by_path["/one"]
    assert plugin.refused("CHECK").code == 3


def test_status_is_code_50_with_every_reason(plugin: Plugin, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshnet.cni.readiness.find_readiness_problems", lambda *_: ["no ip", "no table"])
    error = plugin.refused("STATUS", "", "")
    assert (error.code, error.detail) == (50, "no ip\nno table")
    monkeypatch.setattr("meshnet.cni.readiness.find_readiness_problems", lambda *_: [])
    assert plugin("STATUS", "", "") is None
