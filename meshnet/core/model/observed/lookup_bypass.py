"""A service on this host that looks names up for programs over a Unix socket, which no rule sees."""

from __future__ import annotations

from dataclasses import dataclass

MAX_BYPASSES = 256


@dataclass(frozen=True, slots=True)
class LookupBypass:
    """A local service that looks names up over a Unix socket, which no rule sees.

    ``is_fault``: libc uses the service, so the rules of ``spec`` for names fail for ordinary programs.
    """

    spec: str
    is_fault: bool
    summary: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.summary}. {self.remedy}"
