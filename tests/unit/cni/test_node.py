"""The plugin on a node: its entry as it is written and found, and whether it works."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest

from meshnet.cni.kubernetes import Credentials, load_credentials
from meshnet.cni.node import credentials_path, installed_config, parse_entry, parse_interception, why_not_ready
from meshnet.kernel.run import CommandResult
from meshnet.model.errors import CniError, MissingToolError, SpecError, ToolError
from tests.unit.cni.nodes import LIST, Node

if TYPE_CHECKING:
    from pathlib import Path


@pytest.fixture
def node(tmp_path: Path) -> Node:
    made = Node(tmp_path, entry={"kubernetes": {"kubeconfig": "/kubeconfig"}})
    made.put("10-a.conflist", LIST)
    return made


def config(node: Node) -> Any:
    return installed_config(node.paths)


def written(text: object) -> str:
    return text if isinstance(text, str) else json.dumps(text)


@pytest.mark.parametrize(
    "entry",
    [
        {"interception": {"inbound": {"mode": "redirect"}}},
        {"kubernetes": {}},  # the kubeconfig's path is the installer's to know
        {"kubernetes": {"agent": "mesh/agent"}, "excludeNamespaces": ["a"], "logLevel": "debug"},
    ],
)
def test_an_entry_that_the_plugin_takes(entry: dict[str, Any]) -> None:
    assert parse_entry(written(entry), "entry.json") == entry


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", "empty"),
        ("[]", "a list"),
        ({}, "nothing says who gets which rules"),
        ({"interception": {}, "logLevel": "loud"}, "logLevel"),
        ({"intercepton": {}}, "intercepton"),
        ({"interception": {"inbound": {"mode": "sideways"}}}, "inbound.mode"),
        ({"kubernetes": {"agent": "ns/"}}, "kubernetes.agent"),
    ],
)
def test_an_entry_that_the_plugin_would_refuse(text: object, said: str) -> None:
    with pytest.raises(SpecError) as refused:
        parse_entry(written(text), "entry.json")
    assert said in "\n".join(refused.value.problems)


def test_the_fields_of_a_spec_in_either_form() -> None:
    assert parse_interception("dns: {capture: all}", "x") == {"dns": {"capture": "all"}}
    assert parse_interception('{"dns": {"capture": "all"}}', "x") == {"dns": {"capture": "all"}}


@pytest.mark.parametrize("text", ["", "[]", "a: [", "outbond: {}", "a: " + "9" * 5000, "[" * 5000])
def test_what_are_no_fields(text: str) -> None:
    with pytest.raises(SpecError):
        parse_interception(text, "x")


def test_the_node_s_configuration_is_that_of_our_entry(node: Node) -> None:
    node.installer.install()
    found = config(node)
    assert (found.network, found.version, found.kubeconfig) == ("n", "0.4.0", "/kubeconfig")


def test_without_our_entry_there_is_none(node: Node) -> None:
    with pytest.raises(ToolError, match="doesn't use meshnet-cni"):
        config(node)


@pytest.mark.parametrize("text", [None, "", LIST[:30]])
def test_without_a_whole_network_there_is_none(node: Node, text: str | None) -> None:
    (node.conf_dir / "10-a.conflist").unlink()
    if text is not None:
        node.put("10-a.conflist", text)
    with pytest.raises(ToolError, match="no network uses meshnet-cni"):
        config(node)


def test_an_entry_that_somebody_spoiled_is_told_in_the_plugin_s_words(node: Node) -> None:
    text = json.dumps({"cniVersion": "1.0.0", "name": "n", "plugins": [{"type": "meshnet-cni", "logLevel": "loud"}]})
    node.put("10-a.conflist", text)
    with pytest.raises(CniError, match="logLevel"):
        config(node)


@pytest.mark.parametrize("root", ["/host", ""])
def test_the_kubeconfig_lies_below_the_root(node: Node, root: str) -> None:
    node.installer.install()
    assert credentials_path(config(node), root) == f"{root}/kubeconfig"


def test_an_entry_without_a_kubeconfig_is_told_so(tmp_path: Path) -> None:
    bare = Node(tmp_path)
    bare.put("10-a.conflist", LIST)
    bare.installer.install()
    with pytest.raises(ToolError, match="has no kubeconfig"):
        credentials_path(config(bare), str(bare.root))


class Plugin:
    """In place of the plugin on the node: what it was called with, and its answer."""

    def __init__(self) -> None:
        self.argv: list[str] = []
        self.asked: dict[str, Any] = {}
        self.ran: CommandResult | Exception = CommandResult((), 0, "", "")

    def __call__(self, argv: list[str], *, text: str, env: dict[str, str], timeout: float) -> CommandResult:
        assert env["CNI_COMMAND"] == "STATUS"
        assert 0 < timeout < 60
        self.argv, self.asked = argv, json.loads(text)
        if isinstance(self.ran, Exception):
            raise self.ran
        return self.ran


@pytest.fixture
def plugin(monkeypatch: pytest.MonkeyPatch) -> Plugin:
    made = Plugin()
    monkeypatch.setattr("meshnet.cni.node.run", made)
    return made


def test_the_plugin_is_asked_on_the_node_in_the_version_that_has_status(node: Node, plugin: Plugin) -> None:
    node.installer.install()
    assert why_not_ready(node.paths) == ""
    assert plugin.argv == ["chroot", str(node.root), "/opt/cni/bin/meshnet-cni"]
    assert (plugin.asked["cniVersion"], plugin.asked["name"]) == ("1.1.0", "n")


@pytest.mark.parametrize(
    ("ran", "said"),
    [
        (CommandResult((), 1, '{"code": 50}', ""), '{"code": 50}'),
        (CommandResult((), 1, "", "no such file"), "no such file"),
        (CommandResult((), 137, "", ""), "137"),
        (MissingToolError("chroot is not installed"), "chroot is not installed"),
        (OSError("no"), "no"),
    ],
)
def test_why_a_node_is_not_ready(node: Node, plugin: Plugin, ran: Any, said: str) -> None:
    node.installer.install()
    plugin.ran = ran
    assert said in why_not_ready(node.paths)


def test_a_node_without_our_entry_is_not_ready(node: Node, plugin: Plugin) -> None:
    assert "doesn't use meshnet-cni" in why_not_ready(node.paths)
    assert plugin.argv == []


def test_in_a_pod_the_agent_uses_its_own_account(node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node.installer.install()
    (tmp_path / "token").write_text("t")
    monkeypatch.setattr("meshnet.cni.kubernetes.SERVICE_ACCOUNT_DIR", str(tmp_path))
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "10.96.0.1")
    monkeypatch.delenv("KUBERNETES_SERVICE_PORT", raising=False)
    (tmp_path / "ca.crt").write_text("authority")
    assert load_credentials(credentials_path(config(node), str(node.root))) == Credentials(
        "https://10.96.0.1:443", "authority", "t"
    )
