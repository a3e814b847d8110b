"""Validation problems and their formatting."""

from __future__ import annotations

from collections.abc import Iterable

from meshnet.core.model.errors import SpecError
from meshnet.core.model.value import value

ROOT_PATH = ""
"""The field path that refers to the whole document."""


@value
class Problem:
    """A validation error with a hint on how to fix it. ``path`` is the field, such as ``inbound.port``."""

    line: int
    path: str
    message: str
    hint: str

    def text(self, file: str) -> str:
        """Format the problem as ``file:line: path: message: hint``, omitting empty parts."""
        if self.line:
            place = [f"{file}:{self.line}", self.path]
        elif self.path:
            place = [f"{file}.{self.path}"]
        else:
            place = [file]
        return ": ".join(part for part in (*place, self.message, self.hint) if part)


def to_spec_error(file: str, problems: Iterable[Problem]) -> SpecError:
    """Combine problems into one SpecError, sorted by line."""
    return SpecError([problem.text(file) for problem in sorted(problems, key=lambda problem: problem.line)])
