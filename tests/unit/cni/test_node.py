"""Loading the plugin's configuration and checking its readiness on a node."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest

from meshnet.cni.install.node import credentials_path, installed_config, parse_entry, parse_spec_fields
from meshnet.cni.install.paths import PROFILES, NodePaths, resolve_paths
from meshnet.cni.install.readiness import why_not_ready
from meshnet.cni.kubernetes import Credentials, load_credentials
from meshnet.core.kernel.process.run import CommandResult
from meshnet.core.model.errors import CniError, MissingToolError, SpecError, ToolError
from tests.unit.cni.nodes import CONFLIST, Node

if TYPE_CHECKING:
    from pathlib import Path


@pytest.fixture
def node(tmp_path: Path) -> Node:
    fake = Node(tmp_path, entry={"kubernetes": {"kubeconfig": "/kubeconfig"}})
    fake.put("10-a.conflist", CONFLIST)
    return fake


def config(node: Node) -> Any:
    return installed_config(node.paths)


def to_json(text: object) -> str:
    return text if isinstance(text, str) else json.dumps(text)


@pytest.mark.parametrize(
    "entry",
    [
        {"interception": {"inbound": {"mode": "redirect"}}},
        {"kubernetes": {}},  # the installer adds the kubeconfig path
        {"kubernetes": {"agent": "mesh/agent"}, "excludeNamespaces": ["a"], "logLevel": "debug"},
    ],
)
def test_valid_entry(entry: dict[str, Any]) -> None:
    assert parse_entry(to_json(entry), "entry.json") == entry


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "empty"),
        ("[]", "a list"),
        ({}, "doesn't say which pods to intercept"),
        ({"interception": {}, "logLevel": "loud"}, "logLevel"),
        ({"intercepton": {}}, "intercepton"),
        ({"interception": {"inbound": {"mode": "sideways"}}}, "inbound.mode"),
        ({"kubernetes": {"agent": "ns/"}}, "kubernetes.agent"),
    ],
)
def test_invalid_entry(text: object, message: str) -> None:
    with pytest.raises(SpecError) as caught:
        parse_entry(to_json(text), "entry.json")
    assert message in "\n".join(caught.value.problems)


def test_interception_in_yaml_or_json() -> None:
    assert parse_spec_fields("dns: {capture: all}", "x") == {"dns": {"capture": "all"}}
    assert parse_spec_fields('{"dns": {"capture": "all"}}', "x") == {"dns": {"capture": "all"}}


@pytest.mark.parametrize("text", ["", "[]", "a: [", "outbond: {}", "a: " + "9" * 5000, "[" * 5000])
def test_invalid_interception(text: str) -> None:
    with pytest.raises(SpecError):
        parse_spec_fields(text, "x")


def test_installed_config_comes_from_the_entry(node: Node) -> None:
    node.installer.install()
    installed = config(node)
    assert (installed.network, installed.version, installed.kubeconfig) == ("n", "0.4.0", "/kubeconfig")


def test_installed_config_fails_without_an_entry(node: Node) -> None:
    with pytest.raises(ToolError, match="doesn't use meshnet-cni"):
        config(node)


@pytest.mark.parametrize("text", [None, "", CONFLIST[:30]])
def test_installed_config_fails_without_a_valid_network(node: Node, text: str | None) -> None:
    (node.conf_dir / "10-a.conflist").unlink()
    if text is not None:
        node.put("10-a.conflist", text)
    with pytest.raises(ToolError, match="cannot load the meshnet-cni configuration"):
        config(node)


def test_invalid_installed_entry_is_reported(node: Node) -> None:
    plugins = [{"type": "bridge"}, {"type": "meshnet-cni", "logLevel": "loud"}]
    text = json.dumps({"cniVersion": "1.0.0", "name": "n", "plugins": plugins})
    node.put("10-a.conflist", text)
    with pytest.raises(CniError, match="logLevel"):
        config(node)


@pytest.mark.parametrize("root", ["/host", ""])
def test_kubeconfig_path_is_relative_to_the_root(node: Node, root: str) -> None:
    node.installer.install()
    assert credentials_path(config(node), root) == f"{root}/kubeconfig"


def test_missing_kubeconfig_is_reported(tmp_path: Path) -> None:
    bare = Node(tmp_path)
    bare.put("10-a.conflist", CONFLIST)
    bare.installer.install()
    with pytest.raises(ToolError, match="has no kubeconfig"):
        credentials_path(config(bare), str(bare.root))


class Plugin:
    """A fake plugin binary that records its invocation and returns ``result``."""

    def __init__(self) -> None:
        self.argv: list[str] = []
        self.config: dict[str, Any] = {}
        self.result: CommandResult | Exception = CommandResult((), 0, "", "")

    def __call__(self, argv: list[str], *, text: str, env: dict[str, str], timeout: float) -> CommandResult:
        assert env["CNI_COMMAND"] == "STATUS"
        assert 0 < timeout < 60
        self.argv, self.config = argv, json.loads(text)
        if isinstance(self.result, Exception):
            raise self.result
        return self.result


@pytest.fixture
def plugin(monkeypatch: pytest.MonkeyPatch) -> Plugin:
    fake = Plugin()
    monkeypatch.setattr("meshnet.cni.install.readiness.run", fake)
    return fake


def test_status_runs_in_a_chroot_with_cni_1_1(node: Node, plugin: Plugin) -> None:
    node.installer.install()
    assert why_not_ready(node.paths) == ""
    assert plugin.argv == ["chroot", str(node.root), "/opt/cni/bin/meshnet-cni"]
    assert (plugin.config["cniVersion"], plugin.config["name"]) == ("1.1.0", "n")


@pytest.mark.parametrize(
    ("result", "message"),
    [
        (CommandResult((), 1, '{"code": 50}', ""), '{"code": 50}'),
        (CommandResult((), 1, "", "no such file"), "no such file"),
        (CommandResult((), 137, "", ""), "137"),
        (MissingToolError("chroot is not installed"), "chroot is not installed"),
        (OSError("no"), "no"),
    ],
)
def test_why_a_node_is_not_ready(node: Node, plugin: Plugin, result: Any, message: str) -> None:
    node.installer.install()
    plugin.result = result
    assert message in why_not_ready(node.paths)


def test_node_without_the_plugin_entry_is_not_ready(node: Node, plugin: Plugin) -> None:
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


def test_status_finds_the_tools_that_k3s_bundles(tmp_path, monkeypatch):
    node = Node(tmp_path)
    paths = resolve_paths("standard", "/opt/cni/bin", PROFILES["k3s"].conf_dir, str(node.root))
    (node.root / paths.conf_dir[1:]).parent.mkdir(parents=True)
    node.put("10-a.conflist", CONFLIST)
    node.installer.install()
    node.conf_dir.rename(paths.mounted_conf_dir)
    monkeypatch.setattr(
        "meshnet.cni.install.readiness.run", lambda *_, env, **__: CommandResult((), 1, env["PATH"], "")
    )
    assert why_not_ready(paths).endswith(":/sbin:/var/lib/rancher/k3s/data/current/bin/aux")


def test_spec_fields_keep_their_types():
    assert parse_spec_fields("dropInvalid: true", "x") == {"dropInvalid": True}


def test_an_entry_that_was_chained_in_multus_s_directory_is_still_found(node):
    node.installer.install()
    assert installed_config(NodePaths(root=str(node.root), multus=True)).network == "n"
