"""Law 9: the plugin joins a network without standing between the provider, other installers and the pods."""

import json
import os
from random import Random

import pytest

from meshnet.cni.agent import watcher
from meshnet.cni.install import readiness
from meshnet.cni.install.agents import Agent
from meshnet.cni.install.installer import DesiredState, Installer
from meshnet.cni.install.node import installed_config
from meshnet.cni.install.node_files import Write, execute_step
from meshnet.cni.install.placement import find_paths, find_placement
from meshnet.core.model.errors import NotReady
from tests.unit.cni.drawn_nodes import CHANGES, DrawnNode, assert_network_is_current
from tests.unit.cni.nodes import CONFLIST, FOLDER_ENTRY, PLUGIN, Node

pytestmark = pytest.mark.law(9)
both_runtimes = pytest.mark.parametrize("reads_folders", [True, False])

ORIGINAL = "10-a.conflist"
COPY = "10-a.by-meshnet.conflist"
CILIUM = CONFLIST.replace("bridge", "cilium-cni")
WITH_ENTRY = CONFLIST.replace('"bridge"}', '"bridge"},\n  {"type": "meshnet-cni", "interception": {}}')
SINGLE = '{"cniVersion": "0.4.0", "name": "n", "type": "bridge"}'


def multus(file):
    path = f"/host/etc/cni/net.d/{file}"
    return json.dumps({"cniVersion": "0.4.0", "name": "multus", "type": "multus-shim", "clusterNetwork": path})


class WatchedNode(Node):
    def __init__(self, directory, reads_folders, **extra):
        super().__init__(directory, **extra)
        self.now = 1000.0
        self.reads_folders = reads_folders
        self.install_runtime(reads_folders=reads_folders)
        self.agent = Agent(str(self.conf_dir))
        self.watcher = watcher.Watcher(
            self.installer, self.logged.append, lambda _: False, lambda: self.now, on_contest=self.agent.mark_contest
        )
        self.original = self.put(ORIGINAL, CONFLIST)

    def poll(self, seconds=1):
        self.now += seconds
        return self.watcher.poll()

    def networks(self):
        return [name for name in self.content() if "/" not in name and name.endswith((".conf", ".conflist", ".json"))]

    def pod_plugins(self):
        """Return what the runtime runs for a pod, without the second call of a plugin."""
        network = json.loads(self.content()[min(self.networks())])
        has_folder = self.reads_folders and not network.get("loadOnlyInlinedPlugins")
        folder = sorted((self.conf_dir / network["name"]).glob("*.conf")) if has_folder else []
        plugins = [*network["plugins"], *(json.loads(path.read_text()) for path in folder)]
        return list(dict.fromkeys(plugin["type"] for plugin in plugins))

    def append(self, file, plugin):
        network = json.loads(self.content()[file])
        network["plugins"].append({"type": plugin})
        self.put(file, json.dumps(network))


@pytest.fixture
def node(tmp_path, reads_folders, monkeypatch):
    monkeypatch.setattr(readiness, "try_plugin", lambda _: "")
    node = WatchedNode(tmp_path, reads_folders)
    node.agent.try_to_lead()
    yield node
    node.agent.resign()


@both_runtimes
def test_each_change_of_the_provider_reaches_pods_without_the_agent(node, reads_folders):
    assert node.poll()
    assert (node.original.read_text() == CONFLIST) == reads_folders
    for number in range(2 * watcher.MAX_UNDONE_WRITES):
        node.original.write_text(CONFLIST.replace("bridge", f"provider{number}"))
        assert node.pod_plugins() == [f"provider{number}", *["meshnet-cni"] * reads_folders]
        assert node.poll(0.3)
        assert node.pod_plugins() == [f"provider{number}", "meshnet-cni"]
        assert node.networks() == [ORIGINAL]
    node.agent.resign()
    node.installer.uninstall()
    assert os.listdir(node.conf_dir) == [ORIGINAL]


@both_runtimes
@pytest.mark.parametrize("earlier", [{ORIGINAL: WITH_ENTRY}, {COPY: WITH_ENTRY}], ids=["0.8.0", "0.9.0"])
def test_an_earlier_release_s_entry_moves_without_a_gap(node, earlier, reads_folders):
    for name, text in earlier.items():
        node.put(name, text)
    for step in node.installer.plan().entry_steps:
        execute_step(step)
        assert node.pod_plugins() == ["bridge", "meshnet-cni"]
    assert node.networks() == [ORIGINAL]
    assert node.original.read_text() == (CONFLIST if reads_folders else WITH_ENTRY)


