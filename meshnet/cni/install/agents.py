"""Leader election between the agents (``meshnet cni watch`` processes) on one node.

Two agents overlap during an upgrade. Only the leader, which is the newer one, may change the node's files. An agent
becomes leader by locking a new file and renaming it to ``LEADER_FILE``. The kernel releases the lock when the agent
exits, even after a crash.
"""

from __future__ import annotations

import fcntl
import os
import tempfile
from pathlib import Path

from meshnet.cni.install.node_files import TEMP_PREFIX

LEADER_FILE = ".meshnet-agent"
CONTEST_FILE = f"{TEMP_PREFIX}contested"
"""Exists while another program undoes each write of the leader. Every release's uninstaller removes this prefix."""


class Agent:
    """A candidate in the leader election. ``directory`` is the node's CNI configuration directory."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._lock_fd: int | None = None

    def try_to_lead(self) -> bool:
        """Become or remain the leader, unless a newer agent is running. Return whether this agent leads.

        Raises OSError if the lock file cannot be read or created.
        """
        if not os.path.isdir(self._directory):
            return True  # without the directory, there are no files for agents to compete over
        if self._lock_fd is not None:  # this agent has been the leader before
            if _is_same_file(self._lock_fd, f"{self._directory}/{LEADER_FILE}"):
                return True
            if is_agent_running(self._directory):
                return False
        self._become_leader()
        return True

    def mark_contest(self, is_contested: bool) -> None:
        """Tell ``meshnet cni ready`` whether another program undoes each write. Raises OSError on failure."""
        path = Path(self._directory, CONTEST_FILE)
        if is_contested:
            path.touch()
        else:
            path.unlink(missing_ok=True)

    def resign(self) -> None:
        """Release the lock, so that another agent can take over or the plugin can be uninstalled."""
        if self._lock_fd is not None:
            os.close(self._lock_fd)
            self._lock_fd = None

    def _become_leader(self) -> None:
        """Replace the leader file with a new file that this process has locked."""
        fd, temp_path = tempfile.mkstemp(prefix=TEMP_PREFIX, dir=self._directory)
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.replace(temp_path, f"{self._directory}/{LEADER_FILE}")
        if self._lock_fd is not None:  # left over from the last time this agent was leader
            os.close(self._lock_fd)
        self._lock_fd = fd
        self.mark_contest(False)


def is_agent_running(directory: str) -> bool:
    """Return whether a running agent holds the leader lock in a CNI configuration directory."""
    try:
        fd = os.open(f"{directory}/{LEADER_FILE}", os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
    except FileNotFoundError:
        return False
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(fd)
    return False


def is_contested(directory: str) -> bool:
    """Return whether a running agent says that another program undoes each of its writes."""
    return os.path.exists(f"{directory}/{CONTEST_FILE}") and is_agent_running(directory)


def _is_same_file(fd: int, path: str) -> bool:
    try:
        return os.path.samestat(os.fstat(fd), os.stat(path))
    except FileNotFoundError:
        return False
