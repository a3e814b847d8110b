"""Finds the CNI networks configured on a node and chooses the one to install the plugin in."""

from __future__ import annotations

import base64
import json
import os
from dataclasses import dataclass
from typing import Any

from meshnet.cni.config_file import read_config_file
from meshnet.cni.install.conflist import PLUGIN_TYPE
from meshnet.cni.install.node_files import list_directory
from meshnet.cni.install.paths import PROFILES, NodePaths
from meshnet.cni.protocol import is_valid_name
from meshnet.cni.sandboxes import MULTUS_CACHE_DIR, CachedResult, read_cached_results
from meshnet.core.model.errors import NotReady

CONFIG_EXTENSIONS = (".conf", ".conflist", ".json")
"""File extensions that libcni reads. containerd and CRI-O attach pods to the network whose file name sorts first."""

SINGLE_PLUGIN_EXTENSIONS = (".conf", ".json")

COPY_SUFFIX = ".by-meshnet.conflist"
"""Replaces the extension in meshnet's copy of a single-plugin file. The copy sorts just before the original."""

SETUP_HINT = "on a Kubernetes node, set up the cluster network first, or use --networks DIR to search another directory"
DOCKER_HINT = "Docker doesn't use CNI: to intercept a Docker container, use meshnet apply --pid"


@dataclass(frozen=True, slots=True)
class Network:
    """A CNI network configuration file. ``name`` and ``plugins`` are empty if it cannot be parsed.

    ``owner`` is "podman" or "nerdctl" if that tool created the network, otherwise "".
    """

    file: str
    name: str = ""
    plugins: tuple[str, ...] = ()
    owner: str = ""

    def __str__(self) -> str:
        return f"{self.name} ({self.file})" if self.name else self.file

    @property
    def unsuitable_reason(self) -> str:
        """Why the plugin does not belong in this network, such as "a podman network". Empty if it is suitable."""
        if self.plugins == ("loopback",):
            return "a loopback-only network"
        return f"a {self.owner} network" if self.owner else ""


def list_networks(directory: str) -> list[Network]:
    """Return the networks in a directory, sorted by file name as runtimes do. Return [] if it does not exist.

    meshnet's copy of a network is left out, because it stands for the original.
    """
    names = _files_with_extension(directory, CONFIG_EXTENSIONS)
    return [read_network(directory, name) for name in names if not name.endswith(COPY_SUFFIX)]


def folder_name(file: str, data: dict[str, Any]) -> str:
    """Return the folder whose plugins libcni appends to a list, or "" if it has none. ``data`` is the list's JSON."""
    name = data.get("name")
    loads_folder = file.endswith(".conflist") and str(data.get("loadOnlyInlinedPlugins")).lower() != "true"
    return name if loads_folder and isinstance(name, str) and is_valid_name(name) else ""


def folder_files(directory: str, file: str, data: dict[str, Any]) -> list[str]:
    """Return the files in a list's folder, such as NAME/10.conf."""
    folder = folder_name(file, data)
    names = _files_with_extension(f"{directory}/{folder}", (".conf",)) if folder else []
    return [f"{folder}/{name}" for name in names]


def _files_with_extension(directory: str, extensions: tuple[str, ...]) -> list[str]:
    names = list_directory(directory)
    return [name for name in names if name.endswith(extensions) and not os.path.isdir(f"{directory}/{name}")]


def find_network(directory: str, name: str = "") -> Network:
    """Return the network called ``name``. Raises NotReady if it is not found.

    Without a name, return the network that pods use, which is the first by file name.
    """
    networks = list_networks(directory)
    if not networks:
        problem = "has no CNI network yet" if os.path.isdir(directory) else "doesn't exist"
        raise NotReady(f"{directory} {problem}", f"{SETUP_HINT}\n{DOCKER_HINT}")
    if not name:
        return networks[0]
    for network in networks:
        if network.name == name:
            return network
    raise NotReady(
        f"network {name} not found in {directory}", f"choose one of these networks: {', '.join(map(str, networks))}"
    )


