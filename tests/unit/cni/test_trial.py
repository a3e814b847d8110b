"""The installer refuses a plugin that doesn't answer VERSION, and says why."""

import pytest

from meshnet.cni.install import trial
from meshnet.cni.install.trial import BrokenPluginError, require_working_plugin
from meshnet.core.kernel.process.run import CommandResult


@pytest.mark.parametrize(
    ("script", "reason", "detail"),
    [
        ("echo broken >&2; exit 3", "failed with status 3", "broken"),
        ("echo broken; exit 3", "failed with status 3", "broken"),
        ("echo hello", "lists no CNI versions", "hello"),
        ("""echo '{"supportedVersions": []}'""", "lists no CNI versions", "[]"),
    ],
)
def test_a_broken_plugin(tmp_path, script, reason, detail):
    plugin = tmp_path / "plugin"
    plugin.write_text(f"#!/bin/sh\n{script}\n")
    plugin.chmod(0o755)
    with pytest.raises(BrokenPluginError, match=reason) as caught:
        require_working_plugin(str(plugin), str(tmp_path))
    assert detail in caught.value.detail


@pytest.mark.parametrize(
    ("content", "directory", "enters_node"),
    [("#!/bin/sh", "usr/bin", True), ("\x7fELF", "usr/bin", False), ("\x7fELF", "proc/self", True)],
)
def test_the_trial_enters_a_node_that_has_what_the_plugin_needs(tmp_path, monkeypatch, content, directory, enters_node):
    (tmp_path / directory).mkdir(parents=True)
    (tmp_path / "plugin").write_text(content)
    monkeypatch.setattr(trial, "run", lambda argv, **_: CommandResult((), 1, " ".join(argv), ""))
    with pytest.raises(BrokenPluginError) as caught:
        require_working_plugin(f"{tmp_path}/plugin", str(tmp_path))
    assert caught.value.detail == (f"chroot {tmp_path} /plugin" if enters_node else f"{tmp_path}/plugin")
