"""Networks that another program links, changes or shares while the plugin is installed."""

import pytest

from meshnet.cni.agent.watcher import Watcher
from meshnet.core.model.errors import NotReady
from tests.unit.cni.nodes import CONFLIST, Node


@pytest.mark.parametrize("target", ["../managed", "00-source.json.in", "20-other.conflist"])
def test_a_linked_network_stays_a_link(tmp_path, target):
    node = Node(tmp_path)
    original = node.put(target, CONFLIST)
    link = node.conf_dir / "10-net.conflist"
    link.symlink_to(target)
    node.installer.install()
    assert link.is_symlink() and node.plugin_types(link.name) == ["bridge", "meshnet-cni"]
    node.installer.uninstall()
    assert link.is_symlink() and original.read_text() == CONFLIST


def test_a_link_out_of_the_root_is_refused(tmp_path):
    node = Node(tmp_path)
    outside = tmp_path / "outside"
    outside.write_text(CONFLIST)
    (node.conf_dir / "10-net.conflist").symlink_to(outside)
    with pytest.raises(NotReady, match="is a link to"):
        node.installer.install()
    assert outside.read_text() == CONFLIST


@pytest.mark.parametrize(("old", "new"), [("0.4.0", "1.2.0"), ('"0.4.0"', "4"), ('"n"', '"no name"')])
def test_uninstall_leaves_a_network_that_install_would_refuse(tmp_path, old, new):
    node = Node(tmp_path)
    path = node.put("10-net.conflist", CONFLIST)
    node.installer.install()
    path.write_text(path.read_text().replace(old, new))
    node.installer.uninstall()
    assert path.read_text() == CONFLIST.replace(old, new)


def test_the_agent_says_how_to_take_over_from_istio_cni(tmp_path):
    node = Node(tmp_path)
    path = node.put("10-net.conflist", CONFLIST.replace('"bridge"}', '"bridge"}, {"type": "istio-cni"}'))
    watcher = Watcher(node.installer, node.logged.append, lambda _: False)
    assert not watcher.poll() and not watcher.poll()
    (line,) = node.logged
    assert "uninstall istio-cni" in line
    path.write_text(CONFLIST)
    assert watcher.poll() and node.plugin_types(path.name) == ["bridge", "meshnet-cni"]
