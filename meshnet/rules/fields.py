"""The fields of a packet that rules ask about, and the sets of values that they ask for."""

from __future__ import annotations

from meshnet.model.value import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Any, Literal, Protocol

    from meshnet.model.ranges import Ranges

    Field = Literal[
        "protocol", "source", "destination", "source_port", "port", "in_link", "out_link", "mark", "connmark",
        "state", "uid", "gid", "groups", "flags", "icmp",
    ]  # fmt: skip

    class Values(Protocol):
        """A set of values of one field; equal sets are the same question."""

        def build_test(self) -> Callable[[Any], bool]: ...


@value
class Spans:
    """Numbers from ``first`` to ``last``, both included, of any of the spans."""

    spans: Ranges

    def build_test(self) -> Callable[[int], bool]:
        return within(self.spans)


@value
class Bits:
    """Numbers whose bits under ``mask`` are one of ``numbers``."""

    numbers: tuple[int, ...]
    mask: int

    def build_test(self) -> Callable[[int], bool]:
        mask = self.mask
        if len(self.numbers) == 1:
            (number,) = self.numbers
            return lambda mark: mark & mask == number
        known = frozenset(self.numbers)
        return lambda mark: mark & mask in known


@value
class Names:
    """Names of interfaces; a trailing ``+`` stands for any rest."""

    names: tuple[str, ...]

    def build_test(self) -> Callable[[str], bool]:
        whole = frozenset(name for name in self.names if not name.endswith("+"))
        beginnings = tuple(name[:-1] for name in self.names if name.endswith("+"))
        if not beginnings:
            return whole.__contains__
        return lambda name: name in whole or name.startswith(beginnings)


def within(spans: Iterable[tuple[int, int]]) -> Callable[[int], bool]:
    """Return a function that tells whether a number lies in any of the spans."""
    from meshnet.model.ranges import (
        merge_ranges,  # only the simulator needs it, and every pod's start loads this module
    )

    apart = merge_ranges(spans)
    if len(apart) == 1:
        ((low, high),) = apart
        return low.__eq__ if low == high else lambda number: low <= number <= high
    from bisect import bisect_right

    starts = [first for first, _ in apart]
    ends = [last for _, last in apart]

    def test(number: int) -> bool:
        place = bisect_right(starts, number)
        return place > 0 and number <= ends[place - 1]

    return test
