"""A set of domains as one sorted text. A frozenset needs five times the memory, and seconds to store or to send.

Each line has a name and three ranks, as in ``example.org 011``. They are for the name itself, for the names one label
below it, and for deeper ones. Among the lines that cover a name, the highest rank decides, and an odd one lists it.
"""

from __future__ import annotations

import hashlib
import heapq
import io
import re
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import takewhile
from pickle import PickleBuffer
from typing import SupportsIndex

EXACT = "100"
CHILDREN = "010"
BELOW = "011"
WHOLE = "111"
LISTED, EXCEPTED, IMPORTANT, IMPORTANT_EXCEPTION = "1234"
RANKS = slice(-4, -1)
PORTS_PREFIX = "!"
"""Sorts the entries with ports first, so that they are found without reading the others."""

LINE = re.compile(rb".*\n")
SPECIAL_RANKS = re.compile(rb" (?!100|011|111)")
PARENT = re.compile(rb"(?m)^[^.\n]*+\.([^ :]++)")
WILDCARD_BASE = re.compile(rb"(?m)^!?+([^ :]++)[^ ]*+ [024][13]")
MAX_LINE_BYTES = 300
BLOCK_BYTES = 1024
RUN_LINES = 1 << 17
MAX_RECENT = 1024


class PackedDomains:
    """An immutable set of patterns. With ``subdomains``, each of them means its name and all below it."""

    __slots__ = ("_index", "_recent", "digest", "subdomains", "text")

    def __init__(self, patterns: Iterable[str] = ()) -> None:
        packer = Packer()
        for pattern in patterns:
            packer.add(*split_pattern(pattern))
        self.__setstate__((packer.text(), "", False))

    @classmethod
    def from_text(cls, text: bytes | memoryview, digest: str = "", *, subdomains: bool = False) -> PackedDomains:
        """Return the set for a Packer's text. If its digest is passed, the text is not read until it is needed."""
        domains = cls.__new__(cls)
        domains.__setstate__((text, digest, subdomains))
        return domains

    def with_subdomains(self, subdomains: bool) -> PackedDomains:
        if subdomains == self.subdomains:
            return self
        return self.from_text(self.text, self.digest, subdomains=subdomains)

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[type, tuple[()], object]:
        text = PickleBuffer(self.text) if int(protocol) >= 5 else bytes(self.text)  # a buffer needn't be copied
        return PackedDomains, (), (text, self.digest, self.subdomains)

    def __setstate__(self, state: tuple[bytes | memoryview, str, bool]) -> None:
        self.text, digest, self.subdomains = state
        self.digest = digest or hashlib.sha256(self.text).hexdigest()
        self._index: tuple[list[bytes], list[int]] | None = None
        self._recent: dict[str, bytes] = {}

    def __bool__(self) -> bool:
        return bool(self.text)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, PackedDomains):
            return NotImplemented
        return (self.digest, self.subdomains) == (other.digest, other.subdomains)

    def __hash__(self) -> int:
        return hash(self.digest)

    def __repr__(self) -> str:
        return f"PackedDomains({self.digest[:16]}, subdomains={self.subdomains})"

    def __iter__(self) -> Iterator[str]:
        """Yield the patterns. They describe the set fully only if it ``is_plain``."""
        return self._patterns(self._lines())

    @property
    def is_plain(self) -> bool:
        """Whether it has no exceptions, and no wildcards for a single label."""
        return not SPECIAL_RANKS.search(self.text)

    def with_ports(self) -> Iterator[str]:
        """Yield the entries that have the form ``pattern:PORTS``."""
        return self._patterns(takewhile(lambda line: line.startswith(PORTS_PREFIX.encode()), self._lines()))

    def parents(self) -> set[str]:
        """Return the name above each entry, such as ``example.org`` for ``www.example.org`` or ``*.example.org``."""
        names = {match[1] for regex in (PARENT, WILDCARD_BASE) for match in regex.finditer(self.text)}
        return set(map(bytes.decode, names))

    def ending_with(self, suffix: str) -> Iterator[str]:
        """Yield the entries whose name ends with a text. This searches the whole set."""
        for match in re.finditer(re.escape(suffix.encode()) + rb"[ :].*\n", self.text):
            text = bytes(self.text[max(0, match.end() - MAX_LINE_BYTES) : match.end()])
            yield from self._patterns(text.splitlines(keepends=True)[-1:])

    def isdisjoint(self, patterns: Iterable[str], /) -> bool:
        """Return whether a name is not listed, given its ``covering_patterns``."""
        highest = 0
        for position, pattern in enumerate(patterns):
            if (ranks := self._recent.get(pattern)) is None:
                ranks = self._look_up(pattern)
            if ranks:
                wildcard_depth = 1 if position == 1 else 2
                highest = max(highest, ranks[wildcard_depth if pattern[:2] == "*." else 0])
        return highest % 2 == 0

    def changes_since(self, old: PackedDomains) -> tuple[int, int]:
        """Return how many names came and how many went. One whose meaning changed counts as both."""
        added = removed = 0
        old_lines = old._lines()
        old_line = next(old_lines, b"")
        for line in self._lines():
            while old_line and old_line < line:
                removed = removed + 1
                old_line = next(old_lines, b"")
            if old_line == line:
                old_line = next(old_lines, b"")
            else:
                added += 1
        return added, removed + bool(old_line) + sum(1 for _ in old_lines)

    def _lines(self) -> Iterator[bytes]:
        return map(re.Match.group, LINE.finditer(self.text))

    def _patterns(self, lines: Iterable[bytes]) -> Iterator[str]:
        for line in lines:
            name = line.rpartition(b" ")[0].decode().removeprefix(PORTS_PREFIX)
            exact, _, below = self._widened(line[RANKS])
            if exact % 2:
                yield name
            if below % 2 and name.partition(":")[0] != "*":
                yield f"*.{name}"

    def _widened(self, ranks: bytes) -> bytes:
        if not self.subdomains or ranks[0] == ranks[1] == ranks[2]:
            return ranks
        listing = max((rank for rank in ranks if rank % 2), default=0)
        return bytes(max(rank, listing) for rank in ranks)

    def _look_up(self, pattern: str) -> bytes:
        """Return the ranks for a pattern, and remember them. Most names share patterns such as ``*.com``."""
        if len(self._recent) >= MAX_RECENT:
            self._recent.clear()
        ranks = self._find(split_pattern(pattern)[0])
        self._recent[pattern] = ranks = ranks and self._widened(ranks)
        return ranks

    def _find(self, name: str) -> bytes:
        """Return the ranks of a name, which are empty if it has no line."""
        self._index = first_names, starts = self._index or self._build_index()
        key = f"{name} ".encode()
        number = bisect_right(first_names, key)
        block = b"\n" + self.text[starts[number - 1] : starts[number]] if number else b""
        return block.partition(b"\n" + key)[2][: len(EXACT)]

    def _build_index(self) -> tuple[list[bytes], list[int]]:
        """Return the first name and the offset of each block of lines."""
        first_names = []
        starts = [0]
        while first := LINE.match(self.text, starts[-1]):
            first_names.append(first[0][: RANKS.start])
            last = LINE.match(self.text, starts[-1] + BLOCK_BYTES)
            starts.append(last.end() if last else len(self.text))
        return first_names, starts


