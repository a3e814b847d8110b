"""The install, ready, watch and uninstall commands, tested with the real plugin binary."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import time
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from tests.cni.api import TOKEN, FakeApi
from tests.cni.binary import CONFLIST, bare_node, packed
from tests.cni.runner import ROOT
from tests.netns.rigging.commands import MESHNET, meshnet
from tests.running import background
from tests.waiting import wait_for_value, wait_until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

__all__ = ["bare_node", "packed"]

SINGLE_PLUGIN_CONF = '{"cniVersion": "0.4.0", "name": "n", "type": "bridge"}\n'


class Node:
    """A bare node. ``with_proc`` is a command prefix that mounts the node's /proc for that command only."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.with_proc = ("unshare", "--mount", "sh", "-ec", 'mount --rbind /proc "$0/proc"; exec "$@"', str(root))
        self.networks = root / "etc/cni/net.d"
        self.networks.mkdir(parents=True)
        (root / "opt/cni/bin").mkdir()
        (root / "opt/cni/bin/meshnet-cni").symlink_to("../meshnet-cni/meshnet-cni")
        self.entry = root.parent / "entry.json"
        self.entry.write_text(json.dumps({"interception": {}, "stateDir": "/run/meshnet-cni", "logFile": "/run/log"}))

    def put(self, name: str, text: str) -> None:
        """Write a network configuration atomically."""
        temp_path = self.root.parent / "half"
        temp_path.write_text(text)
        temp_path.replace(self.networks / name)

    def plugin_types(self, name: str) -> list[str]:
        return [plugin["type"] for plugin in json.loads((self.networks / name).read_text())["plugins"]]

    def pod_plugins(self) -> list[str]:
        return self.plugin_types(min(self.networks.glob("*.conflist")).name)


@pytest.fixture
def node(bare_node: Path) -> Node:
    return Node(bare_node)


def cni(node: Node, *args: str, code: int = 0, entry: bool = False) -> str:
    extra = ("--entry", str(node.entry)) if entry else ()
    result = meshnet("cni", *args, "--root", str(node.root), *extra, prefix=node.with_proc)
    assert result.code == code, result.err
    return result.out + result.err


@pytest.mark.slow
def test_install_ready_uninstall(node: Node, packed: Path) -> None:
    node.put("10-n.conf", SINGLE_PLUGIN_CONF)
    before = {path: path.read_bytes() for path in node.networks.iterdir()}
    assert "doesn't use meshnet-cni" in cni(node, "ready", code=1)
    for output in ("installed", "nothing to do", "nothing to do"):
        assert output in cni(node, "install", "--packed", str(packed), entry=True)
    assert node.plugin_types("10-n.by-meshnet.conflist") == ["bridge", "meshnet-cni"]
    assert (node.root / "opt/cni/bin/meshnet-cni").is_symlink()
    assert "ready" in cni(node, "ready")
    (node.root / "usr/sbin/iptables-nft-restore").unlink()
    (node.root / "usr/sbin/iptables-legacy-restore").unlink()
    assert "iptables" in cni(node, "ready", code=1)
    cni(node, "uninstall")
    assert {path: path.read_bytes() for path in node.networks.iterdir()} == before
    assert not list((node.root / "opt/cni/bin").iterdir())


@pytest.mark.slow
def test_install_waits_for_a_partly_written_network(node: Node) -> None:
    node.put("10-n.conflist", CONFLIST[:40])
    output = cni(node, "install", "--wait", "0.6", entry=True, code=1)
    assert "waiting: " in output and "10-n.conflist" in output
    assert (node.networks / "10-n.conflist").read_text() == CONFLIST[:40]


@pytest.mark.slow
def test_invalid_entry_is_rejected_before_anything_is_written(node: Node) -> None:
    node.put("10-n.conflist", CONFLIST)
    for entry in ("{", "[]", '{"interception": {"inbound": {"mode": "up"}}}', '{"excludeNamespace": []}', "{}"):
        node.entry.write_text(entry)
        cni(node, "install", entry=True, code=2)
    assert (node.networks / "10-n.conflist").read_text() == CONFLIST


@pytest.fixture
def start_watch(node: Node) -> Iterator[Callable[..., subprocess.Popen[str]]]:

    def start(*extra: str) -> subprocess.Popen[str]:
        argv = (*node.with_proc, *MESHNET, "cni", "watch", "--root", str(node.root), "--entry", str(node.entry), *extra)
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        return stack.enter_context(background(argv, stderr=subprocess.PIPE, text=True, env=environment, cwd=ROOT))

    with contextlib.ExitStack() as stack:
        yield start


