"""A fake node in a temporary directory, with an installer for it."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from meshnet.cni.install.installer import DesiredState, Installer
from meshnet.cni.install.paths import NodePaths

if TYPE_CHECKING:
    from pathlib import Path

CONFLIST = '{"cniVersion": "0.4.0", "name": "n", "plugins": [\n  {"type": "bridge"}\n]}\n'
FOLDER_ENTRY = "n/zz-meshnet-cni.conf"
PLUGIN = """#!/bin/sh\necho '{"supportedVersions": ["0.4.0"]}'\n# """


class Node:
    def __init__(self, directory: Path, **extra: Any) -> None:
        self.root = directory / "node"
        self.conf_dir = self.root / "etc/cni/net.d"
        self.bin_dir = self.root / "opt/cni/bin"
        self.conf_dir.mkdir(parents=True)
        if "build_dir" not in extra:
            self.bin_dir.mkdir(parents=True)
            (self.bin_dir / "meshnet-cni").write_text(PLUGIN)
            (self.bin_dir / "meshnet-cni").chmod(0o755)
        self.logged: list[str] = []
        self.paths = NodePaths(root=str(self.root), network=extra.pop("network", ""), **extra.pop("directories", {}))
        self.installer = Installer(
            DesiredState(**{"paths": self.paths, "entry": {"interception": {}}} | extra), self.logged.append
        )

    def put(self, name: str, text: str) -> Path:
        path = self.conf_dir / name
        path.write_text(text)
        return path

    def content(self) -> dict[str, bytes]:
        """Return the contents of the CNI configuration directory, by relative path."""
        files = (path for path in sorted(self.conf_dir.rglob("*")) if path.is_file())
        return {str(path.relative_to(self.conf_dir)): path.read_bytes() for path in files}

    def install_runtime(self, *, reads_folders: bool, program: str = "containerd") -> Path:
        path = self.root / "usr/local/bin" / program
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("disableCheck loadOnlyInlinedPlugins" if reads_folders else "disableCheck")
        return path

    def plugin_types(self, name: str) -> list[str]:
        return [plugin["type"] for plugin in json.loads((self.conf_dir / name).read_text())["plugins"]]
