"""The plugin that is built for a node with Python."""

import stat
from pathlib import Path

import pytest

from meshnet.cni.install import python_plugin
from meshnet.cni.install.paths import NodePaths


def test_missing_and_unsuitable_interpreters_are_passed_over(tmp_path, monkeypatch):
    for name, code in (("old", 1), ("new", 0)):
        (tmp_path / name).write_text(f"#!/bin/sh\nexit {code}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setattr(python_plugin, "SYSTEM_PYTHONS", [str(tmp_path / name) for name in ("missing", "old", "new")])
    assert python_plugin._find_python("") == str(tmp_path / "new")


@pytest.fixture
def paths(tmp_path, monkeypatch):
    """A node with Python. The packages to copy have one file each, which only its owner can read."""
    for module, name in ((python_plugin, "meshnet/cni/install/a.py"), (python_plugin.yaml, "yaml/a.py")):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).touch(0o600)
        monkeypatch.setattr(module, "__file__", str(tmp_path / name))
    monkeypatch.setattr(python_plugin, "_find_python", lambda _: "/usr/bin/python3")
    return NodePaths(str(tmp_path))


def test_every_user_can_run_the_build_but_not_change_it(paths):
    with python_plugin.python_plugin(paths) as build:
        assert Path(build, "meshnet-cni").read_text().startswith("#!/usr/bin/python3 ")
        for name, mode in {"meshnet-cni": 0o755, "meshnet": 0o755, "yaml/a.py": 0o644}.items():
            assert stat.S_IMODE(Path(build, name).stat().st_mode) == mode


@pytest.mark.parametrize(("content", "is_rebuilt"), [("meshnet", True), ("lib", False)])
def test_a_packed_plugin_is_never_replaced_by_a_python_one(paths, content, is_rebuilt):
    Path(paths.bin_dir, ".meshnet-cni-1", content).mkdir(parents=True)
    Path(paths.bin_dir, ".meshnet-cni-1/meshnet-cni").touch()
    Path(paths.bin_dir, "meshnet-cni").symlink_to(".meshnet-cni-1/meshnet-cni")
    with python_plugin.python_plugin(paths) as build:
        assert bool(build) == is_rebuilt
