from __future__ import annotations

import fcntl
import json
import os
import shutil
from pathlib import Path
from typing import Any

import pytest

from meshnet.cni.install import installer as module
from meshnet.cni.install import node_files
from meshnet.cni.install.agents import Agent
from meshnet.cni.install.trial import BrokenPluginError
from meshnet.core.model.errors import BusyError, NotReady, PermissionMissing
from tests import conformance
from tests.clock import patch_time
from tests.prerequisites import ROOT, available
from tests.unit.cni.nodes import CONFLIST, FOLDER_ENTRY, PLUGIN, Node

SAMPLES_DIR = conformance.FOLDER / "cni-conflist"
SINGLE_PLUGIN_CONF = '{"cniVersion": "0.4.0", "name": "n", "type": "bridge"}\n'
COPY = "10-a.by-meshnet.conflist"


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


@pytest.mark.conformance
@pytest.mark.parametrize("name", sorted(path.name for path in SAMPLES_DIR.glob("*")) or ["absent"])
def test_uninstall_restores_every_sample_file(node: Node, name: str) -> None:
    shutil.copy(SAMPLES_DIR / name, node.conf_dir / name)
    before = node.content()
    try:
        assert node.installer.install().entry_steps
    except NotReady as error:
        assert name in str(error)
        assert node.content() == before
        return
    assert not node.installer.install().entry_steps
    assert not node.installer.install().entry_steps
    list_name = min(node.conf_dir.glob("*.conf*")).name
    assert node.plugin_types(list_name).count("meshnet-cni") == 1
    assert node.plugin_types(list_name)[-1] == "meshnet-cni"
    node.installer.uninstall()
    assert node.content() == before
    node.installer.uninstall()
    assert node.content() == before


def test_first_file_by_name_is_changed(node: Node) -> None:
    node.put("20-b.conflist", CONFLIST)
    node.put("10-a.conflist", CONFLIST)
    node.put("05-notes.txt", "no network")
    node.installer.install()
    assert node.plugin_types("10-a.conflist")[-1] == "meshnet-cni"
    assert node.plugin_types("20-b.conflist") == ["bridge"]


def test_broken_first_file_is_not_skipped(node: Node) -> None:
    """The runtime will use the first file as soon as it is complete."""
    node.put("10-a.conflist", CONFLIST[:20])
    node.put("20-b.conflist", CONFLIST)
    before = node.content()
    with pytest.raises(NotReady):
        node.installer.install()
    assert node.content() == before


def test_mode_and_owner_are_kept(node: Node) -> None:
    path = node.put("10-a.conflist", CONFLIST)
    path.chmod(0o640)
    if available(ROOT):
        os.chown(path, 12, 34)
    before = path.stat()
    node.installer.install()
    after = path.stat()
    assert (after.st_mode, after.st_uid, after.st_gid) == (before.st_mode, before.st_uid, before.st_gid)
    node.installer.uninstall()
    restored = path.stat()
    assert (restored.st_mode, restored.st_uid, restored.st_gid) == (before.st_mode, before.st_uid, before.st_gid)


def test_a_single_plugin_file_stays_and_its_copy_follows_it(node):
    original = node.put("10-a.conf", SINGLE_PLUGIN_CONF)
    node.put("10-a.conflist", CONFLIST)
    before = node.content()
    assert "install again after that file changes" in node.installer.install().notices[0]
    assert min(node.content()) == COPY and node.content().items() > before.items()
    original.write_text(SINGLE_PLUGIN_CONF.replace("bridge", "ptp"))
    node.installer.install()
    assert node.plugin_types(COPY) == ["ptp", "meshnet-cni"]
    original.write_text("{")
    with pytest.raises(NotReady):
        node.installer.install(allow_partial=True)
    assert node.plugin_types(COPY) == ["ptp", "meshnet-cni"]
    original.unlink()
    (node.conf_dir / "10-a.conflist").unlink()
    with pytest.raises(NotReady):
        node.installer.install(allow_partial=True)
    assert node.content() == {}


def convert_as_0_5_0(node, extra=""):
    node.put("10-a.conf.before-meshnet", SINGLE_PLUGIN_CONF)
    plugins = f'{SINGLE_PLUGIN_CONF.strip()},\n{extra}{{"type": "meshnet-cni", "interception": {{}}}}'
    node.put("10-a.conflist", f'{{"cniVersion": "0.4.0", "name": "n", "plugins": [\n{plugins}\n]}}\n')


