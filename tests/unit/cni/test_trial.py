"""The installer refuses a plugin that doesn't answer VERSION, and says why."""

import pytest

from meshnet.cni.install.trial import BrokenPluginError, require_working_plugin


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
