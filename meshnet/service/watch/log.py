"""The log messages of ``meshnet watch``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal

from meshnet.core.model.errors import MeshnetError, describe_error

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


def failed_reload(error: MeshnetError | OSError) -> Entry:
    message, *details = error.lines() if isinstance(error, MeshnetError) else [describe_error(error)]
    return Entry("error", f"keeping the previous rules: {message}", details=details)


def count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
