"""Decides what uninstalling removes. The binary stays while a file or a running container needs it."""

from __future__ import annotations

import glob
from collections.abc import Sequence

from meshnet.cni.install.agents import LEADER_FILE
from meshnet.cni.install.network_files import files_naming_plugin
from meshnet.cni.install.networks import count_dependent_containers
from meshnet.cni.install.node_files import BINARY_NAME, TEMP_PREFIX, VERSION_DIR_PREFIX, list_directory
from meshnet.cni.install.paths import PROFILES, NodePaths, resolve_links
from meshnet.cni.install.placement import runtime_directories
from meshnet.cni.install.plugin_kubeconfig import KUBECONFIG

MULTUS_CONF_DIRS = ("/etc/cni/multus/net.d", "/run/multus/cni/net.d", "/etc/kubernetes/cni/net.d")


def distinct_directories(root: str, directories: Sequence[str]) -> list[str]:
    """Return the node's directories as this process sees them, without those that are links to an earlier one."""
    by_real_path: dict[str, str] = {}
    for directory in directories:
        by_real_path.setdefault(resolve_links(root, directory), root + directory)
    return list(by_real_path.values())


def own_files(conf_dir: str) -> list[str]:
    """Return the paths of meshnet's files in a directory of networks that aren't networks themselves."""
    names = list_directory(conf_dir)
    return [f"{conf_dir}/{name}" for name in names if name in (KUBECONFIG, LEADER_FILE) or name.startswith(TEMP_PREFIX)]


def unfinished_folder_files(conf_dir: str) -> list[str]:
    """Return the paths of the temporary files that a killed installer has left in the networks' folders."""
    return glob.glob(f"{glob.escape(conf_dir)}/*/{TEMP_PREFIX}*")


def binary_files(bin_dir: str) -> list[str]:
    """Return the paths of the plugin and of its versions."""
    names = list_directory(bin_dir)
    return [f"{bin_dir}/{name}" for name in names if name == BINARY_NAME or name.startswith(VERSION_DIR_PREFIX)]


def why_binary_is_needed(paths: NodePaths, cleaned_dirs: Sequence[str]) -> str:
    """Return why the binary must stay after the entries in ``cleaned_dirs`` are gone, or "" if it may go."""
    sharing_dirs = [profile.conf_dir for profile in PROFILES.values() if profile.bin_dir == paths.bin_dir]
    _, runtime_dirs = runtime_directories(paths)
    cleaned = {resolve_links(paths.root, directory) for directory in cleaned_dirs}
    for directory in (*sharing_dirs, *runtime_dirs, *MULTUS_CONF_DIRS):
        real_path = resolve_links(paths.root, directory)
        if real_path not in cleaned and (files := files_naming_plugin(paths.root + real_path)):
            return (
                f"{paths.root}{directory}/{files[0]} names it. "
                f"To remove both, run uninstall again with --networks {directory} --binaries {paths.bin_dir}"
            )
    if count := count_dependent_containers(paths.root):
        containers = f"{count} running container{'s' if count > 1 else ''}"
        return f"the runtime needs it to stop {containers}. Stop the containers, then run uninstall again"
    return ""
