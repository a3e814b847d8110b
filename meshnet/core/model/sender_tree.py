"""Read a ``SenderTree``, and turn a capture that depends on one into plain captures."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any, NamedTuple

from meshnet.core.model.captures import Addresses, Capture, Fork, Selector, SenderTree
from meshnet.core.model.ranges import merge_ranges
from meshnet.core.model.value import replace

SENDER_FIELDS = ("macs", "interfaces", "users", "groups", "cgroups", "sources")
"""The fields of a Selector that a tree can test, from its root to its leaves."""


class Path(NamedTuple):
    """The senders that take one way through a tree, and their leaf. No sender takes two paths."""

    senders: Selector
    leaf: int


def paths(tree: SenderTree, senders: Selector) -> Iterator[Path]:
    """Yield every path. ``senders`` has the direction, and the conditions of the forks above ``tree``."""
    if not isinstance(tree, Fork):
        yield Path(senders, tree)
        return
    earlier: list[Selector] = []
    for condition, subtree in tree.branches:
        may_nest = condition.interfaces or condition.cgroups
        remaining = _without(senders, earlier) if may_nest and earlier else senders
        yield from paths(subtree, replace(remaining, **sender_fields(condition)))
        earlier.append(condition)
    yield from paths(tree.otherwise, _without(senders, earlier))


def _without(senders: Selector, conditions: Sequence[Selector]) -> Selector:
    return replace(senders, unless=(*(senders.unless or ()), enclosing(conditions)))


def sender_fields(selector: Selector) -> dict[str, Any]:
    """Return the values of the fields by which a selector narrows its senders."""
    return {field: values for field in SENDER_FIELDS if (values := getattr(selector, field)) is not None}


def enclosing(selectors: Sequence[Selector]) -> Selector:
    """Return the narrowest plain selector that includes the senders of all these."""
    fields: dict[str, object] = {}
    for field in SENDER_FIELDS:
        lists = [getattr(selector, field) for selector in selectors]
        if any(values is None for values in lists):
            continue
        if field == "sources":
            fields[field] = Addresses.union(lists)
        elif field in ("users", "groups"):
            fields[field] = merge_ranges(chain.from_iterable(lists))
        else:
            fields[field] = tuple(dict.fromkeys(chain.from_iterable(lists)))
    return replace(Selector(selectors[0].direction), **fields)


def after_tree(capture: Capture) -> Capture:
    """Return what is left to test of a capture once its tree has selected the sender."""
    selector = capture.selector
    assert selector.among is not None
    bounds = sender_fields(selector.among.bounds)
    implied = {field: None for field, values in bounds.items() if getattr(selector, field) == values}
    return replace(capture, selector=replace(selector, among=None, **implied))
