"""Track which packets behave like the one that is being simulated.

A region is a set of packets, and its sample is the one packet that is simulated on their behalf. Suppose the sample has
port 80 and a rule tests for port 22. The packets with port 22 are then split off as a new region, to be simulated
later.

Each packet field has a list of possible values (a Dimension). A region stores a bit mask over that list for each field.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from meshnet.rules.packet import ESTABLISHED, INVALID, NEW, RELATED, UNTRACKED
from meshnet.simulate.space import Dimension

Region = dict[str, int]


class ConntrackState(NamedTuple):
    """The value of a sample's "state" field. ``name`` is NEW, ESTABLISHED and so on."""

    name: str
    is_reply: bool = False
    nat_type: str = ""


FIRST_PACKET_STATE = ConntrackState(NEW)
"""The state of a connection's first packet, which for TCP is a SYN."""


class RegionTracker:
    """The current region and its sample, plus the ``pending`` regions that were split off for later.

    ``restores_mark`` is true if any rule copies the connection mark to the packet mark.
    """

    def __init__(self, dimensions: dict[str, Dimension], restores_mark: bool) -> None:
        self.dimensions = dimensions
        self.restores_mark = restores_mark
        self.follows_logging = False
        self.region: Region = {}
        self.sample: dict[str, Any] = {}
        self.pending: list[Region] = []

    def start_region(self, region: Region) -> dict[str, Any]:
        """Make ``region`` current and return its sample. Each field gets the first value that the region allows."""
        self.region = dict(region)
        self.sample = {field: self.dimensions[field].values[_lowest_set_bit(mask)] for field, mask in region.items()}
        return self.sample

    def split(self, field: str, cache_key: object, predicate: Callable[[Any], bool]) -> None:
        """Split the region in two by applying ``predicate`` to the values of ``field``.

        The part that contains the sample remains the current region. The other part is added to ``pending``.
        ``cache_key`` identifies the predicate, so that its results can be reused.
        """
        dimension = self.dimensions.get(field)
        if dimension is None:
            return
        region_mask = self.region[field]
        if region_mask.bit_count() <= 1:
            return
        matching_mask = dimension.matching_mask(cache_key, predicate)
        sample_part = region_mask & matching_mask if predicate(self.sample[field]) else region_mask & ~matching_mask
        if sample_part != region_mask:
            self.pending.append({**self.region, field: region_mask & ~sample_part})
            self.region[field] = sample_part

    def split_on_mark(self, mark: int, cache_key: object, predicate: Callable[[int], bool]) -> None:
        """Split the region when a rule tests the packet mark. ``mark`` is the packet's mark at that point."""
        if mark == self.sample["mark"]:
            self.split("mark", cache_key, predicate)
        else:
            # An earlier rule changed the mark, perhaps only in some bits. Simulate each initial mark separately.
            self.pin("mark")
        if self.restores_mark:
            self._pin_connection_mark()

    def split_on_connection_mark(self) -> None:
        """Split the region when a rule tests the connection mark."""
        # Keep only the packets whose marks equal the sample's. The packet mark matters too, because --save-mark may
        # have copied it to the connection.
        self.pin("mark")
        self._pin_connection_mark()

    def _pin_connection_mark(self) -> None:
        """Narrow the region to the packets with the same connection mark as the sample.

        Only existing connections can have a mark, so first separate existing, new and untracked traffic.
        """
        self.split("state", cache_key="existing", predicate=is_existing_connection)
        self.split("state", cache_key="tracked", predicate=is_tracked)
        if is_existing_connection(self.sample["state"]):
            self.pin("connmark")

    def pin(self, field: str) -> None:
        """Narrow the region to exactly the sample's value of ``field``. The other values become a pending region."""
        value = self.sample.get(field)
        self.split(field, cache_key=("equals", repr(value)), predicate=lambda other: bool(other == value))


def _lowest_set_bit(mask: int) -> int:
    """Return the index of the lowest bit that is set."""
    return (mask & -mask).bit_length() - 1


def is_existing_connection(state: ConntrackState) -> bool:
    return state.name in (ESTABLISHED, RELATED)


def is_tracked(state: ConntrackState) -> bool:
    return state.name not in (INVALID, UNTRACKED)


def is_new(state: ConntrackState) -> bool:
    return state.name == NEW
