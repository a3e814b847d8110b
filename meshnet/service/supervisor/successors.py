"""Notice a ``meshnet up`` that is still starting, so that one which is ending doesn't remove the rules before it.

The new process takes its locks only once Python has loaded it, and until then only its command line shows it. This is a
courtesy to those who restart with SIGTERM. SIGQUIT needs no such guess, because it always leaves the rules.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from meshnet.core.kernel.netns import Namespace
from meshnet.host.locks import supervisor_pids

GRACE_SECONDS = 0.2
"""How long a shell may take to start its next command."""
MAX_START_SECONDS = 30.0
START_TIME_FIELD = 19
"""Its index in /proc/PID/stat, after the program's name."""


class _Command(NamedTuple):
    pid: int
    arguments: tuple[bytes, ...]


def await_successor(namespace: Namespace, has_taken_over: Callable[[], bool], pause: Callable[[], bool]) -> None:
    """Wait while another ``up`` is starting. ``pause`` waits a moment, and returns False if the user won't wait."""
    began = time.monotonic()
    while not has_taken_over() and pause():
        waited = time.monotonic() - began
        if waited > MAX_START_SECONDS or (waited > GRACE_SECONDS and not _is_one_starting(namespace)):
            return


def _is_one_starting(namespace: Namespace) -> bool:
    """Return whether a command has no lock yet. A wrapper such as sudo has the same arguments as its command."""
    commands = list(_younger_commands(namespace))
    running_pids = supervisor_pids(namespace)
    running = {command.arguments for command in commands if command.pid in running_pids}
    return any(command.arguments not in running for command in commands)


def _younger_commands(namespace: Namespace) -> Iterator[_Command]:
    """Yield this user's recent processes for ``meshnet up`` in the namespace that started after this one."""
    earliest = max(_start_time(Path("/proc/self")), time.clock_gettime(time.CLOCK_BOOTTIME) - MAX_START_SECONDS)
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError, ValueError):  # it has ended, or is another command
            words = (process / "cmdline").read_bytes().split(b"\0")
            position = words.index(b"up", 1)
            is_meshnet = words[position - 1].rpartition(b"/")[2] == b"meshnet"
            is_here = process.stat().st_uid == os.geteuid() and (process / "ns/net").stat().st_ino == namespace.inode
            if is_meshnet and is_here and _start_time(process) > earliest:
                yield _Command(int(process.name), tuple(words[position:]))


def _start_time(process: Path) -> float:
    """Return the seconds from the boot to the start of a process."""
    fields = (process / "stat").read_bytes().rpartition(b")")[2].split()
    return int(fields[START_TIME_FIELD]) / os.sysconf("SC_CLK_TCK")