@pytest.mark.parametrize("upgrades", [False, True])
@pytest.mark.parametrize("history", ["renamed", "interrupted", "recreated"])
def test_a_file_that_an_earlier_release_renamed_gets_its_name_back(node, history, upgrades):
    convert_as_0_5_0(node)
    text = SINGLE_PLUGIN_CONF.replace("bridge", "ptp") if history == "recreated" else SINGLE_PLUGIN_CONF
    if history != "renamed":
        node.put("10-a.conf", text)
    if history == "interrupted":
        (node.conf_dir / "10-a.conf.before-meshnet").unlink()
    if upgrades:
        node.installer.install()
        assert sorted(node.content()) == [COPY, "10-a.conf"]
        assert node.plugin_types(COPY) == [json.loads(text)["type"], "meshnet-cni"]
    node.installer.uninstall()
    assert node.content() == {"10-a.conf": text.encode()}


@pytest.mark.parametrize("step_count", range(4))
def test_an_upgrade_can_be_killed_after_any_step(node, step_count):
    convert_as_0_5_0(node)
    for step in node.installer.plan().entry_steps[:step_count]:
        node_files.execute_step(step)
    assert node.plugin_types(min(name for name in node.content() if "before" not in name))[-1] == "meshnet-cni"
    node.installer.install()
    node.installer.uninstall()
    assert node.content() == {"10-a.conf": SINGLE_PLUGIN_CONF.encode()}


def test_generated_list_with_a_foreign_plugin_is_kept(node: Node) -> None:
    convert_as_0_5_0(node, '{"type": "other"},\n')
    assert [step.path for step in node.installer.install().steps] == [str(node.conf_dir / FOLDER_ENTRY)]
    node.installer.uninstall()
    assert sorted(os.listdir(node.conf_dir)) == ["10-a.conflist"]
    assert node.plugin_types("10-a.conflist") == ["bridge", "other"]


