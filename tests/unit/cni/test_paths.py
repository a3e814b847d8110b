from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from meshnet.cni.install.paths import PROFILES, NodePaths, containerd_bin_dirs, resolve_links, resolve_paths
from meshnet.core.model.errors import UsageError

if TYPE_CHECKING:
    from pathlib import Path


def test_standard_profile_uses_the_runtime_defaults() -> None:
    assert PROFILES["standard"] == NodePaths("/opt/cni/bin", "/etc/cni/net.d")


@pytest.mark.parametrize("name", sorted(PROFILES))
def test_profile_paths_can_be_appended_to_a_root(name: str) -> None:
    for directory in (PROFILES[name].bin_dir, PROFILES[name].conf_dir):
        assert directory.startswith("/")
        assert not directory.endswith("/")
        assert "//" not in directory


def test_all_supported_distributions_have_a_profile() -> None:
    assert set(PROFILES) >= {"standard", "gke", "openshift", "k3s", "microk8s", "minikube"}


@pytest.mark.parametrize(
    ("text", "directories"),
    [
        ('version = 2\n[plugins."io.containerd.grpc.v1.cri".cni]\nbin_dir = "/usr/lib/cni/"', ("/usr/lib/cni",)),
        ('version = 3\n[plugins."io.containerd.cri.v1.runtime".cni]\nbin_dirs = ["/a", "/b"]', ("/a", "/b")),
        ('[plugins.cri.cni]\nbin_dir = "/home/kubernetes/bin"', ("/home/kubernetes/bin",)),
        ('disabled_plugins = ["cri"]', ()),
        ("plugins = 3", ()),
        ('[plugins."io.containerd.grpc.v1.cri"]\ncni = 3', ()),
        ("[", ()),
        (None, ()),
    ],
)
def test_where_containerd_looks_for_plugins(tmp_path: Path, text: str | None, directories: tuple[str, ...]) -> None:
    if text is not None:
        (tmp_path / "etc/containerd").mkdir(parents=True)
        (tmp_path / "etc/containerd/config.toml").write_text(text)
    assert containerd_bin_dirs(str(tmp_path)) == directories


def test_options_override_the_profile() -> None:
    defaults = PROFILES["k3s"]
    assert resolve_paths("k3s", None, None) == defaults
    assert resolve_paths("k3s", "/b", None) == NodePaths("/b", defaults.conf_dir)
    assert resolve_paths("k3s", None, "/n") == NodePaths(defaults.bin_dir, "/n")
    assert resolve_paths("standard", "", "", "/host/") == NodePaths(root="/host")


@pytest.mark.parametrize("directories", [("podman", None), (None, "./net.d")])
def test_relative_paths_are_rejected(directories: tuple[str | None, str | None]) -> None:
    with pytest.raises(UsageError, match="isn't an absolute path"):
        resolve_paths("standard", *directories)


def test_a_network_name_in_place_of_a_directory_gets_a_hint():
    with pytest.raises(UsageError) as caught:
        resolve_paths("standard", None, "podman")
    assert "--network NAME" in caught.value.hint


def test_links_are_followed_as_far_as_the_kernel_does(tmp_path):
    for number in range(41):
        (tmp_path / str(number)).symlink_to(str(number + 1))
    assert resolve_links(str(tmp_path), "/0") == "/40"
