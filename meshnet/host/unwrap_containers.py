"""Note on the host which container each ``unwrap --container`` serves, so that ``status`` there can find it.

A note only says where to look. One that a killed command leaves behind is ignored once its container or spec is gone.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

from meshnet.core.kernel import debug, netns_life
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.observed.health import MAX_PROXIES
from meshnet.core.model.text import printable
from meshnet.host import store

DIRECTORY = store.DIRECTORY.with_name("unwrap-containers")
MAX_NOTE_BYTES = 4096


class Note(NamedTuple):
    """A record of the container that one ``unwrap --container`` serves.

    ``name`` is the command's spec. ``pid`` is a process in the container, and ``inode`` its namespace.
    """

    name: str
    container: str
    pid: int
    inode: int


@contextlib.contextmanager
def noted(host_identity: str, note: Note) -> Iterator[None]:
    """Keep the note while the block runs. Without a writable /run, there is none."""
    path = DIRECTORY / f"{host_identity}.{note.name}"
    with contextlib.suppress(OSError):
        if store.is_private(DIRECTORY.parent):
            DIRECTORY.mkdir(0o700, exist_ok=True)
        if store.is_private(DIRECTORY):
            with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w", encoding="ascii") as file:
                json.dump(note, file)
    try:
        yield
    finally:
        with contextlib.suppress(OSError):
            if store.is_private(DIRECTORY):
                path.unlink()


def read_notes(host: Namespace) -> list[Note]:
    """Return the notes of the commands that listen in a namespace, or did until they were killed."""
    notes = []
    paths = DIRECTORY.glob(f"{identify(host)}.*") if store.is_private(DIRECTORY) else ()
    for path in sorted(islice(paths, MAX_PROXIES)):
        with debug.suppress(OSError, ValueError), path.open("rb") as file:
            match json.loads(file.read(MAX_NOTE_BYTES)):
                case [str(name), str(container), int(pid), int(inode)]:
                    notes.append(Note(name, printable(container), pid, inode))
    return notes


def identify(namespace: Namespace) -> str:
    """Return a name that no later namespace has, for use in file names."""
    return f"{namespace.inode}.{netns_life.cookie(namespace)}"
