"""The locations of CNI binaries and network configurations in each Kubernetes distribution."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from importlib import import_module
from typing import Any

from meshnet.core.model.errors import UsageError

NETWORK_NAME_HINT = "\nto select a network by name, use --network NAME"
CONTAINERD_CONFIG = "/etc/containerd/config.toml"
CRI_SECTIONS = ("io.containerd.cri.v1.runtime", "io.containerd.grpc.v1.cri", "cri")
"""The name of containerd's CRI section in versions 3, 2 and 1 of its configuration format."""

MAX_LINKS = 40


@dataclass(frozen=True, slots=True)
class NodePaths:
    """Where to install the plugin on a node.

    ``bin_dir`` (plugin binaries) and ``conf_dir`` (network configurations) are paths as the node sees them. ``root`` is
    where the node's file system is mounted in this process. ``network`` names the target network; "" selects the
    network that pods use. With ``multus``, the plugin gets a network of its own instead. ``profile`` is the
    distribution that the user named, if any.
    """

    bin_dir: str = "/opt/cni/bin"
    conf_dir: str = "/etc/cni/net.d"
    root: str = ""
    network: str = ""
    multus: bool = False
    profile: str = field(default="", compare=False)

    @property
    def distribution(self) -> str:
        """The name of the node's profile. The manifests pass only directories, so those can tell it too."""
        if self.profile not in ("", "standard"):
            return self.profile
        return next((name for name, paths in PROFILES.items() if paths.conf_dir == self.conf_dir), "standard")

    @property
    def mounted_bin_dir(self) -> str:
        return self.root + self.bin_dir

    @property
    def mounted_conf_dir(self) -> str:
        return self.root + self.conf_dir


PROFILES = {
    "standard": NodePaths(),
    "gke": NodePaths("/home/kubernetes/bin"),
    "openshift": NodePaths("/var/lib/cni/bin", "/etc/cni/multus/net.d", multus=True),
    "k3s": NodePaths("/var/lib/rancher/k3s/data/cni", "/var/lib/rancher/k3s/agent/etc/cni/net.d"),
    "microk8s": NodePaths("/var/snap/microk8s/current/opt/cni/bin", "/var/snap/microk8s/current/args/cni-network"),
    "minikube": NodePaths(),
}
"""Taken from each distribution's documentation and Istio's platform profiles. OpenShift uses Multus's directory."""


def resolve_paths(
    profile: str, binaries: str | None, networks: str | None, root: str = "", network: str = ""
) -> NodePaths:
    """Return the CNI directories of the Kubernetes distribution named by ``profile``, such as "k3s".

    The other arguments are the command-line options of the same name:

    ``binaries``: overrides the directory of plugin binaries.
    ``networks``: overrides the directory of network configuration files.
    ``root``: where the node's file system is mounted, such as /host.
    ``network``: selects one of the configured networks by name.

    Raises UsageError if ``binaries`` or ``networks`` is a relative path.
    """
    for option, directory in (("--binaries", binaries), ("--networks", networks)):
        if directory and not directory.startswith("/"):
            raise UsageError(
                f"{option} {directory} isn't an absolute path",
                hint="pass a directory that starts with /" + (NETWORK_NAME_HINT if option == "--networks" else ""),
            )
    defaults = PROFILES[profile]
    conf_dir = networks or defaults.conf_dir
    # In the runtime's own directory, a network with only this plugin could become the one that all pods use.
    multus = defaults.multus and not network and conf_dir.rstrip("/") != PROFILES["standard"].conf_dir
    return NodePaths(binaries or defaults.bin_dir, conf_dir, root.rstrip("/"), network, multus, profile)


def resolve_links(root: str, path: str) -> str:
    """Return a path on the node without symbolic links. An absolute link starts at ``root``, as it does on the node."""
    resolved = "/"
    pending = path.split("/")
    link_count = 0
    while pending:
        candidate = os.path.normpath(os.path.join(resolved, pending.pop(0)))
        if link_count < MAX_LINKS and os.path.islink(root + candidate):
            link_count += 1
            target = os.readlink(root + candidate)
            pending[:0] = target.split("/")
            resolved = "/" if target.startswith("/") else resolved
        else:
            resolved = candidate
    return resolved


def __getattr__(name: str) -> Any:
    if name != "containerd_bin_dirs":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module("meshnet.cni.install.runtimes"), name)  # its new module imports this one
