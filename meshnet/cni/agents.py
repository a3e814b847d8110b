"""Leader election between the agents (``meshnet cni watch`` processes) on one node.

Two agents overlap during an upgrade. Only the leader, which is the newer one, may change the node's files. An agent
becomes leader by locking a new file and renaming it to ``LEADER_FILE``. The kernel releases the lock when the agent
exits, even after a crash.
"""

from __future__ import annotations

import fcntl
import os
import tempfile

from meshnet.cni.node_files import TEMP_PREFIX

LEADER_FILE = ".meshnet-agent"


class Agent:
    """This process's part in the election. ``directory`` is the node's CNI configuration directory."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._fd = -1

    def try_to_lead(self) -> bool:
        """Become or remain the leader, unless a newer agent is running. Return whether this agent leads.

        Raises OSError if the lock file cannot be read or created.
        """
        if not os.path.isdir(self._directory):
            return True  # there is nothing to change yet
        if self._fd >= 0:
            if _is_same_file(self._fd, f"{self._directory}/{LEADER_FILE}"):
                return True
            if is_agent_running(self._directory):
                return False
        self._become_leader()
        return True

    def resign(self) -> None:
        """Release the lock, so that another agent can take over or the plugin can be uninstalled."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def _become_leader(self) -> None:
        """Replace the leader file with a new file that this process has locked."""
        fd, temp_path = tempfile.mkstemp(prefix=TEMP_PREFIX, dir=self._directory)
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.replace(temp_path, f"{self._directory}/{LEADER_FILE}")
        self.resign()
        self._fd = fd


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


def _is_same_file(fd: int, path: str) -> bool:
    try:
        return os.path.samestat(os.fstat(fd), os.stat(path))
    except FileNotFoundError:
        return False
