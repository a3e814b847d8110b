"""The agent under the manifests' mounts, while the node changes what they lead to."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.netns.rigging.commands import MESHNET
from tests.running import output_of
from tests.unit.cni.nodes import CONFLIST, FOLDER_ENTRY, PLUGIN, Node

SCRIPT = """
snap=var/snap/microk8s; list=args/cni-network/10-a.conflist
mkdir -p node/$snap/1/opt/cni/bin node/$snap/1/args/cni-network host; ln -s 1 node/$snap/current
cp network node/$snap/1/$list
mount --bind node host; mount -o remount,bind,ro host
for path in opt/cni/bin args/cni-network; do mount --bind node/$snap/1/$path host/$snap/1/$path; done
"$@" cni watch --profile microk8s --root "$PWD/host" --packed packed --ready-file ready &
until [ -e ready ]; do kill -0 $!; sleep 0.1; done
cp -a node/$snap/1 node/$snap/2; ln -s 2 link; mv -T link node/$snap/current
wait $!
"""


@pytest.mark.slow
@pytest.mark.root
def test_the_agent_exits_for_new_mounts_after_a_snap_refresh(tmp_path):
    (tmp_path / "network").write_text(CONFLIST)
    (tmp_path / "packed").mkdir()
    (tmp_path / "packed/meshnet-cni").write_text(PLUGIN)
    (tmp_path / "packed/meshnet-cni").chmod(0o755)
    argv = ("unshare", "--mount", "--pid", "--fork", "--kill-child", "sh", "-ec", SCRIPT, "sh", *MESHNET)
    env = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
    result = subprocess.run(argv, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=120, check=False)
    assert (result.returncode, "has become read-only" in result.stderr) == (3, True), result.stderr
    networks = tmp_path / "node/var/snap/microk8s/2/args/cni-network"
    assert "meshnet-cni" in (networks / "10-a.conflist").read_text()
    assert "meshnet-cni" in (networks / FOLDER_ENTRY).read_text()


@pytest.mark.slow
@pytest.mark.root
def test_a_bind_mount_of_the_runtime_s_directory_is_accepted(tmp_path):
    node = Node(tmp_path)
    node.put("10-a.conflist", CONFLIST)
    (node.bin_dir / "bridge").touch()
    for directory in ("etc/containerd", "mounted"):
        (node.root / directory).mkdir()
    (node.root / "etc/containerd/config.toml").write_text("version = 2\n")
    (tmp_path / "packed").mkdir()
    (node.bin_dir / "meshnet-cni").rename(tmp_path / "packed/meshnet-cni")
    script = 'mount --bind "$0/opt/cni/bin" "$0/mounted"; "$@" --root "$0" --binaries /mounted'
    install = (*MESHNET, "cni", "install", "--packed", str(tmp_path / "packed"))
    output_of(("unshare", "--mount", "sh", "-ec", script, str(node.root), *install))
    assert node.plugin_types("10-a.conflist") == ["bridge", "meshnet-cni"]
    assert (node.bin_dir / "meshnet-cni").exists()
