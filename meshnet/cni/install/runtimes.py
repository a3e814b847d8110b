"""Reads the container runtime's configuration, to learn where it looks for networks and plugins.

The files don't always tell. A node may have two runtimes, and containerd's versions merge imported files differently.
Each possible reading is therefore a ``Runtime`` of its own, and ``placement.py`` chooses between them.

containerd reads /etc/containerd/config.toml, its ``imports`` and conf.d/*.toml; k3s and MicroK8s have their own file.
Its pods use the first .conf, .conflist or .json file by name, which is also assumed if no runtime is found.

CRI-O reads /etc/crio/crio.conf and crio.conf.d/. Its pods use ``cni_default_network``, or else the first valid file
whose plugins all have a binary.
"""

from __future__ import annotations

import contextlib
import glob
import os
import re
import tomllib
from dataclasses import dataclass
from typing import Any

from meshnet.cni.config_file import read_config_file
from meshnet.cni.install.node_files import list_directory
from meshnet.cni.install.paths import CONTAINERD_CONFIG, CRI_SECTIONS, NodePaths, resolve_links
from meshnet.core.model.errors import NotReady, describe_error

CONTAINERD = "containerd"
CRIO = "CRI-O"
CONTAINERD_DROP_INS = "conf.d/*.toml"
CRIO_CONFIG = "/etc/crio/crio.conf"

BUNDLED_CONTAINERD_CONFIGS = {
    "k3s": "/var/lib/rancher/k3s/agent/etc/containerd/config.toml",
    "microk8s": "/var/snap/microk8s/current/args/containerd.toml",
}
"""These distributions run a containerd of their own, whatever else is on the node."""

SOCKETS = {CONTAINERD: "/run/containerd/containerd.sock", CRIO: "/run/crio/crio.sock"}
KUBELET_FILES = ("/var/lib/kubelet/kubeadm-flags.env", "/var/lib/kubelet/config.yaml")
KUBELET_ENDPOINT = re.compile(rb"""^[^#\n]*container-?runtime-?endpoint["']?[ =:]+["']?([^\s"']+)""", re.I | re.M)

Table = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Runtime:
    """A runtime's CNI settings, with directories as the node sees them.

    ``default_network`` names the pods' network, or is "" for the first. With ``loads_several``, a pod joins more than
    the first network.
    """

    name: str
    bin_dirs: tuple[str, ...] = (NodePaths().bin_dir,)
    conf_dir: str = NodePaths().conf_dir
    default_network: str = ""
    loads_several: bool = False

    @property
    def skips_broken_networks(self) -> bool:
        """Whether it passes over a network that is invalid or lacks a binary. containerd fails instead."""
        return self.name == CRIO


def read_runtimes(paths: NodePaths) -> list[Runtime]:
    """Return the settings that the node's runtime may have, or [] if no runtime is configured.

    Raises NotReady if a configuration file can't be read.
    """
    root = paths.root
    if bundled_config := BUNDLED_CONTAINERD_CONFIGS.get(paths.distribution):
        return _read_containerd(root, bundled_config)
    names = _kubelet_runtimes(root)
    runtimes = _read_containerd(root, CONTAINERD_CONFIG) if CONTAINERD in names else []
    runtimes += _read_crio(root) if CRIO in names else []
    running = [runtime for runtime in runtimes if os.path.lexists(root + SOCKETS[runtime.name])]
    return running or runtimes


def _kubelet_runtimes(root: str) -> list[str]:
    """Return the runtimes that the kubelet may use: all of them, unless its files name an endpoint."""
    for path in KUBELET_FILES:
        with contextlib.suppress(OSError):
            if match := KUBELET_ENDPOINT.search(read_config_file(root + resolve_links(root, path))):
                return [name for name, socket in SOCKETS.items() if match[1].endswith(socket.encode())]
    return list(SOCKETS)


def _read_containerd(root: str, path: str) -> list[Runtime]:
    main = _read_toml(root, path)
    documents = _with_imports(root, path)
    # Recent versions import conf.d by default, and older ones only on request.
    drop_ins = [] if "imports" in (main or {}) else _expand_import(root, path, CONTAINERD_DROP_INS)
    with_drop_ins = documents + [document for file in drop_ins for document in _with_imports(root, file)]
    if not with_drop_ins or any(map(_disables_cri, with_drop_ins)):
        return []
    # containerd 1 lets a later file replace a whole section. Only containerd 2, which merges keys, reads version 3.
    may_replace = (main or {}).get("version", 1) in (1, 2)
    readings = []
    for files in (with_drop_ins, documents):
        sections = [section for document in files if (section := _cri_section(document)) is not None]
        readings.append(_merge_containerd(sections))
        if may_replace:
            readings.append(_merge_containerd(sections[-1:]))
    return list(dict.fromkeys(readings))