@pytest.mark.slow
def test_an_agent_is_not_ready_on_an_earlier_installation(node, start_watch, packed, tmp_path, monkeypatch):
    node.put("10-n.conflist", CONFLIST)
    cni(node, "install", entry=True)
    link, ready_file = node.root / "opt/cni/bin/meshnet-cni", tmp_path / "ready"
    earlier = link.readlink()
    broken = tmp_path / "broken"
    broken.mkdir()
    (broken / "meshnet-cni").write_text("not a program")
    ready_file.touch()  # left by a killed agent

    child = start_watch("--packed", str(broken), "--ready-file", str(ready_file))
    assert "waiting" in child.stderr.readline()
    assert link.readlink() == earlier
    assert "ready" in cni(node, "ready")
    assert "earlier installation" in cni(node, "ready", "--ready-file", str(ready_file), code=1)

    monkeypatch.setenv("MESHNET_READY_FILE", str(ready_file))
    start_watch("--packed", str(packed))
    wait_until(ready_file.exists)
    assert link.readlink() != earlier
    assert "ready" in cni(node, "ready", "--ready-file", str(ready_file))


@pytest.mark.slow
def test_watch_restores_an_overwritten_entry(node: Node, start_watch: Callable[..., subprocess.Popen[str]]) -> None:
    child = start_watch()
    assert child.stderr is not None
    assert "waiting" in child.stderr.readline()
    node.put("10-n.conflist", CONFLIST)
    wait_for_value(node.pod_plugins, ["bridge", "meshnet-cni"])
    newer = CONFLIST.replace("bridge", "ptp")
    node.put("10-n.conflist", newer)
    wait_for_value(node.pod_plugins, ["ptp", "meshnet-cni"])
    node.put("05-earlier.conflist", CONFLIST)
    wait_for_value(node.pod_plugins, ["bridge", "meshnet-cni"])
    child.send_signal(signal.SIGTERM)
    _, output = child.communicate(timeout=30)
    assert (child.returncode, "Traceback" in output) == (0, False), output
    node.put("05-earlier.conflist", CONFLIST)
    entry = json.loads((node.networks / "n/zz-meshnet-cni.conf").read_text())
    assert entry["type"] == "meshnet-cni", "the plugin outlasts the agent and the provider's restart"


@pytest.mark.slow
def test_taint_is_removed_once_the_node_is_ready(
    node: Node, packed: Path, start_watch: Callable[..., subprocess.Popen[str]]
) -> None:
    api = FakeApi()
    try:
        taints = [{"key": "example.com/no-mesh"}, {"key": "other"}]
        api.nodes["here"] = {"metadata": {"resourceVersion": "1"}, "spec": {"taints": taints}}
        api.kubeconfig(node.root / "etc")
        path = node.root / "etc/kubeconfig"
        data = json.loads(path.read_text())
        data["users"][0]["user"] = {"token": TOKEN}
        path.write_text(json.dumps(data))
        entry = json.loads(node.entry.read_text()) | {"kubernetes": {"kubeconfig": "/etc/kubeconfig"}}
        node.entry.write_text(json.dumps(entry))
        start_watch("--packed", str(packed), "--remove-taint", "example.com/no-mesh", "--node", "here")
        time.sleep(1.5)
        assert len(api.nodes["here"]["spec"]["taints"]) == 2
        node.put("10-n.conflist", CONFLIST)
        wait_for_value(lambda: [taint["key"] for taint in api.nodes["here"]["spec"]["taints"]], ["other"])
    finally:
        api.close()


@pytest.mark.slow
def test_install_survives_a_kill_at_any_point(node: Node, packed: Path) -> None:
    """A killed install leaves no stray configuration file, and the next install completes the job."""
    node.put("10-n.conflist", CONFLIST)
    argv = (*MESHNET, "cni", "install", "--root", str(node.root), "--entry", str(node.entry), "--packed", str(packed))
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    for pause in (0.15, 0.25, 0.3, 0.35, 0.4, 0.5):
        with background(argv, log=os.devnull, env=environment, cwd=ROOT):
            time.sleep(pause)
        assert [path.name for path in node.networks.glob("*.conf*")] == ["10-n.conflist"]
        assert node.plugin_types("10-n.conflist")[0] == "bridge"
    cni(node, "install", "--packed", str(packed), entry=True)
    assert node.plugin_types("10-n.conflist") == ["bridge", "meshnet-cni"]
    cni(node, "uninstall")
    assert [path.name for path in node.networks.iterdir()] == ["10-n.conflist"]
    assert not list((node.root / "opt/cni/bin").iterdir())
