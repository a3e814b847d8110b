"""Checks that new pods get the plugin on this node, and that it can write their rules."""

from __future__ import annotations

import os
import time

from meshnet.cni.install import multus
from meshnet.cni.install.agents import is_contested
from meshnet.cni.install.network_files import Location, NetworkFiles
from meshnet.cni.install.networks import list_networks
from meshnet.cni.install.node import installed_config
from meshnet.cni.install.node_files import BINARY_NAME
from meshnet.cni.install.paths import NodePaths
from meshnet.cni.install.placement import find_placement, find_pod_network
from meshnet.core.kernel.process.run import SBIN, run
from meshnet.core.model.errors import MeshnetError, NotReady, describe_error
from meshnet.core.spec.jsontext import encode

STATUS_VERSION = "1.1.0"
"""The CNI version that introduced STATUS."""

BUNDLED_TOOL_DIRS = {"k3s": ("/var/lib/rancher/k3s/data/current/bin/aux",)}
"""What a distribution appends to its runtime's PATH, for nodes without iptables or nft of their own."""

NEWER_RUNTIME = "use a runtime that reads the network's folder of plugins, such as containerd 2.1"
DESCRIPTIONS = {
    "folder": "the entry is in the network's folder of plugins, as {path}. The provider's file is not changed",
    "list": "the entry is in the provider's own list, {path}, because nothing shows that its folder of plugins is read",
    "copy": "the entry is in {path}, a copy of a file that can hold only one plugin",
    "delegate": "the entry is in the main network of Multus, in {path}",
}


def why_not_ready(paths: NodePaths) -> str:
    """Return the reason why the plugin cannot set up pods on this node, or "" if it can."""
    try:
        if is_contested(paths.mounted_conf_dir):
            return describe_contest(paths)
        if not paths.multus and list_networks(paths.mounted_conf_dir):
            _require_placement(paths)
    except (MeshnetError, OSError) as error:
        return describe_error(error)
    return try_plugin(paths)


def describe_placement(paths: NodePaths) -> str:
    """Return a sentence that says how pods get the plugin. Raises NotReady if they don't."""
    if paths.multus:
        return f"the plugin is a network of its own for Multus, in {paths.mounted_conf_dir}/{multus.CONFIG_FILE}"
    location = _require_placement(paths)
    return DESCRIPTIONS[location.way].format(path=f"{paths.mounted_conf_dir}/{location.file}")


def describe_contest(paths: NodePaths) -> str:
    """Return the problem and its fix, for an entry that another program removes as soon as it is written."""
    try:
        plugins = find_pod_network(paths).plugins
    except NotReady:
        plugins = ()
    if "cilium-cni" in plugins:
        return f"Cilium keeps removing {BINARY_NAME} from its list: set its cni.exclusive to false, or {NEWER_RUNTIME}"
    return f"another program keeps removing {BINARY_NAME} from the network: stop that program, or {NEWER_RUNTIME}"


def try_plugin(paths: NodePaths, *, is_fresh: bool = False) -> str:
    """Call the installed plugin with STATUS, and return its problem, or "" if it can write rules.

    A chroot makes the plugin use the node's own iptables or nft. With ``is_fresh``, it can't reuse a recent success.
    """
    try:
        config = {**installed_config(paths).raw, "cniVersion": STATUS_VERSION}
        if is_fresh:
            config["args"] = {"time": time.time_ns()}  # it remembers a success for the same settings only
        chroot = ["chroot", paths.root] if paths.root else []
        argv = [*chroot, f"{paths.bin_dir}/{BINARY_NAME}"]
        env = {"CNI_COMMAND": "STATUS", "CNI_PATH": paths.bin_dir, "PATH": ":".join(tool_directories(paths))}
        result = run(argv, text=encode(config), env=env, timeout=20)
    except (MeshnetError, OSError) as error:
        return describe_error(error)
    if result.ok:
        return ""
    reason = result.out.strip() or result.err.strip() or f"exit code {result.code}"
    return f"the plugin's STATUS check failed: {reason}"


def tool_directories(paths: NodePaths) -> tuple[str, ...]:
    """Return the directories of the node in which the plugin looks for its tools."""
    own_directories = os.environ.get("PATH", os.defpath).split(":")
    return (*own_directories, *SBIN, *BUNDLED_TOOL_DIRS.get(paths.distribution, ()))


def _require_placement(paths: NodePaths) -> Location:
    """Return where pods get the entry from. Raises NotReady if they don't, or if they get another mesh's too."""
    directory = paths.mounted_conf_dir
    placement = find_placement(paths)
    files = NetworkFiles(directory, placement.folder_readers)
    if conflict := files.find_conflict(placement.network):
        raise conflict
    location = files.locate(placement.network)
    if location is None or not location.is_used:
        raise NotReady(f"{directory}/{placement.network.file} doesn't use {BINARY_NAME}: run `meshnet cni install`")
    files.refresh_copies()
    for step in files.steps():
        raise NotReady(f"{step.path} is outdated: run `meshnet cni install`")
    return location
