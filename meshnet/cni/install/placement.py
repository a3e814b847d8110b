"""Finds the directories and the network that the node's runtime uses for pods, or refuses if they can't be known.

If both runtimes are configured, the kubelet's endpoint decides, and then which one has a socket. containerd 1 and 2
merge imported files differently, so the installer tries both ways, and uses the result that has the network's binaries.
If the result is still ambiguous, or a file is unreadable, it changes nothing.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, replace

from meshnet.cni.install import multus
from meshnet.cni.install.conflist import PLUGIN_TYPE
from meshnet.cni.install.folder_readers import installed_runtimes, multus_reads_folders, runtime_reads_folders
from meshnet.cni.install.network_files import FolderReaders
from meshnet.cni.install.networks import Network, choose_target_network, find_network, list_networks
from meshnet.cni.install.paths import PROFILES, NodePaths, resolve_links, resolve_paths
from meshnet.cni.install.runtimes import Runtime, read_runtimes
from meshnet.core.model.errors import NotReady


@dataclass(frozen=True, slots=True)
class Placement:
    """The network that gets the plugin.

    ``skipped`` are the networks that sort before it, but that the runtime passes over. ``can_add_file`` is false if
    pods would also join a further network in the directory.
    """

    network: Network
    skipped: tuple[Network, ...] = ()
    can_add_file: bool = True
    notices: tuple[str, ...] = ()
    folder_readers: FolderReaders = FolderReaders()


def find_paths(
    profile: str, binaries: str | None, networks: str | None, root: str = "", network: str = ""
) -> NodePaths:
    """Like ``resolve_paths``, but take a directory that wasn't given from the runtime's configuration.

    Raises NotReady if that can't be read.
    """
    paths = resolve_paths(profile, binaries, networks, root, network)
    is_podman_network = any(other.name == network and other.owner == "podman" for other in _networks_of(paths))
    if paths.multus or is_podman_network or (binaries and networks):
        return paths
    runtimes = _plausible(read_runtimes(paths), paths)
    has_named_network = bool(network) and any(other.name == network for other in _networks_of(paths))
    if runtimes and not (networks or has_named_network or _readers(runtimes, paths)):
        paths = replace(paths, conf_dir=runtimes[0].conf_dir)
    readers = _readers(runtimes, paths)
    if readers and not binaries:
        candidates = (paths.bin_dir, *readers[0].bin_dirs)
        shared = [
            directory
            for directory in candidates
            if all(_searches(runtime, directory, paths.root) for runtime in readers)
        ]
        installed = [directory for directory in shared if os.path.lexists(f"{paths.root}{directory}/{PLUGIN_TYPE}")]
        paths = replace(paths, bin_dir=(*installed, *shared, paths.bin_dir)[0])
    return paths


def find_placement(paths: NodePaths) -> Placement:
    """Return where to install the plugin. Raises NotReady if the runtime wouldn't use it, or wouldn't find it."""
    runtimes = _runtimes_or_none(paths)
    readers = _readers(runtimes, paths)
    is_default_directory = any(paths.conf_dir == profile.conf_dir for profile in PROFILES.values())
    others = [runtime for runtime in runtimes if runtime not in readers]
    is_deliberate = bool(paths.network) or not (is_default_directory or readers)
    if others and not is_deliberate:
        raise NotReady(
            f"{_subject(others[0], runtimes)} for networks in {others[0].conf_dir} instead of {paths.conf_dir}",
            _fix(runtimes, f"pass --networks {others[0].conf_dir} to install the plugin there"),
        )
    placement = _place(paths, readers)
    placement = replace(placement, folder_readers=_folder_readers(paths, runtimes, placement.network))
    # podman searches all the usual directories.
    if placement.network.owner != "podman":
        for runtime in readers:
            if not _searches(runtime, paths.bin_dir, paths.root):
                raise NotReady(
                    f"{_subject(runtime, runtimes)} for plugins in {runtime.bin_dirs[0]} instead of {paths.bin_dir}",
                    _fix(readers, f"pass --binaries {runtime.bin_dirs[0]} to install the plugin there"),
                )
    if others and not readers:
        notice = f"{others[0].name} will not use {placement.network}: it reads the networks in {others[0].conf_dir}"
        return replace(placement, notices=(*placement.notices, notice))
    return placement


def find_pod_network(paths: NodePaths) -> Network:
    """Return the network that ``paths`` names, or else the one that pods use. Raises NotReady if there is none."""
    if paths.network:
        return find_network(paths.mounted_conf_dir, paths.network)
    return _pod_network(paths, _readers(_runtimes_or_none(paths), paths))


def runtime_directories(paths: NodePaths) -> tuple[list[str], list[str]]:
    """Return the directories in which the runtime may look for plugins and for networks, as far as they are known."""
    try:
        runtimes = read_runtimes(paths)
    except NotReady:
        return [], []
    return [bin_dir for runtime in runtimes for bin_dir in runtime.bin_dirs], [runtime.conf_dir for runtime in runtimes]


def _place(paths: NodePaths, readers: list[Runtime]) -> Placement:
    can_add_file = not any(runtime.loads_several for runtime in readers)
    if paths.network or not _networks_of(paths):
        network = choose_target_network(paths)
        try:
            pod_network = _pod_network(paths, readers)
        except NotReady:
            pod_network = network
        notice = f"Kubernetes pods will not use {network}: they use {pod_network}"
        return Placement(network, (), can_add_file, () if pod_network == network else (notice,))
    network = choose_target_network(paths, _pod_network(paths, readers))
    skipped = tuple(other for other in _networks_of(paths) if other.file < network.file)
    defects = {other: _defect(other, runtime, paths.root) for other in skipped for runtime in readers}
    notices = tuple(f"{readers[0].name} skips {other}: {defect}" for other, defect in defects.items() if defect)
    return Placement(network, skipped, can_add_file, notices)


def _folder_readers(paths: NodePaths, runtimes: list[Runtime], network: Network) -> FolderReaders:
    # Without a configuration, a runtime has its default directory.
    defaults = [Runtime(name) for name in installed_runtimes(paths)]
    names = [runtime.name for runtime in _readers(runtimes or defaults, paths)]
    by_runtime = runtime_reads_folders(paths, list(dict.fromkeys(names)))
    by_multus = multus.is_multus(network) and multus_reads_folders(paths)
    return FolderReaders(by_runtime, by_multus)


def _pod_network(paths: NodePaths, readers: list[Runtime]) -> Network:
    choices = {_runtime_network(runtime, paths.root): runtime for runtime in readers}
    if len(choices) > 1:
        uses = " and ".join(f"{runtime.name} uses {network}" for network, runtime in choices.items())
        raise NotReady(f"cannot tell which network pods use: {uses}", "select it with --network NAME")
    return next(iter(choices), None) or find_network(paths.mounted_conf_dir)


def _runtime_network(runtime: Runtime, root: str) -> Network:
    """Return the network that a runtime gives to pods. Raises NotReady if there is none."""
    directory = root + resolve_links(root, runtime.conf_dir)
    first = find_network(directory, runtime.default_network)
    if not runtime.skips_broken_networks:
        return first
    for network in list_networks(directory):
        if runtime.default_network in ("", network.name) and not _defect(network, runtime, root):
            return network
    raise NotReady(
        f"{runtime.name} has no usable network in {directory}. It skips {first}: {_defect(first, runtime, root)}",
        "set up the cluster network first",
    )


def _defect(network: Network, runtime: Runtime, root: str) -> str:
    """Return why a runtime can't use a network, or "" if it can. The installer supplies meshnet's own binary."""
    if not network.plugins:
        return "it is not a valid configuration"
    for plugin in (name for name in network.plugins if name != PLUGIN_TYPE):
        files = (root + resolve_links(root, f"{directory}/{plugin}") for directory in runtime.bin_dirs)
        if not any(map(os.path.isfile, files)):
            return f"{plugin} is not in {' or '.join(runtime.bin_dirs)}"
    return ""


def _runtimes_or_none(paths: NodePaths) -> list[Runtime]:
    """Return the plausible runtimes. If they are unreadable, the network's binaries must confirm ``paths``."""
    try:
        return _plausible(read_runtimes(paths), paths)
    except NotReady:
        if _starts_pods(Runtime("", (paths.bin_dir,), paths.conf_dir, paths.network), paths.root):
            return []
        raise


