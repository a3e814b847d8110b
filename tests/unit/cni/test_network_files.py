"""Where the entry goes in a directory of networks, and how it is found and removed again."""

import json

import pytest

from meshnet.cni.install import network_files
from meshnet.cni.install.network_files import FOLDER_FILE, NetworkFiles
from meshnet.cni.install.networks import find_network
from meshnet.cni.install.node_files import execute_step
from meshnet.core.model.errors import NotReady


def test_only_an_unreadable_network_stops_the_search_for_the_plugin(tmp_path, monkeypatch):
    def deny(path):
        raise PermissionError(path)

    monkeypatch.setattr(network_files, "read_config_file", deny)
    (tmp_path / "calico-kubeconfig").touch()
    assert network_files.files_naming_plugin(str(tmp_path)) == []
    (tmp_path / "10-a.conflist").touch()
    with pytest.raises(PermissionError):
        network_files.files_naming_plugin(str(tmp_path))


ENTRY = {"type": "meshnet-cni", "kubernetes": {}, "capabilities": {}}
HEADER = {"cniVersion": "1.0.0", "name": "pods"}
BRIDGE = HEADER | {"type": "bridge"}
LIST = HEADER | {"plugins": [BRIDGE]}
MULTUS = {"cniVersion": "1.0.0", "name": "multus", "type": "multus"}
FOLDER = {"10.conflist": HEADER, "pods/10.conf": BRIDGE}


def multus_reading(file):
    return MULTUS | {"clusterNetwork": f"/host/net.d/{file}"}


class Directory:
    """A directory of networks, whose files are given and returned as JSON values."""

    def __init__(self, parent, files):
        self.path = parent / "net.d"
        (self.path / "pods").mkdir(parents=True)
        self.put(files)

    def put(self, files):
        for name, content in files.items():
            (self.path / name).write_text(json.dumps(content))

    def content(self):
        return {str(path.relative_to(self.path)): json.loads(path.read_text()) for path in self.path.rglob("*.*")}

    def edit(self, method, *arguments):
        files = NetworkFiles(str(self.path))
        method(files, *arguments)
        for step in files.steps():
            execute_step(step)

    def install(self):
        """Return the files that have the entry afterwards."""
        self.edit(NetworkFiles.add_entry, find_network(str(self.path)), ENTRY)
        return network_files.files_naming_plugin(str(self.path))

    def entry(self):
        return NetworkFiles(str(self.path)).find_entry(find_network(str(self.path)))


@pytest.mark.parametrize(
    ("files", "place"),
    [
        (FOLDER, f"pods/{FOLDER_FILE}"),
        ({"00.conf": MULTUS | {"delegates": [LIST]}}, "00.conf"),
        ({"00.conf": MULTUS | {"delegates": [BRIDGE]}}, "00.conf"),
        ({"00.conf": multus_reading("10.conflist"), "10.conflist": LIST}, f"10.conflist pods/{FOLDER_FILE}"),
        ({"00.conf": multus_reading("10.conf"), "10.conf": BRIDGE, "10.by.conf": BRIDGE}, "10.by-meshnet.conflist"),
        ({"00.conf": multus_reading("elsewhere/10.conflist"), "10.conflist": LIST}, "00.by-meshnet.conflist"),
    ],
)
def test_where_the_entry_goes(tmp_path, files, place):
    directory = Directory(tmp_path, files)
    assert directory.entry() is None
    assert directory.install() == place.split()
    assert directory.entry().items() > ENTRY.items()
    directory.edit(NetworkFiles.remove_entries)
    assert directory.content() == files


def test_the_entry_leaves_the_copy_of_multus_s_file_for_its_delegate(tmp_path):
    directory = Directory(tmp_path, {"00.conf": MULTUS})
    directory.install()
    directory.put({"00.conf": MULTUS | {"delegates": [LIST]}})
    assert directory.install() == ["00.conf"]


@pytest.mark.parametrize(
    ("version", "method"), [({}, "install"), ({"cniVersion": "9"}, "install"), ({"cniVersion": "9"}, "entry")]
)
def test_a_folder_of_plugins_needs_a_supported_version(tmp_path, version, method):
    directory = Directory(tmp_path, FOLDER | {"10.conflist": {"name": "pods"} | version})
    with pytest.raises(NotReady, match="cniVersion"):
        getattr(directory, method)()


@pytest.mark.parametrize(
    ("others", "successor"), [({}, "10.conf"), ({"05.conf": BRIDGE, "20.conf": MULTUS, "30.conf": BRIDGE}, "30.conf")]
)
def test_multus_never_points_to_a_deleted_copy(tmp_path, others, successor):
    directory = Directory(tmp_path, {"00.conf": multus_reading("10.conf"), "10.conf": BRIDGE} | others)
    directory.install()
    (directory.path / "10.conf").unlink()
    directory.edit(NetworkFiles.refresh_copies)
    assert directory.content() == {"00.conf": multus_reading(successor)} | others


def test_multus_follows_a_file_that_gets_its_name_back(tmp_path):
    renamed = {"10.conf.before-meshnet": BRIDGE, "10.conflist": HEADER | {"plugins": [BRIDGE, ENTRY]}}
    directory = Directory(tmp_path, {"00.conf": multus_reading("10.conflist")} | renamed)
    directory.edit(NetworkFiles.restore_renamed_files)
    content = directory.content()
    assert content.pop("10.by-meshnet.conflist")["plugins"] == [BRIDGE, ENTRY]
    assert content == {"00.conf": multus_reading("10.conf"), "10.conf": BRIDGE}
