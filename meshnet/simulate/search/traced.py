"""Track which packet field a number came from, so that a test on that number splits only that field."""

from __future__ import annotations

from typing import Any

from meshnet.core.model.marks import FULL_MASK
from meshnet.simulate.search.region import RegionTracker


class SourceAddress(int):
    """The sample's source address, which may equal its destination."""


class TracedMark(int):
    """A mark of the form ``constant ^ (mark & mark_bits) ^ (connmark & connmark_bits)``, for the sample's two marks.

    Targets change marks only with ``&`` and ``^``, which keep this form. Comparing or hashing the mark splits off the
    packets for which the result would differ. ``int()`` gives the sample's value without a split.
    """

    tracker: RegionTracker
    mark_bits: int
    connmark_bits: int

    def __and__(self, other: int) -> int:
        mask = other.pinned() if isinstance(other, TracedMark) else other
        return _traced(self.tracker, int(self) & mask, self.mark_bits & mask, self.connmark_bits & mask)

    def __xor__(self, other: int) -> int:
        mark_bits = self.mark_bits
        connmark_bits = self.connmark_bits
        if isinstance(other, TracedMark):
            mark_bits = mark_bits ^ other.mark_bits
            connmark_bits = connmark_bits ^ other.connmark_bits
        return _traced(self.tracker, int(self) ^ int(other), mark_bits, connmark_bits)

    def __or__(self, other: int) -> int:
        return self ^ other ^ (self & other)

    __rand__ = __and__
    __rxor__ = __xor__
    __ror__ = __or__

    def __eq__(self, other: Any) -> bool:
        if isinstance(other, TracedMark):
            return self ^ other == 0
        if not isinstance(other, int):
            return False
        difference = int(self) ^ other
        if difference & ~(self.mark_bits | self.connmark_bits):
            return False  # they differ in a bit that a rule has set
        if not self.mark_bits:
            self._split("connmark", self.connmark_bits, difference)
        elif self.connmark_bits and difference & ~self.mark_bits:
            self._split("connmark", self.connmark_bits & ~self.mark_bits, difference & ~self.mark_bits)
        else:
            self._split("connmark", self.connmark_bits, 0)
            self._split("mark", self.mark_bits, difference)
        return not difference

    def __ne__(self, other: Any) -> bool:
        return not self == other

    def __bool__(self) -> bool:
        return self != 0

    def __hash__(self) -> int:
        return hash(self.pinned())

    def pinned(self) -> int:
        """Return the sample's value, and split off the packets that have another."""
        self._split("connmark", self.connmark_bits, 0)
        self._split("mark", self.mark_bits, 0)
        return int(self)

    def _split(self, field: str, bits: int, difference: int) -> None:
        """Split the region by whether a field's ``bits`` differ from the sample's by exactly ``difference``."""
        if bits and self.tracker.has_choice(field):
            expected = (self.tracker.sample[field] ^ difference) & bits
            self.tracker.split(field, (bits, expected), lambda mark: mark & bits == expected)


def _traced(tracker: RegionTracker, number: int, mark_bits: int, connmark_bits: int) -> int:
    if not (mark_bits or connmark_bits):
        return number
    mark = TracedMark(number)
    mark.tracker = tracker
    mark.mark_bits = mark_bits
    mark.connmark_bits = connmark_bits
    return mark


def traced_marks(tracker: RegionTracker) -> tuple[int, int]:
    """Return the sample's packet mark and connection mark."""
    mark_bits = FULL_MASK if tracker.has_choice("mark") else 0
    connmark_bits = FULL_MASK if tracker.has_choice("connmark") else 0
    sample = tracker.sample
    return _traced(tracker, sample["mark"], mark_bits, 0), _traced(tracker, sample["connmark"], 0, connmark_bits)
