"""The log messages of ``meshnet watch``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal

from meshnet.core.model.errors import MeshnetError
from meshnet.service.watch.forked_job import Failed

Kind = Literal[
    "watching", "waiting", "applied", "repaired", "backing-off", "warning", "error", "stopped", "proxy", "ready"
]


@dataclass(frozen=True, slots=True)
class Entry:
    """One log message. ``details`` are the differences that a change resolved, or the rest of an error."""

    event: Kind
    message: str
    causes: Sequence[str] = ()
    details: Sequence[str] = ()


Log = Callable[[Entry], None]


def warn_to(log: Log) -> Callable[[str], None]:
    return lambda message: log(Entry("warning", message))


def failed_reload(error: MeshnetError | OSError | Failed) -> Entry:
    failure = error if isinstance(error, Failed) else Failed.of(error)
    return Entry("error", f"keeping the previous rules: {failure.message}", details=failure.details)


def count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
