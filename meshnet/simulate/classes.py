"""Divide connections into classes that the rules treat alike, on a real network with its real sockets.

As in ``search/``, one sample is simulated, and each address or port test that it meets splits off the connections that
would get another result. Here a sample is a whole conversation, and a class is a set of ranges that people can read.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

from meshnet.core.model.cidr import Family
from meshnet.core.model.flow import Flow
from meshnet.core.model.observed.network import NetworkConfig
from meshnet.core.model.ranges import Ranges, merge_ranges
from meshnet.core.model.value import replace
from meshnet.core.rules.fields import Field, RangeSet, Values
from meshnet.core.rules.match import PacketTest
from meshnet.core.rules.packet import Packet
from meshnet.core.rules.trace import Trace
from meshnet.simulate.results import PacketResult
from meshnet.simulate.stack.routing import Routing
from meshnet.simulate.walk import SimulatedNamespace
from meshnet.simulate.world import SimulatedKernel

FIELDS = ("source", "destination", "port")
# A reply has the addresses and ports of its request the other way round.
TESTED_FIELDS = {
    "source": ("source", "destination"),
    "destination": ("source", "destination"),
    "source_port": ("port",),
    "port": ("port",),
}


class Test(NamedTuple):
    """A recorded test of an address or a port.

    A rule compared ``number``, which may be one of these fields of the flow, with ``ranges``.
    """

    fields: tuple[str, ...]
    number: int
    ranges: Ranges


class FlowClass(NamedTuple):
    """The flows that differ from ``flow`` only in addresses and a port from these ranges."""

    flow: Flow
    source: Ranges
    destination: Ranges
    port: Ranges


class _RecordingKernel(SimulatedKernel):
    tests: list[Test]

    def field_test(self, field: Field, values: Values, negated: bool = False, if_missing: bool = False) -> PacketTest:
        test = super().field_test(field, values, negated, if_missing)
        if field not in TESTED_FIELDS or not isinstance(values, RangeSet):
            return test
        fields = TESTED_FIELDS[field]
        ranges = values.ranges
        record = self.tests.append

        def recording_test(packet: Packet) -> Any:
            record(Test(fields, getattr(packet, field), ranges))
            return test(packet)

        return recording_test


class RecordingPod(SimulatedNamespace):
    """A pod that appends each test of an address or a port to ``tests``."""

    def __init__(self, *arguments: Any) -> None:
        self.tests: list[Test] = []
        self.last_packet: Packet | None = None  # as it was where its trace ends
        super().__init__(*arguments)

    def trace(self, result: PacketResult) -> Trace:
        self.last_packet = result.packet
        return super().trace(result)

    def make_kernel(self, network: NetworkConfig, family: Family, routing: Routing) -> SimulatedKernel:
        kernel = _RecordingKernel(network, family, routing, self.sockets, self.connections)
        kernel.tests = self.tests
        return kernel


@lru_cache(maxsize=4096)
def divide(ranges: Ranges, by: Ranges) -> tuple[Ranges, Ranges]:
    """Return the parts of sorted ``ranges`` that are inside ``by``, and those that are outside."""
    inside = []
    outside = []
    others = deque(merge_ranges(by))
    for first, last in ranges:
        start = first
        while others and others[0][0] <= last and start <= last:
            low, high = others[0]
            if high >= start:
                outside += [(start, low - 1)] if low > start else []
                inside.append((max(low, start), min(high, last)))
                start = high + 1
            if high <= last:
                others.popleft()
        outside += [(start, last)] if start <= last else []
    return tuple(inside), tuple(outside)


def contains(ranges: Ranges, number: int) -> bool:
    return any(first <= number <= last for first, last in ranges)


def _with_sample(flows: FlowClass) -> FlowClass:
    """Move the flow into the ranges."""
    numbers = {}
    for name in FIELDS:
        ranges = getattr(flows, name)
        if not contains(ranges, getattr(flows.flow, name)):
            first, last = max(ranges, key=lambda span: span[1] - span[0])
            numbers[name] = first if name == "port" else _host_address(first, last)
    return flows._replace(flow=replace(flows.flow, **numbers))


def _host_address(first: int, last: int) -> int:
    """Return an address of a range. The first one often stands for the network, and the last for its broadcast."""
    may_be_broadcast = last & 3 == 3
    return max(first, min(first + 9, (first + last + 1) // 2, last - may_be_broadcast))


def explore(root: FlowClass, simulate: Callable[[Flow], Iterable[Test]], limit: int) -> Iterator[FlowClass | None]:
    """Yield the classes of ``root``, that of its own flow first. None means that there are more than ``limit``."""
    pending = deque([root])
    for _ in range(limit):
        flows = _with_sample(pending.popleft())
        for fields, number, ranges in simulate(flows.flow):
            for name in (name for name in fields if getattr(flows.flow, name) == number):
                flows, rest = _split(flows, name, divide(getattr(flows, name), ranges))
                pending += rest
        yield flows
        if not pending:
            return
    yield None


def coalesce(classes: Iterable[FlowClass]) -> list[FlowClass]:
    """Join the classes that differ in a single field."""
    for name in (*FIELDS[::-1], "port"):
        joined: dict[object, FlowClass] = {}
        for flows in classes:
            key = tuple(getattr(flows, other) for other in FIELDS if other != name)
            first = joined.setdefault(key, flows)
            joined[key] = _with(first, name, merge_ranges(getattr(first, name) + getattr(flows, name)))
        classes = joined.values()
    return list(classes)


def _with(flows: FlowClass, name: str, ranges: Any) -> FlowClass:
    return flows._replace(**{name: ranges})


def _split(flows: FlowClass, name: str, parts: Sequence[Ranges]) -> tuple[FlowClass, list[FlowClass]]:
    """Return the class with the sample's part of a field, and that with the other part, if there is one."""
    if not all(parts):
        return flows, []
    own, other = parts if contains(parts[0], getattr(flows.flow, name)) else reversed(parts)
    return _with(flows, name, own), [_with(flows, name, other)]
