"""Track which packets behave like the sample packet that is being simulated.

A region is a set of packets. For each field, it has a bit mask of value classes (see ``space``). The sample is one
packet from the region. Each test on the sample splits off the packets that would give a different result.

Values of the "state" field are (conntrack state, is reply, NAT type) tuples.
"""

from __future__ import annotations

from meshnet.rules.packet import ESTABLISHED, INVALID, NEW, RELATED, UNTRACKED

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from meshnet.simulate.space import Dimension

    Region = dict[str, int]

FIRST_PACKET_STATE = (NEW, False, "")
"""The state of a connection's first packet, which for TCP is a SYN."""


class RegionTracker:
    """The current region and its sample, plus the ``pending`` regions that were split off for later.

    ``restores_mark`` is true if any rule copies the connection mark to the packet mark.
    """

    def __init__(self, dimensions: dict[str, Dimension], restores_mark: bool) -> None:
        self.dimensions = dimensions
        self.restores_mark = restores_mark
        self.region: Region = {}
        self.sample: dict[str, Any] = {}
        self.pending: list[Region] = []

    def start_region(self, region: Region) -> dict[str, Any]:
        """Make ``region`` the current region and return its sample, which uses each field's most typical value."""
        self.region = dict(region)
        self.sample = {field: self.dimensions[field].values[_lowest_set_bit(mask)] for field, mask in region.items()}
        return self.sample

    def split(self, field: str, key: object, predicate: Callable[[Any], bool]) -> None:
        """Narrow the region to the values of ``field`` for which ``predicate`` gives the same result as for the sample.

        The other values become a pending region. ``key`` identifies the predicate for caching.
        """
        dimension = self.dimensions.get(field)
        if dimension is None:
            return
        classes = self.region[field]
        if classes.bit_count() <= 1:
            return
        matching = dimension.matching_classes(key, predicate)
        same_result = classes & matching if predicate(self.sample[field]) else classes & ~matching
        if same_result != classes:
            self.pending.append({**self.region, field: classes & ~same_result})
            self.region[field] = same_result

    def split_on_mark(self, mark: int, key: object, predicate: Callable[[int], bool]) -> None:
        """Split the region for a test of the packet's current mark, which a rule may have changed or restored."""
        if mark == self.sample["mark"]:
            self.split("mark", key, predicate)
        else:  # a rule changed the mark, but some of the original bits may remain
            self.pin("mark")
        if self.restores_mark:
            self._pin_connection_mark()

    def split_on_connection_mark(self) -> None:
        """Split the region for a test of the connection mark."""
        self.pin("mark")  # a rule may have saved the packet mark to the connection
        self._pin_connection_mark()

    def _pin_connection_mark(self) -> None:
        """Narrow the region to the sample's connection mark. Only existing connections can have one."""
        self.split("state", "existing", is_existing_connection)
        self.split("state", "tracked", is_tracked)
        if is_existing_connection(self.sample["state"]):
            self.pin("connmark")

    def pin(self, field: str) -> None:
        """Narrow the region to exactly the sample's value of ``field``. The other values become a pending region."""
        value = self.sample.get(field)
        self.split(field, ("is", repr(value)), lambda other: bool(other == value))


def _lowest_set_bit(mask: int) -> int:
    """Return the index of the lowest bit that is set."""
    return (mask & -mask).bit_length() - 1


def is_existing_connection(state: tuple[str, bool, str]) -> bool:
    conntrack_state, _, _ = state
    return conntrack_state in (ESTABLISHED, RELATED)


def is_tracked(state: tuple[str, bool, str]) -> bool:
    conntrack_state, _, _ = state
    return conntrack_state not in (INVALID, UNTRACKED)


def is_new(state: tuple[str, bool, str]) -> bool:
    """Return whether the state is NEW. Only such samples go through the nat chains."""
    conntrack_state, _, _ = state
    return conntrack_state == NEW
