"""Find the rules of all specs that select a sender, one field at a time.

Each field, such as the MAC address, has a few classes of values that the rules tell apart, and each class has the mask
of the rules that accept it. A sender is in one class of each field, and its rules are the AND of those masks.
``SenderTable.tree`` turns any function of these rules into a tree that tests each field at most once.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from functools import cache
from itertools import pairwise
from typing import NamedTuple

from meshnet.core.compiler.intent.sender_overlap import INCLUDES
from meshnet.core.model.captures import Addresses, Direction, Fork, Selector, SenderTree
from meshnet.core.model.host_spec import HostSpec, Senders
from meshnet.core.model.name_policy import NameRule
from meshnet.core.model.ranges import Ranges, merge_ranges
from meshnet.core.model.rule_table import SpecRows, rows_of
from meshnet.core.model.sender_tree import SENDER_FIELDS, enclosing
from meshnet.core.model.value import replace

Key = Senders | Selector
"""A rule's ``from``, or the senders of an ``Interception``'s capture."""

Selectors = Mapping[Key, Sequence[Selector]]

EVERYONE = Senders()
DIRECTIONS: tuple[Direction, ...] = ("in", "out")


class SpecPolicy(NamedTuple):
    """One spec's rules with their senders. ``host`` is None for an ``Interception``."""

    name: str
    host: HostSpec | None
    rules: Sequence[tuple[Key, NameRule]]
    selectors: Selectors


class Row(NamedTuple):
    """One rule. ``is_trailing``: it is an exemption after the last rule that acts, which no other spec needs."""

    spec: str
    key: Key
    rule: NameRule
    selectors: Sequence[Selector]
    is_trailing: bool


class ValueClass(NamedTuple):
    """Values of one field, and the mask of the rules that accept them.

    ``wider`` has the masks of the patterns that include it, from the narrowest on, as ``lan+`` includes ``lan0``.
    """

    selector: Selector
    mask: int
    wider: tuple[int, ...] = ()


class Field(NamedTuple):
    """The classes of one field. ``unlisted`` is the mask for all other values."""

    classes: list[ValueClass]
    unlisted: int


class SenderTable:
    """The rules of all specs for one direction."""

    def __init__(self, policies: Sequence[SpecPolicy], direction: Direction) -> None:
        self.everyone = Selector(direction)
        self.rows: list[Row] = []
        self.specs: dict[str, SpecRows] = {}
        for policy in policies:
            self._add_spec(policy)
        # Containers on several bridges give a rule several selectors. The further ones get bits after the rows'.
        self._selectors = [row.selectors[0] for row in self.rows]
        self._further_rows: list[int] = []
        for index, row in enumerate(self.rows):
            for selector in row.selectors[1:]:
                self._selectors.append(selector)
                self._further_rows.append(index)
        self._all_rows = (1 << len(self.rows)) - 1
        self.fields = {name: self._field(name) for name in SENDER_FIELDS}

    def where(self, holds: Callable[[Row], object]) -> int:
        """Return the mask of the rows for which a condition holds."""
        return sum(1 << index for index, row in enumerate(self.rows) if holds(row))

    def tree(self, leaf_of: Callable[[int], int], fields: Sequence[str] = SENDER_FIELDS) -> SenderTree:
        """Return a tree that leads each sender to ``leaf_of(mask)``, given the rules that accept it in ``fields``.

        Equal subtrees are one object, and a test that changes nothing is left out.
        """
        everything = (1 << len(self._selectors)) - 1
        levels = [self.fields[name] for name in fields if self.fields[name].unlisted != everything]
        forks: dict[Hashable, SenderTree] = {}

        def subtree(depth: int, mask: int) -> SenderTree:
            if depth == len(levels):
                return leaf_of(self._rows_with(mask))
            field = levels[depth]
            masks = [*(value_class.mask for value_class in field.classes), field.unlisted]
            children = {accepted: subtree(depth + 1, mask & accepted) for accepted in dict.fromkeys(masks)}
            shape = depth, *children.values()
            if shape not in forks:
                forks[shape] = _fork(field, children)
            return forks[shape]

        return subtree(0, everything)

    def _rows_with(self, selectors: int) -> int:
        """Return the mask of the rows that have one of the selectors in a mask."""
        if selectors <= self._all_rows:
            return selectors
        mask = selectors & self._all_rows
        for index in rows_of(selectors >> len(self.rows)):
            mask |= 1 << self._further_rows[index]
        return mask

    def _add_spec(self, policy: SpecPolicy) -> None:
        start = len(self.rows)
        last_acting = max(
            (index for index, (_, rule) in enumerate(policy.rules) if rule.action != "direct"), default=-1
        )
        for index, (key, rule) in enumerate(policy.rules):
            candidates = (self.everyone,) if key == EVERYONE else policy.selectors[key]
            if selectors := [selector for selector in candidates if selector.direction == self.everyone.direction]:
                self.rows.append(Row(policy.name, key, rule, selectors, is_trailing=index > last_acting))
        upstreams = policy.host.upstreams if policy.host else ()
        is_private = any(upstream.user and not upstream.password_file for upstream in upstreams)
        rules = [row.rule for row in self.rows[start:]]
        self.specs[policy.name] = SpecRows(policy.name, rules, start, has_private_password=is_private)

    def _field(self, name: str) -> Field:
        lists = {1 << index: getattr(selector, name) for index, selector in enumerate(self._selectors)}
        unlisted = sum(bit for bit, values in lists.items() if values is None)
        listed = {bit: values for bit, values in lists.items() if values is not None}
        if name in INCLUDES:
            return Field(list(self._pattern_classes(name, listed, unlisted)), unlisted)
        by_mask: Mapping[int, object]
        if name == "macs":
            by_mask = _split_names(listed)
        elif name == "sources":
            by_mask = _split_addresses(listed)
        else:
            by_mask = _split_ranges(listed)
        classes = [ValueClass(self._only(name, values), mask | unlisted) for mask, values in by_mask.items()]
        return Field(classes, unlisted)

    def _pattern_classes(self, name: str, lists: Mapping[int, Sequence[str]], unlisted: int) -> Iterator[ValueClass]:
        """Yield a class for each interface pattern or cgroup. It stands for what no narrower one includes."""
        listing = _masks_by_entry(lists)

        @cache
        def including(entry: str) -> list[str]:
            return [pattern for pattern in listing if INCLUDES[name](pattern, entry)]

        def mask_of(entry: str) -> int:
            mask = unlisted
            for pattern in including(entry):
                mask |= listing[pattern]
            return mask

        for entry in listing:
            wider = sorted(set(including(entry)) - {entry}, key=len, reverse=True)
            yield ValueClass(self._only(name, (entry,)), mask_of(entry), tuple(map(mask_of, wider)))

    def _only(self, field: str, values: object) -> Selector:
        return replace(self.everyone, **{field: values})


