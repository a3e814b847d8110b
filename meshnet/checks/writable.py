"""Find specs and lists that other users can change, and with them the host's rules."""

import grp
import os
import pwd
import shlex
import stat
from collections.abc import Iterator
from pathlib import Path

from meshnet.core.model.host_spec import HostSpec
from meshnet.core.model.text import printable
from meshnet.core.spec.host import list_files
from meshnet.host.combined_specs import CombinedSpecs
from meshnet.host.user_files import STDIN_NAME, STREAMS, spec_directory


def writable_warnings(combined: CombinedSpecs) -> Iterator[str]:
    """Yield a message for each file of the new specs that others than its owner can write to."""
    for spec in combined.new:
        file = spec.source.file
        paths = [Path(file)] if file and file != STDIN_NAME and not file.startswith(STREAMS) else []
        if isinstance(spec, HostSpec):
            paths += dict.fromkeys(spec_directory(file) / entry.path for _, entry in list_files(spec))
        yield from filter(None, map(writable_warning, paths))


def writable_warning(path: Path) -> str:
    """Return a message if others than root and the owner can change a file or folder, or else ""."""
    try:
        status = path.stat()
    except OSError:  # a spec that was built in Python has no files
        return ""
    if status.st_mode & stat.S_IWOTH:
        writers = "every user"
    elif status.st_mode & stat.S_IWGRP and not _is_private_group(status):
        writers = f"the members of the group {status.st_gid}"
    else:
        return ""
    name = printable(str(path), 1024)
    return f"{writers} can change {name}, and with it this host's rules. Run `chmod go-w -- {shlex.quote(name)}`"


def _is_private_group(status: os.stat_result) -> bool:
    """Return whether the file's group is root's, or one that Debian and Fedora create for its owner alone."""
    if status.st_gid == 0:
        return True
    try:
        group = grp.getgrgid(status.st_gid)
        owner = pwd.getpwuid(status.st_uid).pw_name
    except KeyError:
        return False
    return group.gr_name == owner and set(group.gr_mem) <= {owner}