def test_failed_write_leaves_the_file_unchanged(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.put("10-a.conflist", CONFLIST)

    def raise_disk_full(fd: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(module.os, "fsync", raise_disk_full)
    with pytest.raises(module.ToolError, match="No space"):
        node.installer.install()
    assert node.content() == {"10-a.conflist": CONFLIST.encode()}


def make_build_dir(directory: Path, text: str) -> str:
    """Create a fake plugin build whose binary contains ``text``, and return its path."""
    path = directory / "packed"
    (path / "lib").mkdir(parents=True, exist_ok=True)
    (path / "meshnet-cni").write_text(PLUGIN + text)
    (path / "meshnet-cni").chmod(0o755)
    (path / "lib" / "a").write_text("a")
    (path / "link").unlink(missing_ok=True)
    (path / "link").symlink_to("lib/a")
    return str(path)


def test_binary_is_installed_first_and_removed_last(tmp_path: Path) -> None:
    node = Node(tmp_path, build_dir=make_build_dir(tmp_path, "one"))
    node.put("10-a.conflist", CONFLIST)
    node.installer.install()
    copied, _, added = node.logged
    assert copied.startswith("copy meshnet-cni") and added.startswith("add meshnet-cni to network n in ")
    node.logged.clear()
    node.installer.uninstall()
    assert node.logged[0].startswith("remove meshnet-cni from ")
    assert os.listdir(node.bin_dir) == []


def test_partial_install_updates_the_binary_without_a_network(tmp_path: Path) -> None:
    """A runtime may still be using the binary while the configuration is temporarily missing."""
    node = Node(tmp_path, build_dir=make_build_dir(tmp_path, "one"))
    with pytest.raises(NotReady):
        node.installer.install()
    assert not node.bin_dir.exists()
    with pytest.raises(NotReady):
        node.installer.install(allow_partial=True)
    assert (node.bin_dir / "meshnet-cni").read_text() == PLUGIN + "one"


def test_missing_binary_blocks_the_install(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.put("10-a.conflist", CONFLIST)
    (node.bin_dir / "meshnet-cni").unlink()
    with pytest.raises(NotReady, match=r"plugin binary .*/meshnet-cni not found") as caught:
        node.installer.install()
    assert "--packed" in caught.value.hint
    assert node.plugin_types("10-a.conflist") == ["bridge"]


def test_wrong_binary_directory_blocks_the_install(tmp_path: Path) -> None:
    """Debian's containerd looks for plugins only in /usr/lib/cni."""
    node = Node(tmp_path, build_dir=make_build_dir(tmp_path, "one"))
    node.put("10-a.conflist", CONFLIST)
    (node.root / "etc/containerd").mkdir(parents=True)
    (node.root / "etc/containerd/config.toml").write_text('[plugins.cri.cni]\nbin_dir = "/usr/lib/cni"\n')
    with pytest.raises(NotReady, match="looks for plugins in /usr/lib/cni instead of") as caught:
        node.installer.install()
    assert caught.value.hint == "pass --binaries /usr/lib/cni to install the plugin there"
    node.bin_dir.mkdir(parents=True)
    (node.bin_dir / "bridge").touch()
    assert node.installer.install().entry_steps


def test_files_that_a_power_cut_emptied_are_written_again(tmp_path: Path) -> None:
    node = Node(tmp_path, build_dir=make_build_dir(tmp_path, "one"))
    node.put("10-a.conflist", CONFLIST)
    node.installer.install()
    (node.bin_dir / "meshnet-cni").resolve().with_name("lib").joinpath("a").write_text("")
    assert node.installer.install().support_steps
    assert (node.bin_dir / "meshnet-cni").resolve().with_name("link").read_text() == "a"
    assert not node.installer.install().changed


def test_install_recovers_from_a_kill_while_copying(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A containerised agent always has the same pid, so temporary names must not depend on it."""
    node = Node(tmp_path, build_dir=make_build_dir(tmp_path, "one"))
    node.put("10-a.conflist", CONFLIST)
    copytree = shutil.copytree

    def simulate_kill(*arguments: Any, **extra: Any) -> None:
        copytree(*arguments, **extra)
        raise SystemExit

    for _ in range(2):
        monkeypatch.setattr(shutil, "copytree", simulate_kill)
        with pytest.raises(SystemExit):
            node.installer.install()
        assert node.plugin_types("10-a.conflist") == ["bridge"]
    monkeypatch.undo()
    assert node.installer.install().entry_steps
    assert len(os.listdir(node.bin_dir)) == 2


def test_binary_is_kept_if_an_entry_cannot_be_removed(tmp_path: Path) -> None:
    node = Node(tmp_path, build_dir=make_build_dir(tmp_path, "one"))
    path = node.put("10-a.conflist", CONFLIST)
    node.installer.install()
    path.write_text(path.read_text()[:-5])
    with pytest.raises(NotReady, match="cannot remove meshnet-cni from"):
        node.installer.uninstall()
    assert (node.bin_dir / "meshnet-cni").exists()


def test_a_plan_changes_nothing(tmp_path: Path) -> None:
    node = Node(tmp_path, build_dir=make_build_dir(tmp_path, "one"))
    node.put("10-a.conflist", CONFLIST)
    plan = node.installer.plan()
    assert [step.path for step in (*plan.support_steps, *plan.entry_steps)] == [
        str(node.bin_dir),
        str(node.conf_dir / FOLDER_ENTRY),
        str(node.conf_dir / "10-a.conflist"),
    ]
    assert (node.bin_dir.exists(), node.content()) == (False, {"10-a.conflist": CONFLIST.encode()})
    node.installer.install()
    before = node.content()
    plan = node.installer.plan_removal()
    assert len(plan.support_steps) == 3 and len(plan.entry_steps) == 2
    assert node.content() == before


def test_permission_error_suggests_root(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.put("10-a.conflist", CONFLIST)

    def deny_permission(*_: object) -> None:
        raise PermissionError(13, "Permission denied", "/etc/cni")

    monkeypatch.setattr(module, "execute_step", deny_permission)
    with pytest.raises(PermissionMissing, match="cannot change /etc/cni") as caught:
        node.installer.install()
    assert caught.value.hint == "run this command as root"


def test_upgrade_keeps_the_previous_version(tmp_path: Path) -> None:
    node = Node(tmp_path, build_dir=make_build_dir(tmp_path, "one"))
    node.put("10-a.conflist", CONFLIST)
    directories = set()
    for text in ("one", "one", "two", "three"):
        make_build_dir(tmp_path, text)
        node.installer.install()
        assert (node.bin_dir / "meshnet-cni").read_text() == PLUGIN + text
        assert (node.bin_dir / "meshnet-cni").resolve().with_name("link").read_text() == "a"
        directories.add((node.bin_dir / "meshnet-cni").readlink().parent)
    assert len(directories) == 3
    assert len(os.listdir(node.bin_dir)) == 3


def test_kubeconfig_is_updated_when_the_token_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    account = tmp_path / "account"
    account.mkdir()
    node = Node(tmp_path, service_account_dir=str(account))
    node.put("10-a.conflist", CONFLIST)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "fd00::1")
    with pytest.raises(NotReady, match="token"):
        node.installer.install()
    (account / "token").write_text("first\n")
    (account / "ca.crt").write_text("certificate")
    node.installer.install()
    path = node.conf_dir / "meshnet-cni.kubeconfig"
    assert path.stat().st_mode & 0o777 == 0o600
    data = json.loads(path.read_text())
    assert data["users"][0]["user"]["token"] == "first"
    assert data["clusters"][0]["cluster"]["server"] == "https://[fd00::1]:443"
    entry = json.loads((node.conf_dir / "10-a.conflist").read_text())["plugins"][-1]
    assert entry["kubernetes"] == {"kubeconfig": "/etc/cni/net.d/meshnet-cni.kubeconfig"}
    assert entry["capabilities"] == {"io.kubernetes.cri.pod-annotations": True}
    (account / "token").write_text("second")
    assert not node.installer.install().entry_steps
    assert json.loads(path.read_text())["users"][0]["user"]["token"] == "second"
    node.installer.uninstall()
    assert node.content() == {"10-a.conflist": CONFLIST.encode()}


def test_running_agent_blocks_the_uninstall(tmp_path: Path) -> None:
    node = Node(tmp_path, build_dir=make_build_dir(tmp_path, "one"))
    node.put("10-a.conflist", CONFLIST)
    agent = Agent(str(node.conf_dir))
    assert agent.try_to_lead()
    node.installer.install()
    with pytest.raises(NotReady, match="would install the plugin again"):
        node.installer.uninstall()
    assert node.plugin_types("10-a.conflist")[-1] == "meshnet-cni"
    agent.resign()
    node.installer.uninstall()
    assert node.content() == {"10-a.conflist": CONFLIST.encode()}


def test_concurrent_reinstall_keeps_the_binary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node(tmp_path, build_dir=make_build_dir(tmp_path, "one"))
    node.put("10-a.conflist", CONFLIST)
    node.installer.install()
    patch_time(monkeypatch, "sleep", lambda _: node.installer.install())
    with pytest.raises(NotReady, match="has just reinstalled meshnet-cni"):
        node.installer.uninstall()
    assert (node.bin_dir / "meshnet-cni").read_text() == PLUGIN + "one"


def test_running_version_is_not_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node(tmp_path, build_dir=make_build_dir(tmp_path, "one"))
    node.put("10-a.conflist", CONFLIST)
    node.installer.install()
    first = (node.bin_dir / "meshnet-cni").resolve().parent
    lock_fd = os.open(first, os.O_RDONLY)
    fcntl.flock(lock_fd, fcntl.LOCK_SH)
    for text in ("two", "three", "four"):
        make_build_dir(tmp_path, text)
        node.installer.install()
    assert first.exists()
    assert len(os.listdir(node.bin_dir)) == 4
    monkeypatch.setattr(node_files, "MAX_PLUGIN_RUN_SECONDS", 0.01)
    with pytest.raises(BusyError, match="still running"):
        node.installer.uninstall()
    os.close(lock_fd)
    node.installer.uninstall()
    assert os.listdir(node.bin_dir) == []


def test_waiting_for_a_network_logs_once_and_ends_on_time(node, monkeypatch):
    pauses = []
    patch_time(monkeypatch, "sleep", pauses.append)
    patch_time(monkeypatch, "monotonic", lambda: sum(pauses))
    with pytest.raises(NotReady):
        node.installer.install_with_retry(2)
    assert sum(pauses) == 2
    assert node.logged == [f"waiting: {node.conf_dir} has no CNI network yet"]


def test_a_blocked_preview_promises_nothing(tmp_path):
    assert Node(tmp_path, build_dir=make_build_dir(tmp_path, "one")).installer.plan().steps == ()


def test_a_broken_build_is_neither_activated_nor_kept(tmp_path):
    node = Node(tmp_path, build_dir=make_build_dir(tmp_path, "\nexit 1"))
    node.put("10-a.conflist", CONFLIST)
    with pytest.raises(BrokenPluginError):
        node.installer.install()
    assert os.listdir(node.bin_dir) == []


def test_a_plugin_that_broke_is_noticed_and_gets_no_entry(node):
    node.put("10-a.conflist", CONFLIST)
    before = node.installer.fingerprint()
    (node.bin_dir / "meshnet-cni").write_text("#!/bin/sh\nexit 1")
    assert node.installer.fingerprint() != before
    with pytest.raises(BrokenPluginError):
        node.installer.install()
    assert node.plugin_types("10-a.conflist") == ["bridge"]


def test_a_copy_goes_when_another_network_replaces_its_original(node):
    original = node.put("10-a.conf", SINGLE_PLUGIN_CONF)
    node.installer.install()
    original.unlink()
    node.put("20-b.conflist", CONFLIST)
    node.installer.install()
    assert list(node.content()) == [".meshnet-agent", "20-b.conflist", FOLDER_ENTRY]


def test_an_agents_whole_life_leaves_no_file_open(tmp_path):
    node = Node(tmp_path, build_dir=make_build_dir(tmp_path, "one"))
    node.put("10-a.conflist", CONFLIST)
    old, new = (Agent(str(node.conf_dir)) for _ in range(2))
    for step in (old.try_to_lead, node.installer.install, new.try_to_lead, new.resign, old.try_to_lead, old.resign):
        step()
    node.installer.uninstall()
    assert any("containers that are still starting" in line for line in node.logged)
    assert [fd for fd in Path("/proc/self/fd").iterdir() if fd.resolve().is_relative_to(tmp_path)] == []
