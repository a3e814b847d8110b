"""Lets the agent sleep until one of the node's CNI files changes."""

from __future__ import annotations

import os
import select
from collections.abc import Callable

from meshnet.cni.install.node_files import list_directory
from meshnet.cni.install.paths import NodePaths
from meshnet.core.kernel import inotify

WITHOUT_EVENTS_SECONDS = 1.0

# A provider that writes in place causes CLOSE_WRITE when its file is complete.
DIRECTORY_EVENTS = inotify.ENTRIES | inotify.CONTENT


class FileEvents:
    """Follows the directories of networks and of binaries, and the files that ``list_files`` returns."""

    def __init__(self, paths: NodePaths, list_files: Callable[[], list[str]], log: Callable[[str], None]) -> None:
        self._paths = paths
        self._list_files = list_files
        self._inotify = inotify.Inotify()
        self._stop_fd = os.eventfd(0, os.EFD_CLOEXEC)
        self._followed: list[tuple[str, int]] = []
        if self._inotify.fd < 0:
            log("cannot wait for changes of files, so polling each second: raise fs.inotify.max_user_instances")

    def wait(self, seconds: float) -> bool:
        """Sleep until something changes, for at most ``seconds``. Return False once ``stop`` has been called."""
        if self._inotify.fd < 0:
            return not select.select([self._stop_fd], [], [], min(seconds, WITHOUT_EVENTS_SECONDS))[0]
        if self._follow():
            seconds = 0  # a change may have come before its watch
        readable, _, _ = select.select([self._stop_fd, self._inotify.fd], [], [], seconds)
        if self._inotify.fd in readable:
            self._inotify.discard_events()
        return self._stop_fd not in readable

    def stop(self) -> None:
        os.eventfd_write(self._stop_fd, 1)

    def close(self) -> None:
        self._inotify.close()
        os.close(self._stop_fd)

    def _follow(self) -> bool:
        """Renew the watches, and return whether they are for other paths than before."""
        conf_dir = self._paths.mounted_conf_dir
        folders = [f"{conf_dir}/{name}" for name in list_directory(conf_dir)]
        directories = filter(os.path.isdir, (conf_dir, *folders, self._paths.mounted_bin_dir))
        followed = [(directory, DIRECTORY_EVENTS) for directory in directories]
        followed += [(conf_dir, inotify.EXISTENCE)]
        followed += [(os.path.realpath(path), inotify.CONTENT) for path in self._list_files()]
        self._inotify.follow(followed)
        is_new = followed != self._followed
        self._followed = followed
        return is_new