class Packer:
    """Builds the text of a set. It sorts in runs, because a million separate strings take 80 MB.

    ``count`` is the number of entries. It includes repeated ones until ``text`` is called.
    """

    def __init__(self) -> None:
        self.count = 0
        self._lines: list[str] = []
        self._runs: list[bytes] = []

    def add(self, name: str, ranks: str) -> None:
        self.count += 1
        self._lines.append(f"{name} {ranks}\n")
        if len(self._lines) == RUN_LINES:
            self._end_run()

    def _end_run(self) -> None:
        self._lines.sort()
        self._runs.append("".join(self._lines).encode())
        self._lines = []

    def text(self) -> bytes:
        """Return the entries so far, with one line for each name."""
        self._end_run()
        merged = io.BytesIO()
        pending = b""
        pending_name = b"\n"
        name_part = slice(RANKS.start)
        for line in heapq.merge(*map(io.BytesIO, self._runs)):
            if (name := line[name_part]) == pending_name:
                combined = pending if line == pending else name + bytes(map(max, line[RANKS], pending[RANKS])) + b"\n"
                self.count -= combined in (line, pending)
                pending = combined
            else:
                merged.write(pending)
                pending = line
                pending_name = name
        merged.write(pending)
        self._runs = [merged.getvalue()]
        return self._runs[0]


def split_pattern(pattern: str) -> tuple[str, str]:
    """Return the name and the ranks of a pattern's line."""
    name, ranks = (pattern[2:], BELOW) if pattern.startswith("*.") else (pattern, EXACT)
    return PORTS_PREFIX + name if ":" in name else name, ranks
