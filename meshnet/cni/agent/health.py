"""Decides whether the agent is ready, and tells its probes through files, so that they start no Python."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

from meshnet.cni.install.manifests import HEARTBEAT_SUFFIX, WORKING_SUFFIX
from meshnet.cni.install.node_files import BINARY_NAME, file_fingerprint, list_directory
from meshnet.cni.install.paths import NodePaths, resolve_links
from meshnet.cni.install.readiness import tool_directories, try_plugin

TRIAL_SECONDS = 600.0
"""How long a successful trial counts, while none of the files that it has used changes."""

RETRY_SECONDS = 10.0
TOOL_PREFIXES = ("nft", "iptables", "ip6tables", "xtables", "ipset")
LIBRARY_DIRS = ("/usr/lib", "/usr/lib64", "/lib/modules")


class ProbeFiles:
    """The files that the readiness and liveness probes read. Does nothing if ``ready_file`` is empty."""

    def __init__(self, ready_file: str) -> None:
        self._ready_file = ready_file
        if ready_file:
            Path(ready_file).unlink(missing_ok=True)  # left by a killed agent
        self.report_ready(False)
        self.report_alive()

    def report_alive(self) -> None:
        if self._ready_file:
            Path(self._ready_file + HEARTBEAT_SUFFIX).touch()

    def report_installed(self) -> None:
        if self._ready_file and not Path(self._ready_file).exists():
            Path(self._ready_file).touch()

    def report_ready(self, is_ready: bool) -> None:
        if not self._ready_file:
            return
        path = Path(self._ready_file + WORKING_SUFFIX)
        if is_ready:
            path.touch()
        else:
            path.unlink(missing_ok=True)


class PluginHealth:
    """Knows whether the installed plugin can write rules. A trial is expensive, so it waits for a reason."""

    def __init__(
        self, paths: NodePaths, log: Callable[[str], None], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._paths = paths
        self._log = log
        self._clock = clock
        self._fingerprint: object = None
        self._valid_until = 0.0
        self._problem = ""

    def is_working(self) -> bool:
        fingerprint = self._read_fingerprint()
        if fingerprint != self._fingerprint or self._clock() >= self._valid_until:
            problem = try_plugin(self._paths, is_fresh=True)
            if problem and problem != self._problem:
                self._log(f"not ready: {problem}")
            self._problem = problem
            self._fingerprint = fingerprint
            self._valid_until = self._clock() + (RETRY_SECONDS if problem else TRIAL_SECONDS)
        return not self._problem

    def _read_fingerprint(self) -> object:
        """Return a value that changes along with the plugin, the node's netfilter tools, or what they load."""
        root = self._paths.root
        paths = [f"{self._paths.bin_dir}/{BINARY_NAME}", "/etc/ld.so.cache"]
        for directory in {resolve_links(root, name) for name in tool_directories(self._paths)}:
            names = list_directory(root + directory)
            paths += [f"{directory}/{name}" for name in names if name.startswith(TOOL_PREFIXES)]
        for directory in LIBRARY_DIRS:
            names = list_directory(root + resolve_links(root, directory))
            paths += [directory, *(f"{directory}/{name}" for name in names if "-linux-" in name)]
        return {path: file_fingerprint(root + resolve_links(root, path)) for path in paths}