@both_runtimes
@pytest.mark.parametrize("named", [COPY, "10-a.conf"], ids=["its copy", "a file that never existed"])
@pytest.mark.parametrize("has_copy", [True, False])
def test_multus_is_pointed_back_at_the_original(node, named, has_copy):
    node.put("00-multus.conf", multus(named))
    if has_copy:
        node.put(COPY, WITH_ENTRY)
    assert node.poll()
    assert node.content()["00-multus.conf"].decode() == multus(ORIGINAL)
    assert node.networks() == ["00-multus.conf", ORIGINAL]
    assert node.plugin_types(ORIGINAL) == ["bridge", "meshnet-cni"]


@both_runtimes
def test_nothing_changes_while_the_main_network_of_multus_is_absent(node):
    node.put("00-multus.conf", multus(ORIGINAL))
    (node.bin_dir / "multus-shim").write_text("dep\tgithub.com/containernetworking/cni\tv1.3.0")
    assert node.poll() and node.original.read_text() == CONFLIST
    node.original.unlink()
    before = node.content()
    assert not node.poll()
    assert node.content() == before and FOLDER_ENTRY in before


@both_runtimes
def test_the_entry_follows_a_network_that_is_renamed(node):
    node.poll()
    node.put("n/10-other.conf", '{"type": "tuning"}')
    node.original.write_text(CONFLIST.replace('"n"', '"m"'))
    assert node.poll()
    assert node.pod_plugins() == ["bridge", "meshnet-cni"]
    assert [name for name in node.content() if "/" in name] == ["m/zz-meshnet-cni.conf", "n/10-other.conf"]


@both_runtimes
def test_a_restarting_provider_finds_its_folder_again(node):
    os.utime(node.put("99-fallback.conflist", CONFLIST.replace('"n"', '"fallback"')), (0, 0))
    node.poll()
    node.original.unlink()
    for _ in range(2):
        assert node.poll()
        assert FOLDER_ENTRY in node.content()


@both_runtimes
@pytest.mark.parametrize("text", [CONFLIST, SINGLE], ids=["list", "single plugin"])
@pytest.mark.parametrize("other", ["tuning", "istio-cni", "linkerd-cni"])
def test_another_installer_s_plugin_and_ours_both_stay(node, text, other):
    node.original.unlink()
    file = node.put(ORIGINAL if text == CONFLIST else "10-a.conf", text)
    node.poll()
    node.append(min(node.networks()), other)
    before = node.content()
    assert node.poll() == (other == "tuning")
    assert node.content() == before
    assert (f"{other} conflicts" in readiness.why_not_ready(node.paths)) == (other != "tuning")
    file.write_text(
        CONFLIST.replace('"bridge"}', f'"ptp"}}, {{"type": "{other}"}}')
        if text == CONFLIST
        else text.replace("bridge", "ptp")
    )
    node.poll()
    assert sorted(node.pod_plugins()) == sorted(["ptp", other, "meshnet-cni"])


@both_runtimes
def test_a_mesh_that_came_first_keeps_the_plugin_out(node):
    node.append(ORIGINAL, "istio-cni")
    assert not node.poll()
    assert node.pod_plugins() == ["bridge", "istio-cni"]
    assert "istio-cni conflicts" in node.logged[-1] and "istio-cni conflicts" in readiness.why_not_ready(node.paths)


@both_runtimes
def test_cilium_s_setting_is_named_only_while_it_is_the_cause(node, reads_folders):
    node.put(ORIGINAL, CILIUM)
    node.poll()
    node.put(ORIGINAL, CILIUM)  # a restart with cni.exclusive=false
    assert "exclusive" not in readiness.why_not_ready(node.paths)
    for _ in range(600):
        node.poll(0.1)
        if node.original.read_text() != CILIUM:
            node.put(ORIGINAL, CILIUM)
    assert node.installer.entry_writes < watcher.MAX_UNDONE_WRITES + 10
    assert ("cni.exclusive" in readiness.why_not_ready(node.paths)) != reads_folders
    assert sum("cni.exclusive" in line for line in node.logged) == (not reads_folders)
    assert installed_config(node.paths).interception == {}  # repair needs it
    node.poll(watcher.CONTESTED_SECONDS)
    assert node.poll(watcher.SETTLE_SECONDS)
    assert readiness.why_not_ready(node.paths) == ""


@pytest.mark.parametrize("reads_folders", [True])
def test_the_entry_follows_a_change_of_the_runtime(node):
    for reads_folders in (True, False, True):
        node.install_runtime(reads_folders=reads_folders)
        assert node.poll()
        assert node.original.read_text() == (CONFLIST if reads_folders else WITH_ENTRY)


@pytest.mark.parametrize("reads_folders", [True])
@pytest.mark.parametrize(
    "text",
    [
        CONFLIST.replace('"name"', '"loadOnlyInlinedPlugins": true, "name"'),
        CONFLIST.replace('"cniVersion": "0.4.0", ', ""),
        CONFLIST.replace('"name"', '"nerdctlID": "1", "name"'),
    ],
)
def test_a_list_whose_folder_cannot_run_the_plugin_is_edited(tmp_path, reads_folders, text):
    node = WatchedNode(tmp_path, reads_folders, network="n")
    node.put(ORIGINAL, text)
    assert node.poll()
    assert list(node.content()) == [ORIGINAL]
    assert node.plugin_types(ORIGINAL) == ["bridge", "meshnet-cni"]


