"""Keep a slow reload from undoing a newer one.

Specs are read before the namespace is locked, because long lists would delay repairs. Meanwhile, a file can be edited
and applied by another process.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path

from meshnet.core.model.errors import BusyError
from meshnet.service.watch.list_files import signature

MAX_READS = 5

ListFiles = Callable[[], Iterable[str | Path]]
OnLocked = Callable[[], None]
"""To be called once the namespace is locked, before anything changes."""


class _Outdated(Exception):
    """A file has changed since it was read."""


def apply_latest(list_files: ListFiles, read_and_apply: Callable[[OnLocked], None]) -> None:
    """Call ``read_and_apply``, and start again if the files have changed by the time that it has the lock."""
    for _ in range(MAX_READS):
        with suppress(_Outdated):
            read_and_apply(partial(_require_unchanged, list_files, _signatures(list_files)))
            return
    raise BusyError("the specs kept changing while they were read", hint="reload once they are complete")


def _signatures(list_files: ListFiles) -> dict[str, object]:
    """Return the state of each regular file. A pipe can't be read again."""
    states = {str(path): signature(path) for path in list_files()}
    return {path: state for path, state in states.items() if state and state.is_regular}


def _require_unchanged(list_files: ListFiles, before: dict[str, object]) -> None:
    if _signatures(list_files) != before:
        raise _Outdated
