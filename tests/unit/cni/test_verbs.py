"""ADD, CHECK and STATUS, tested with fake pods."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest

from meshnet.cni.plugin import pod_setup
from meshnet.cni.plugin.attachments import AttachmentStore
from meshnet.cni.plugin.config import parse_config
from meshnet.cni.plugin.log import Logger
from meshnet.cni.plugin.verbs import HANDLERS
from meshnet.cni.protocol import Request
from meshnet.core.model.errors import BusyError, CniError, ToolError
from tests.unit.cni.pods import FakePod, FakeSession, Pods

if TYPE_CHECKING:
    from pathlib import Path


class Plugin:
    """Calls the verb handlers, with state and log in a temporary directory."""

    def __init__(self, directory: Path, pods: Pods) -> None:
        self._directory = directory
        self._pods = pods
        self.store = AttachmentStore(str(directory / "state"))
        self.logged: list[str] = []

    def __call__(self, verb: str, container: str = "one", netns: str = "/one", **extra: Any) -> Any:
        defaults = {
            "cniVersion": "1.1.0",
            "name": "net",
            "interception": {"name": "web"},
            "prevResult": {"cniVersion": "1.1.0", "ips": []},
            "stateDir": str(self._directory / "state"),
        }
        interface = extra.pop("interface", "eth0")
        arguments = extra.pop("arguments", {})
        raw = {key: setting for key, setting in (defaults | extra).items() if setting is not ...}
        config = parse_config(verb, raw)
        log = self._directory / "log"
        reply = HANDLERS[verb](
            Request(verb, container, netns, interface, arguments), config, Logger("", "debug", str(log))
        )
        self.logged = log.read_text().splitlines() if log.exists() else []
        return json.loads(reply) if reply else None

    def expect_error(self, verb: str, *args: str, **extra: Any) -> CniError:
        with pytest.raises(CniError) as caught:
            self(verb, *args, **extra)
        return caught.value

    @property
    def containers(self) -> list[str]:
        return sorted(container for container, _ in self.store.keys("net"))


@pytest.fixture
def pods(monkeypatch: pytest.MonkeyPatch) -> Pods:
    fake = Pods()
    monkeypatch.setattr(pod_setup, "open_pod_netns", fake.open)
    monkeypatch.setattr(pod_setup, "run_in_netns", fake.run_in_netns)
    monkeypatch.setattr(pod_setup, "require_mapped_uids_and_gids", lambda _: None)
    return fake


@pytest.fixture
def plugin(tmp_path: Path, pods: Pods) -> Plugin:
    return Plugin(tmp_path, pods)


@pytest.fixture
def pod(pods: Pods) -> FakePod:
    return pods.add("/one")


def test_add_applies_rules_saves_a_record_and_returns_the_result(plugin: Plugin, pod: FakePod) -> None:
    result = {"cniVersion": "1.0.0", "ips": [{"address": "10.0.0.2/24"}], "dns": {}, "x": 1}
    assert plugin("ADD", prevResult=result) == {**result, "cniVersion": "1.1.0"}
    assert pod.rules == ["web"]
    record = plugin.store.find("net", "one", "eth0")
    assert record is not None
    assert (record.netns, record.inode) == ("/one", pod.inode)
    assert any("one: a notice" in line for line in plugin.logged)


def test_add_logs_a_missing_lock(plugin: Plugin, pod: FakePod, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FakeSession, "lock_warning", "no lock: /run/meshnet/locks: Read-only file system")
    plugin("ADD")
    assert any("debug: one: no lock" in line for line in plugin.logged)


def test_add_in_an_older_version(plugin: Plugin, pod: FakePod) -> None:
    result = {"cniVersion": "1.0.0", "ips": [{"address": "10.0.0.2/24"}, {"address": "fd00::2/64"}]}
    reply = plugin("ADD", prevResult=result, cniVersion="0.3.1")
    assert [item["version"] for item in reply["ips"]] == ["4", "6"]
    assert reply["cniVersion"] == "0.3.1"


def test_add_of_a_pod_that_is_not_selected_touches_nothing(plugin: Plugin) -> None:
    arguments = {"K8S_POD_NAMESPACE": "kube-system", "K8S_POD_NAME": "dns"}
    assert plugin("ADD", arguments=arguments, excludeNamespaces=["kube-system"]) == {"cniVersion": "1.1.0", "ips": []}
    assert plugin.containers == []
    assert any("kube-system/dns: not intercepted: namespace kube-system is listed" in line for line in plugin.logged)


@pytest.mark.parametrize(("error", "code"), [(ToolError("no such table"), 100), (BusyError("at work"), 11)])
def test_failed_add_still_records_the_attachment(plugin: Plugin, pod: FakePod, error: ToolError, code: int) -> None:
    """GC must be able to find a partial ADD, even if the runtime never calls DEL."""
    pod.error = error
    assert plugin.expect_error("ADD").code == code
    assert plugin.containers == ["one"]


@pytest.mark.parametrize("verb", ["ADD", "CHECK"])
def test_prev_result_is_required(plugin: Plugin, pod: FakePod, verb: str) -> None:
    assert plugin.expect_error(verb, prevResult=...).code == 7
    assert (pod.rules, plugin.containers) == ([], [])


@pytest.mark.parametrize("verb", ["ADD", "CHECK"])
def test_a_namespace_of_another_container_is_refused(plugin: Plugin, pod: FakePod, verb: str) -> None:
    plugin("ADD")
    assert plugin.expect_error(verb, "two").code == 8
    assert pod.rules == ["web"]


def test_second_interface_of_the_same_container_is_accepted(plugin: Plugin, pod: FakePod) -> None:
    plugin("ADD")
    plugin("ADD", interface="net1")
    assert plugin.store.keys("net") == [("one", "eth0"), ("one", "net1")]


def test_reused_inode_with_another_path_is_accepted(plugin: Plugin, pod: FakePod, pods: Pods) -> None:
    plugin("ADD")
    second_pod = pods.add("/two")
    second_pod.inode = pod.inode
    plugin("ADD", "two", "/two")
    assert second_pod.rules == ["web"]


def test_check_passes_if_nothing_changed(plugin: Plugin, pod: FakePod) -> None:
    plugin("ADD")
    assert plugin("CHECK") is None


def test_check_names_every_difference(plugin: Plugin, pod: FakePod) -> None:
    plugin("ADD")
    pod.drift = ("+ a", "- b")
    error = plugin.expect_error("CHECK")
    assert (error.code, error.detail) == (101, "+ a\n- b")
    assert "2 differences" in error.message
    pod.drift = ("+ a",)
    assert "1 difference;" in plugin.expect_error("CHECK").message


def test_check_truncates_a_long_list_of_differences(plugin: Plugin, pod: FakePod) -> None:
    plugin("ADD")
    pod.drift = ("- \x1b[2J\n" + "x" * 1000,) * 40_000
    lines = plugin.expect_error("CHECK").detail.split("\n")
    assert (len(lines), lines[-1]) == (51, "and 39950 more")
    assert all(line.isprintable() and len(line) < 410 for line in lines)


def test_check_uses_the_recorded_spec(plugin: Plugin, pod: FakePod) -> None:
    plugin("ADD")
    assert plugin("CHECK", interception={"name": "other"}) is None


def test_add_uses_the_configured_backend_and_check_detects_it(plugin: Plugin, pod: FakePod) -> None:
    plugin("ADD", backend="nftables")
    plugin("CHECK", backend="iptables-nft")
    assert pod.backends == ["nftables", "auto"]


def test_check_without_a_record_decides_like_add(plugin: Plugin, pod: FakePod) -> None:
    assert plugin.expect_error("CHECK").detail == "+ rules of web"
    arguments = {"K8S_POD_NAMESPACE": "free", "K8S_POD_NAME": "x"}
    assert plugin("CHECK", arguments=arguments, excludeNamespaces=["free"]) is None


def test_check_rejects_a_replaced_namespace(plugin: Plugin, pod: FakePod) -> None:
    plugin("ADD")
    pod.inode += 1
    assert plugin.expect_error("CHECK").code == 8


def test_check_of_a_namespace_that_is_gone(plugin: Plugin, pod: FakePod, pods: Pods) -> None:
    plugin("ADD")
    del pods.by_path["/one"]
    assert plugin.expect_error("CHECK").code == 3


def test_failed_status_returns_code_50_and_all_problems(plugin: Plugin, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshnet.cni.plugin.readiness.find_readiness_problems", lambda *_: ["no ip", "no table"])
    error = plugin.expect_error("STATUS", "", "")
    assert (error.code, error.detail) == (50, "no ip\nno table")
    monkeypatch.setattr("meshnet.cni.plugin.readiness.find_readiness_problems", lambda *_: [])
    assert plugin("STATUS", "", "") is None
