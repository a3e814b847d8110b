"""Collect the names of a list, and keep count of the entries that no rule for names can express."""

from __future__ import annotations

import enum
import re
from collections import Counter
from collections.abc import Iterator

from meshnet.core.model.hostname import MAX_NAME_LENGTH, normalise_host_name
from meshnet.core.model.packed_domains import Packer
from meshnet.core.model.text import printable
from meshnet.host.list_formats.entries import ENTRY

MAX_EXAMPLES = 3
is_normal_name = re.compile(
    rf"(?!.{{{MAX_NAME_LENGTH + 1}}})(?:[-a-z0-9_]{{1,63}}+\.)*+[a-z][-a-z0-9]{{0,62}}+"
).fullmatch
"""Accepts most names that ``normalise_host_name`` would leave as they are, in a fraction of its time."""


class Unusable(enum.Enum):
    """Why an entry is left out."""

    PARTIAL = "with a keyword, a regular expression or a wildcard inside a name"
    CONTENT = "for a URL or a part of a page"
    CONDITION = "with another condition than the name"
    ADDRESS = "for addresses, which belong in to.cidrs or to.files"
    INCLUDE = "for another list, which belongs in domainFiles too"
    INVALID = "with an invalid name"


class Entries(Packer):
    """Collects the names of a list, and counts the entries that are left out.

    ``line_number`` is that of the line being read, or 0 in a format without lines.
    """

    def __init__(self) -> None:
        super().__init__()
        self.line_number = 0
        self.exceptions = 0
        self.is_mixed = False
        self._first_exception = ""
        self._unusable: Counter[Unusable] = Counter()
        self._examples: dict[Unusable, list[str]] = {}

    def add_name(self, text: str, ranks: str, entry: str) -> bool:
        """Add the name ``text``, or else leave its ``entry`` out. Return whether it was added."""
        name = text if is_normal_name(text) else normalise_host_name(text)
        if name is not None:
            self.add(name, ranks)
        elif ENTRY.fullmatch(text):
            self.leave_out(Unusable.ADDRESS, entry)
        else:
            self.leave_out(Unusable.PARTIAL if "*" in text else Unusable.INVALID, entry)
        return name is not None

    def count_exception(self, entry: str) -> None:
        self.exceptions += 1
        self._first_exception = self._first_exception or self._quote(entry)

    def leave_out(self, reason: Unusable, entry: str) -> None:
        self._unusable[reason] += 1
        if self._unusable[reason] <= MAX_EXAMPLES:
            self._examples.setdefault(reason, []).append(self._quote(entry))

    def notes(self) -> Iterator[str]:
        """Yield a sentence for each way in which the list does less than its author meant."""
        if total := self._unusable.total():
            reasons = "; ".join(map(self._describe, self._unusable))
            yield f"{total:,} {'entry is' if total == 1 else 'entries are'} left out: {reasons}"
        if self.exceptions:
            subject = "exception applies" if self.exceptions == 1 else "exceptions apply"
            yield f"{self.exceptions:,} {subject} only to the entries of this file ({self._first_exception})"

    def _describe(self, reason: Unusable) -> str:
        count = self._unusable[reason]
        more = ", …" if count > MAX_EXAMPLES else ""
        return f"{count:,} {reason.value} ({', '.join(self._examples[reason])}{more})"

    def _quote(self, entry: str) -> str:
        text = printable(entry, 60)
        return f"line {self.line_number}: {text}" if self.line_number else text