def _plausible(runtimes: list[Runtime], paths: NodePaths) -> list[Runtime]:
    """Narrow the possible settings to those with which the node can start pods, if there are any."""
    if working := [runtime for runtime in runtimes if _starts_pods(runtime, paths.root)]:
        return working
    # If the network's binaries are only in bin_dir, the runtime was given that directory in some other way.
    corrected = [replace(runtime, bin_dirs=(paths.bin_dir,)) for runtime in runtimes]
    return [runtime for runtime in dict.fromkeys(corrected) if _starts_pods(runtime, paths.root)] or runtimes


def _starts_pods(runtime: Runtime, root: str) -> bool:
    try:
        return not _defect(_runtime_network(runtime, root), runtime, root)
    except NotReady:
        return False


def _readers(runtimes: list[Runtime], paths: NodePaths) -> list[Runtime]:
    """Return the runtimes that read their networks from ``paths.conf_dir``."""
    return [runtime for runtime in runtimes if _is_same_directory(paths.root, runtime.conf_dir, paths.conf_dir)]


def _searches(runtime: Runtime, directory: str, root: str) -> bool:
    return any(_is_same_directory(root, directory, bin_dir) for bin_dir in runtime.bin_dirs)


def _is_same_directory(root: str, first: str, second: str) -> bool:
    """Return whether two paths on the node lead to one directory, through links or a bind mount."""
    first = root + resolve_links(root, first)
    second = root + resolve_links(root, second)
    try:
        return os.path.samefile(first, second)
    except OSError:  # the installer may have to create it
        return first == second


def _networks_of(paths: NodePaths) -> list[Network]:
    return list_networks(paths.mounted_conf_dir)


def _subject(runtime: Runtime, runtimes: list[Runtime]) -> str:
    return f"{runtime.name} {'looks' if len(runtimes) == 1 else 'may look'}"


def _fix(runtimes: list[Runtime], hint: str) -> str:
    """Return ``hint``, unless the runtime's configuration has several readings, which no option can settle."""
    if len(runtimes) == 1:
        return hint
    return "set the CNI directories in each of the runtime's configuration files, and remove those of an unused runtime"