def _with_imports(root: str, path: str) -> list[Table]:
    """Return a containerd configuration and all that it imports, in the order in which they apply."""
    documents = []
    pending = [path]
    loaded = set()
    while pending:
        path = pending.pop(0)
        real_path = resolve_links(root, path)
        if real_path in loaded or (document := _read_toml(root, path)) is None:
            continue
        loaded.add(real_path)
        documents.append(document)
        for pattern in _strings(document.get("imports")):
            pending += _expand_import(root, path, pattern)
    return documents


def _expand_import(root: str, parent: str, pattern: str) -> list[str]:
    directory, name = os.path.split(os.path.join(os.path.dirname(parent), pattern))
    if "*" not in pattern:
        return [f"{directory}/{name}"]
    matches = glob.glob(f"{glob.escape(root)}{resolve_links(root, directory)}/{name}", include_hidden=True)
    return sorted(match.removeprefix(root) for match in matches)


def _disables_cri(document: Table) -> bool:
    """Docker's containerd package has such a configuration."""
    return not set(CRI_SECTIONS).isdisjoint(_strings(document.get("disabled_plugins")))


def _cri_section(document: Table) -> Table | None:
    plugins = _table(document, "plugins")
    sections = [_table(plugins, name) for name in CRI_SECTIONS if name in plugins]
    return max(sections, key=lambda section: "cni" in section, default=None)


def _merge_containerd(sections: list[Table]) -> Runtime:
    defaults = Runtime(CONTAINERD)
    bin_dirs = defaults.bin_dirs
    conf_dir = defaults.conf_dir
    network_count = 1
    for cni in (_table(section, "cni") for section in sections):
        bin_dirs = _directories(cni.get("bin_dirs")) or _directories([cni.get("bin_dir")]) or bin_dirs
        (conf_dir,) = _directories([cni.get("conf_dir")]) or (conf_dir,)
        network_count = cni.get("max_conf_num", network_count)
    return Runtime(CONTAINERD, bin_dirs, conf_dir, loads_several=network_count != 1)


def _read_crio(root: str) -> list[Runtime]:
    drop_in_dir = resolve_links(root, f"{CRIO_CONFIG}.d")
    files = (CRIO_CONFIG, *(f"{drop_in_dir}/{name}" for name in list_directory(root + drop_in_dir)))
    documents = [document for file in files if (document := _read_toml(root, file)) is not None]
    if not documents and not os.path.lexists(root + SOCKETS[CRIO]):
        return []
    settings: Table = {}
    for document in documents:
        settings |= _table(_table(document, "crio"), "network")
    defaults = Runtime(CRIO)
    bin_dirs = _directories(settings.get("plugin_dirs")) or defaults.bin_dirs
    (conf_dir,) = _directories([settings.get("network_dir")]) or (defaults.conf_dir,)
    return [Runtime(CRIO, bin_dirs, conf_dir, str(settings.get("cni_default_network", "")))]


def _read_toml(root: str, path: str) -> Table | None:
    """Return a file's contents, or None if there is no such file."""
    try:
        return tomllib.loads(read_config_file(root + resolve_links(root, path)).decode())
    except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
        return None
    except (OSError, ValueError, RecursionError) as error:
        reason = error.strerror if isinstance(error, OSError) else describe_error(error)
        raise NotReady(
            f"cannot tell where the container runtime looks for CNI plugins: {root}{path}: {reason}",
            "fix the file, or pass the runtime's directories with --binaries and --networks",
        ) from None


def _table(parent: Table, key: str) -> Table:
    child = parent.get(key)
    return child if isinstance(child, dict) else {}


def _strings(items: object) -> list[str]:
    return [item for item in items if isinstance(item, str) and "\0" not in item] if isinstance(items, list) else []


def _directories(items: object) -> tuple[str, ...]:
    # A service's working directory is the root, so a relative path starts there.
    return tuple(os.path.normpath(f"/{item.lstrip('/')}") for item in _strings(items) if item)


def containerd_bin_dirs(root: str) -> tuple[str, ...]:  # deprecated
    """Return the CNI binary directories set in containerd's configuration, or () if it is unreadable or sets none."""
    try:
        runtimes = read_runtimes(NodePaths(root=root))
    except NotReady:
        return ()
    configured = (
        runtime
        for runtime in runtimes
        if runtime.name == CONTAINERD and runtime.bin_dirs != Runtime(CONTAINERD).bin_dirs
    )
    return next((runtime.bin_dirs for runtime in configured), ())