def _fork(field: Field, children: Mapping[int, SenderTree]) -> SenderTree:
    """Return the test of one field, given the subtree for the mask of each class. Narrow patterns come first."""
    by_branch: dict[tuple[int, SenderTree], list[Selector]] = defaultdict(list)
    for selector, mask, wider in sorted(field.classes, key=lambda value_class: -len(value_class.wider)):
        without_test = children[wider[0] if wider else field.unlisted]
        if children[mask] != without_test:
            by_branch[len(wider), children[mask]].append(selector)
    branches = tuple((enclosing(selectors), child) for (_, child), selectors in by_branch.items())
    otherwise = children[field.unlisted]
    return Fork(branches, otherwise) if branches else otherwise


def _masks_by_entry(lists: Mapping[int, Sequence[str]]) -> dict[str, int]:
    masks: dict[str, int] = defaultdict(int)
    for bit, entries in lists.items():
        for entry in entries:
            masks[entry] |= bit
    return masks


def _split_names(lists: Mapping[int, Sequence[str]]) -> dict[int, tuple[str, ...]]:
    """Return the entries by the mask of the lists that have them."""
    parts = defaultdict(list)
    for entry, mask in _masks_by_entry(lists).items():
        parts[mask].append(entry)
    return {mask: tuple(entries) for mask, entries in parts.items()}


def _split_ranges(lists: Mapping[int, Ranges]) -> dict[int, Ranges]:
    """Return the numbers by the mask of the lists that have them."""
    toggles: dict[int, int] = defaultdict(int)
    for bit, ranges in lists.items():
        for first, last in merge_ranges(ranges):
            toggles[first] ^= bit
            toggles[last + 1] ^= bit
    parts = defaultdict(list)
    mask = 0
    for start, end in pairwise(sorted(toggles)):
        mask ^= toggles[start]
        if mask:
            parts[mask].append((start, end - 1))
    return {mask: tuple(ranges) for mask, ranges in parts.items()}


def _split_addresses(lists: Mapping[int, Addresses]) -> dict[int, Addresses]:
    ipv4 = _split_ranges({bit: addresses.ipv4 for bit, addresses in lists.items()})
    ipv6 = _split_ranges({bit: addresses.ipv6 for bit, addresses in lists.items()})
    return {mask: Addresses(ipv4.get(mask, ()), ipv6.get(mask, ())) for mask in ipv4 | ipv6}
