"""Remembers that STATUS has succeeded. containerd asks every few seconds, and each trial loads a pod's rules.

A failure is never remembered, so a node that has been repaired is ready at once.
"""

from __future__ import annotations

import os
import time
from binascii import crc32

from meshnet import __version__
from meshnet.cni.plugin.config import Config

DIRECTORY = ".status"
"""In the state directory. No network's name starts with a dot."""

VALID_SECONDS = 45.0
"""With the runtime's own interval, a broken node is noticed within a minute."""

SLOTS = 16
"""Each caller has its own settings and PATH. They share a fixed number of files."""

TOOL_DIRECTORIES = ("/usr/local/sbin", "/usr/sbin", "/sbin", "/etc/alternatives")


class RecentStatus:
    """The last success of STATUS with this build, these settings and these tools. Any problem counts as none."""

    def __init__(self, config: Config) -> None:
        # A directory changes when a tool in it is installed or removed.
        paths = (__file__, config.kubeconfig, *os.environ.get("PATH", "").split(":"), *TOOL_DIRECTORIES)
        self._key = ascii([__version__, config.raw, [(path, _change_time(path)) for path in paths]]).encode()
        self._directory = f"{config.state_dir}/{DIRECTORY}"
        self._path = f"{self._directory}/{crc32(self._key) % SLOTS}"

    def has_succeeded(self) -> bool:
        try:
            with open(self._path, "rb") as file:
                age = time.time() - os.fstat(file.fileno()).st_mtime
                return 0 <= age < VALID_SECONDS and file.read(len(self._key) + 1) == self._key
        except OSError:
            return False

    def record_success(self) -> None:
        try:
            os.makedirs(os.path.dirname(self._directory), 0o700, exist_ok=True)
            os.makedirs(self._directory, 0o700, exist_ok=True)
            fd = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW, 0o600)
            with open(fd, "wb") as file:
                file.write(self._key)
        except OSError:
            return  # the next STATUS makes its own trial


def _change_time(path: str) -> int:
    try:
        return os.stat(path).st_ctime_ns
    except OSError:
        return 0
