"""The plugin gets the first of the node's interpreters that can run it."""

from meshnet.cni.install import python_plugin


def test_missing_and_unsuitable_interpreters_are_passed_over(tmp_path, monkeypatch):
    for name, code in (("old", 1), ("new", 0)):
        (tmp_path / name).write_text(f"#!/bin/sh\nexit {code}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setattr(python_plugin, "SYSTEM_PYTHONS", [str(tmp_path / name) for name in ("missing", "old", "new")])
    assert python_plugin._find_python("") == str(tmp_path / "new")