@both_runtimes
def test_no_entry_is_put_behind_a_link_to_a_folder(node, tmp_path):
    (tmp_path / "elsewhere").mkdir()
    (node.conf_dir / "n").symlink_to(tmp_path / "elsewhere")
    assert node.poll()
    assert os.listdir(tmp_path / "elsewhere") == []
    assert node.plugin_types(ORIGINAL) == ["bridge", "meshnet-cni"]


@pytest.mark.parametrize("was_installed", [True, False])
def test_a_lost_entry_is_restored_before_anything_slow(tmp_path, monkeypatch, was_installed):
    build = tmp_path / "packed"
    build.mkdir()
    (build / "meshnet-cni").write_text(PLUGIN)
    (build / "meshnet-cni").chmod(0o755)
    node = WatchedNode(tmp_path, reads_folders=False, build_dir=str(build))
    if was_installed:
        Installer(DesiredState(node.paths, {"interception": {}}, str(build)), print).install()
    node.poll()
    node.original.write_text(CONFLIST)
    (node.bin_dir / "meshnet-cni").resolve().with_name("stray").touch()
    with monkeypatch.context() as patch:
        patch.setattr("meshnet.cni.install.installer.tree_fingerprint", lambda _: pytest.fail("walked the plugin"))
        patch.setattr("meshnet.cni.install.folder_readers.list_directory", lambda _: pytest.fail("listed processes"))
        assert node.poll()
    assert node.plugin_types(ORIGINAL) == ["bridge", "meshnet-cni"]
    assert node.poll()
    assert not (node.bin_dir / "meshnet-cni").resolve().with_name("stray").exists()


@pytest.mark.parametrize("reads_folders", [True])
@pytest.mark.parametrize(("root", "is_known"), [("node", False), ("pod", True)])
def test_an_older_runtime_that_still_runs_on_the_node_counts(node, tmp_path, root, is_known):
    (tmp_path / "pod").mkdir()
    process = node.root / "proc/7"
    process.mkdir(parents=True)
    (process / "comm").write_text("containerd\n")
    (process / "exe").write_text("disableCheck")
    (process / "root").symlink_to(tmp_path / root)
    assert find_placement(node.paths).folder_readers.runtime == (is_known or os.geteuid() != 0)


@pytest.mark.parametrize("reads_folders", [True])
def test_the_runtime_is_told_after_each_change_of_the_folder(node, monkeypatch):
    told = []
    monkeypatch.setattr(
        "meshnet.cni.install.installer.reload_folders", lambda _: told.append(FOLDER_ENTRY in node.content())
    )
    node.agent.resign()
    node.installer.install()
    node.installer.install()
    assert told == [True]
    node.installer.uninstall()
    assert told[-1] is False


@pytest.mark.parametrize("change", [lambda path: path.write_text("new"), lambda path: path.unlink()])
def test_the_provider_s_change_during_a_write_wins(tmp_path, monkeypatch, change):
    path = tmp_path / ORIGINAL
    path.write_text(CONFLIST)
    monkeypatch.setattr(os, "fsync", lambda _: change(path))
    with pytest.raises(NotReady, match="just modified"):
        execute_step(Write(str(path), WITH_ENTRY, "", before=CONFLIST))
    assert [file.read_text() for file in tmp_path.iterdir()] in ([], ["new"])


@pytest.mark.parametrize("number", range(20))
def test_a_drawn_node_keeps_its_provider_and_the_plugin(tmp_path, number):
    node = DrawnNode(tmp_path, Random(number))
    (node.bin_dir / "meshnet-cni").write_text(PLUGIN)
    (node.bin_dir / "meshnet-cni").chmod(0o755)
    paths = find_paths(node.layout.profile, None, None, str(node.root))
    installer = Installer(DesiredState(paths, {"interception": {}}), print)
    for _ in range(6):
        change = node.random.choice(CHANGES)
        if change == "switch_provider":
            node.stop_multus()  # the model's Multus would restart before the agent has removed the old copy
        getattr(node, change)()
        installer.install()
        assert not installer.plan().changed
        assert_network_is_current(node, node.start_pod())
        node.rewrite_network()
        if not node.multus and min(node.provider).endswith(".conflist"):  # a boot without the agent
            assert_network_is_current(node, node.start_pod())
            assert "meshnet-cni" in [plugin["type"] for plugin in node.start_pod()], json.dumps(node.owned)
    installer.install()
    installer.uninstall()
    assert_network_is_current(node, node.start_pod())
    assert not [path for path in node.root.rglob("*") if "meshnet" in path.name]
