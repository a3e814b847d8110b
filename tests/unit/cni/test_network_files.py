"""A network that can't be read may still name the plugin."""

import pytest

from meshnet.cni.install import network_files


def test_only_an_unreadable_network_stops_the_search_for_the_plugin(tmp_path, monkeypatch):
    def deny(path):
        raise PermissionError(path)

    monkeypatch.setattr(network_files, "read_config_file", deny)
    (tmp_path / "calico-kubeconfig").touch()
    assert network_files.files_naming_plugin(str(tmp_path)) == []
    (tmp_path / "10-a.conflist").touch()
    with pytest.raises(PermissionError):
        network_files.files_naming_plugin(str(tmp_path))
