"""Look up the cgroups that a namespace's rules name, and those of its processes."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path

from meshnet.core.kernel import cgroups
from meshnet.core.model.names import is_safe_cgroup
from meshnet.core.model.observed.sockets import Process
from meshnet.diagnosis.cgroups import Cgroup, Cgroups
from meshnet.diagnosis.observe.active_rules import RuleDumps

MAX_CGROUPS = 1000
MAX_PATH_LENGTH = 1024
NAMED_CGROUP = re.compile(r'-m cgroup (?:! )?--path "?([^\s"]+)')


def read_cgroups(dumps: RuleDumps, processes: Iterable[Process] = ()) -> Cgroups:
    """Nothing is read unless a rule matches cgroups."""
    texts = [dump.text for state in dumps.iptables for dump in state.variants if "-m cgroup " in dump.text]
    if not texts and "cgroupv2" not in dumps.nft_text:
        return Cgroups()
    paths = {path.strip("/").replace("\\\\", "\\") for text in texts for path in NAMED_CGROUP.findall(text)}
    root = cgroups.mount_point()
    members = tuple(_members(processes))
    # The root of a cgroup namespace has a type. Its paths are not those of the rules.
    is_whole = root is not None and not Path(root, "cgroup.type").exists()
    if not is_whole or len(paths) > MAX_CGROUPS or any(len(path) > MAX_PATH_LENGTH for path in paths):
        return Cgroups(members=members)
    return Cgroups(True, tuple(_existing(sorted(filter(is_safe_cgroup, paths)))), members)


def _existing(paths: Iterable[str]) -> Iterator[Cgroup]:
    for path in paths:
        with contextlib.suppress(FileNotFoundError):  # deleted meanwhile
            if number := cgroups.cgroup_id(path):
                statistics = Path(cgroups.directory(path)).with_name("cgroup.stat").read_text(encoding="ascii")
                yield Cgroup(path, number, "nr_dying_descendants 0\n" not in statistics)


def _members(processes: Iterable[Process]) -> Iterator[tuple[int, str]]:
    for process in islice(processes, 10 * MAX_CGROUPS):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            text = Path(f"/proc/{process.pid}/cgroup").read_text(encoding="utf-8", errors="replace")
            if line := re.search(r"^0::/(.*)", text, re.MULTILINE):
                yield process.pid, line[1][:MAX_PATH_LENGTH]
