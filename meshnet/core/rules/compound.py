"""Matches and targets that consist of others: nftables sets, maps, and rules with several statements."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import cache
from typing import Any

from meshnet.core.model.value import value
from meshnet.core.rules.extensions.addresses import Address
from meshnet.core.rules.extensions.ports import Port
from meshnet.core.rules.fields import Field, RangeSet
from meshnet.core.rules.match import Match, PacketTest, Simulator, Target, Unsure, all_of
from meshnet.core.rules.packet import Packet

Key = tuple[Match, ...]
"""An element of a set or map, as the matches that select it."""

MIN_KEYS_TO_INDEX = 16


@value
class AnyOf(Match):
    keys: tuple[Key, ...]
    negated: bool = False

    may_be_undecided = True

    def build_test(self, simulator: Simulator) -> PacketTest:
        find = build_search(self.keys, simulator)

        def test(packet: Packet) -> Any:
            position = find(packet)
            return position if isinstance(position, Unsure) else (position is not None) != self.negated

        return test

    def unsimulated_feature(self) -> str:
        return next(filter(None, (match.unsimulated_feature() for key in self.keys for match in key)), "")


@value
class Lookup(Target):
    """Applies the target of the first key that matches. If there is none, the rule doesn't match."""

    keys: tuple[Key, ...]
    targets: tuple[Target, ...]

    ends_chain = True
    affects_later_tables = True

    def parts(self) -> Iterable[Match | Target]:
        yield AnyOf(self.keys)
        for target in self.targets:
            yield from target.parts()


@value
class Steps(Target):
    """A target that is a sequence of matches and statements.

    Runs from left to right. A match that fails ends the rule, but doesn't undo earlier statements.
    """

    steps: tuple[Match | Target, ...]

    @property
    def ends_chain(self) -> bool:  # type: ignore[override]
        return any(isinstance(step, Target) and step.ends_chain for step in self.steps)

    @property
    def affects_later_tables(self) -> bool:  # type: ignore[override]
        return any(isinstance(step, Target) and step.affects_later_tables for step in self.steps)

    def parts(self) -> Iterable[Match | Target]:
        for step in self.steps:
            yield from step.parts() if isinstance(step, Target) else (step,)


def build_search(keys: Sequence[Key], simulator: Simulator) -> Callable[[Packet], int | Unsure | None]:
    """Return a function that finds the position of the first key that a packet matches."""
    test_at = cache(lambda position: all_of(keys[position], simulator))  # a packet meets few of a node's keys
    if simulator.is_exhaustive:  # compare numbers random choices in the order of the input
        for position in range(len(keys)):
            test_at(position)
    candidates = _build_index(keys, simulator)

    def find(packet: Packet) -> int | Unsure | None:
        for position in candidates(packet):
            test = test_at(position)
            if matched := test is None or test(packet):
                return matched if isinstance(matched, Unsure) else position
        return None

    return find


def _build_index(keys: Sequence[Key], simulator: Simulator) -> Callable[[Packet], Iterable[int]]:
    """Index the keys by the address or port that varies most."""
    indexes: dict[Field, dict[int, list[int]]] = {}
    if len(keys) >= MIN_KEYS_TO_INDEX:
        for position, key in enumerate(keys):
            for name, number in filter(None, map(_exact_value, key)):
                indexes.setdefault(name, {}).setdefault(number, []).append(position)
    if not indexes:
        return lambda _: range(len(keys))
    field, index = max(indexes.items(), key=lambda item: len(item[1]))
    unindexed = sorted(set(range(len(keys))).difference(*index.values()))
    is_indexed = simulator.field_test(field, RangeSet(tuple((number, number) for number in index)))

    def candidates(packet: Packet) -> Iterable[int]:
        if not is_indexed(packet):
            return unindexed
        number = getattr(packet, field)
        simulator.field_test(field, RangeSet(((number, number),)))(packet)  # tells compare that the value matters
        return sorted((*index[number], *unindexed))

    return candidates


def _exact_value(match: Match) -> tuple[Field, int] | None:
    if not isinstance(match, (Address, Port)) or match.negated or len(match.ranges) != 1 or match.side == "either":
        return None
    first, last = match.ranges[0]
    if first != last:
        return None
    if isinstance(match, Address):
        return match.side, first
    return "source_port" if match.side == "source" else "port", first
