"""Under an agent, no pod misses the plugin while the network's provider rewrites, changes or removes its file."""

import json
from random import Random

import pytest

from meshnet.cni.agent.watcher import PROVIDER_RESTART_SECONDS, Watcher
from meshnet.cni.install.installer import DesiredState, Installer
from meshnet.cni.install.node import installed_config
from meshnet.cni.install.node_files import execute_step
from meshnet.cni.install.placement import find_paths
from tests.unit.cni.drawn_nodes import CHANGES, DrawnNode, assert_network_is_current
from tests.unit.cni.nodes import CONFLIST, PLUGIN, Node

ORIGINAL = "10-a.conflist"
COPY = "10-a.by-meshnet.conflist"


class WatchedNode(Node):
    def __init__(self, directory, **extra):
        super().__init__(directory, is_watched=True, **extra)
        self.now = 1000.0
        self.watcher = Watcher(self.installer, self.logged.append, lambda _: False, lambda: self.now)
        self.original = self.put(ORIGINAL, CONFLIST)

    def poll(self, seconds=1):
        self.now += seconds
        return self.watcher.poll()

    def pod_plugins(self):
        return self.plugin_types(min(self.content()))

    def install_by_hand(self):
        Installer(DesiredState(self.paths, {"interception": {"dropInvalid": True}}), print).install()


@pytest.fixture
def node(tmp_path):
    return WatchedNode(tmp_path)


def test_each_change_of_the_provider_arrives_at_the_next_poll(node):
    assert node.poll()
    for number in range(10):
        node.original.write_text("")  # as cp does
        node.poll()
        assert node.pod_plugins()[-1] == "meshnet-cni"
        text = CONFLIST.replace("bridge", f"provider{number}")
        node.original.write_text(text)
        assert node.poll()
        assert node.pod_plugins() == [f"provider{number}", "meshnet-cni"]
        assert node.original.read_text() == text
    node.installer.uninstall()
    assert list(node.content()) == [ORIGINAL]


def test_the_copy_outlasts_a_restart_of_the_provider_but_not_its_removal(node):
    node.poll()
    for _ in range(2):
        node.original.unlink()
        node.poll()
        node.poll(PROVIDER_RESTART_SECONDS - 1)
        node.original.write_text(CONFLIST)
        assert node.pod_plugins() == ["bridge", "meshnet-cni"]
        assert node.poll()
    node.original.unlink()
    node.poll()
    node.poll(PROVIDER_RESTART_SECONDS)
    assert node.content() == {}


def test_a_new_provider_takes_over_at_once(node):
    node.poll()
    node.original.unlink()
    node.put("20-b.conflist", CONFLIST.replace("bridge", "ptp"))
    assert node.poll()
    assert node.pod_plugins() == ["ptp", "meshnet-cni"]


def test_an_edit_in_place_moves_to_the_copy_without_a_gap(node):
    node.install_by_hand()
    assert list(node.content()) == [ORIGINAL]
    for step in node.installer.plan().entry_steps:
        execute_step(step)
        assert node.pod_plugins() == ["bridge", "meshnet-cni"]
    assert node.original.read_text() == CONFLIST
    node.install_by_hand()
    assert node.original.read_text() == CONFLIST
    assert installed_config(node.paths).interception == {"dropInvalid": True}


def test_there_is_no_copy_if_pods_would_join_both_files(node):
    node.poll()
    (node.root / "etc/containerd").mkdir()
    (node.root / "etc/containerd/config.toml").write_text("[plugins.cri.cni]\nmax_conf_num = 2\n")
    node.installer.install()
    assert list(node.content()) == [ORIGINAL]
    assert node.pod_plugins() == ["bridge", "meshnet-cni"]


def test_a_network_that_is_selected_by_name_gets_no_copy(tmp_path):
    node = WatchedNode(tmp_path, network="n")
    assert node.poll()
    assert list(node.content()) == [ORIGINAL]


def test_a_program_that_keeps_renaming_the_copy_gets_a_backoff_and_leaves_nothing(node):
    for _ in range(30):
        if node.poll():
            (node.conf_dir / COPY).rename(node.conf_dir / f"{COPY}.cilium_bak")
    assert sum(line.startswith("add ") for line in node.logged) < 8
    node.installer.uninstall()
    assert node.content() == {ORIGINAL: CONFLIST.encode()}


def test_another_mesh_in_the_original_is_not_hidden_by_the_copy(node):
    node.poll()
    node.original.write_text(CONFLIST.replace('"bridge"}', '"bridge"}, {"type": "istio-cni"}'))
    assert not node.poll()
    assert node.pod_plugins() == ["bridge", "istio-cni"]


@pytest.mark.parametrize("number", range(20))
def test_a_drawn_node_keeps_the_plugin_through_a_boot_without_the_agent(tmp_path, number):
    node = DrawnNode(tmp_path, Random(number))
    (node.bin_dir / "meshnet-cni").write_text(PLUGIN)
    (node.bin_dir / "meshnet-cni").chmod(0o755)
    paths = find_paths(node.layout.profile, None, None, str(node.root))
    installer = Installer(DesiredState(paths, {"interception": {}}, is_watched=True), print)
    for _ in range(6):
        change = node.random.choice(CHANGES)
        if change == "switch_provider":
            node.stop_multus()  # the model's Multus would restart before the agent has removed the old copy
        getattr(node, change)()
        installer.install()
        assert not installer.plan().changed
        assert_network_is_current(node, node.start_pod())
        node.rewrite_network()
        assert "meshnet-cni" in [plugin["type"] for plugin in node.start_pod()], json.dumps(node.owned)
    installer.install()
    installer.uninstall()
    assert_network_is_current(node, node.start_pod())
    assert not [path for path in node.root.rglob("*") if "meshnet" in path.name]