def choose_target_network(paths: NodePaths, pod_network: Network | None = None) -> Network:
    """Return the network to install the plugin in. ``pod_network`` is the runtime's choice, by default the first.

    Raises NotReady if there is none, or if the default network is not meant for pods. A network that the user selected
    by name is always accepted.
    """
    directory = paths.mounted_conf_dir
    try:
        network = pod_network or find_network(directory, paths.network)
    except NotReady as error:
        raise NotReady(error.message, "\n".join(_other_distribution_hints(paths)) or error.hint) from None
    if paths.network or not network.unsuitable_reason:
        return network
    hints = [f"to intercept {network.owner}'s containers, add --network {network.name}"] if network.owner else []
    if hidden := _first_pod_network(directory):
        command = f"mv {directory}/{hidden.file} {directory}/00-{hidden.file}"
        hints.append(f"pods use the network whose file name sorts first. To put {hidden.name} first, run: {command}")
    else:
        hints += _other_distribution_hints(paths) or [SETUP_HINT]
    raise NotReady(
        f"refusing to install the plugin in {network.unsuitable_reason}: {directory}/{network.file}", "\n".join(hints)
    )


def count_dependent_containers(host_root: str) -> int:
    """Count the running containers that cannot be stopped without the plugin binary.

    When podman or CRI-O stops a container, it calls the plugins that the container started with, even if they have been
    uninstalled since. So does Multus. containerd itself calls only the currently configured plugins.
    """
    results = (cached for cached in read_cached_results(host_root) if not _is_from_containerd(cached))
    count = sum(_uses_plugin(cached) and _is_running(host_root, cached) for cached in results)
    # Older versions of Multus don't record the namespace, so the container may be running.
    return count + sum(
        _uses_plugin(cached) and (not cached.netns_paths or _is_running(host_root, cached))
        for cached in read_cached_results(host_root, MULTUS_CACHE_DIR)
    )


def _is_from_containerd(cached: CachedResult) -> bool:
    has_containerd_netns = any(os.path.basename(path).startswith("cni-") for path in cached.netns_paths)
    return has_containerd_netns and "K8S_POD_NAMESPACE" in cached.cni_args


def _uses_plugin(cached: CachedResult) -> bool:
    try:
        return f'"{PLUGIN_TYPE}"'.encode() in base64.b64decode(cached.config_base64)
    except ValueError:
        return False


def _is_running(root: str, cached: CachedResult) -> bool:
    """The cache also has entries from before a reboot."""
    # Replace /var/run with /run: /var/run is a symlink that would lead outside ``root``.
    return any(os.path.exists(root + path.removeprefix("/var")) for path in cached.netns_paths)


def _read_object(path: str) -> dict[str, Any]:
    """Return the JSON object in a file, or {} if it is unreadable or something else."""
    try:
        data = json.loads(read_config_file(path).decode())
    except (OSError, ValueError, RecursionError):
        return {}
    return data if isinstance(data, dict) else {}


def read_network(directory: str, file: str) -> Network:
    """Parse a network configuration file. If it is unreadable or invalid, only ``Network.file`` is set."""
    data = _read_object(f"{directory}/{file}")
    if not data:
        return Network(file)
    entries = data.get("plugins", [data])  # a .conf file describes one plugin, and has no "plugins" list
    plugins = [plugin for plugin in entries if isinstance(plugin, dict)] if isinstance(entries, list) else []
    plugins += [_read_object(f"{directory}/{name}") for name in folder_files(directory, file, data)]
    types = tuple(plugin["type"] for plugin in plugins if isinstance(plugin.get("type"), str))
    name = data.get("name")
    return Network(file, name if isinstance(name, str) else "", types, _detect_owner(file, data, plugins))


def _detect_owner(file: str, data: dict[str, Any], plugins: list[dict[str, Any]]) -> str:
    """Return "podman" or "nerdctl" if that tool created the network, otherwise "".

    Based on the files that podman 4.3 and nerdctl 2 write. podman's macvlan networks cannot be recognised.
    """
    if "nerdctlID" in data or "nerdctlLabels" in data:
        return "nerdctl"
    args = data.get("args")
    if (
        data.get("name") == "podman"
        or "podman" in file
        or any(str(plugin.get("bridge")).startswith("cni-podman") for plugin in plugins)
        or (isinstance(args, dict) and any(key.startswith("podman_") for key in args))
    ):
        return "podman"
    return ""


def _first_pod_network(directory: str) -> Network | None:
    """Return the first network in a directory that is suitable for Kubernetes pods, or None."""
    return next(
        (network for network in list_networks(directory) if network.name and not network.unsuitable_reason), None
    )


def _other_distribution_hints(paths: NodePaths) -> list[str]:
    """Suggest a --profile if there is a pod network in the CNI directory of another distribution, such as k3s."""
    profile_by_directory = {
        other.conf_dir: name for name, other in PROFILES.items() if other.conf_dir != paths.conf_dir
    }
    return [
        f"found networks in {directory}: add --profile {name}"
        for directory, name in profile_by_directory.items()
        if _first_pod_network(paths.root + directory)
    ]
