"""Intersect the senders of two selectors, or those of a selector and a tree."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import TypeVar

from meshnet.core.model.captures import Addresses, Capture, Fork, Selector, SenderTree
from meshnet.core.model.names import matches_interface
from meshnet.core.model.ranges import Ranges, subtract_ranges
from meshnet.core.model.sender_tree import after_tree, paths, sender_fields
from meshnet.core.model.value import replace

T = TypeVar("T")
Names = tuple[str, ...]


def common_senders(first: Selector, second: Selector) -> Selector | None:
    """Return a selector for the senders that both select, or None if there are none.

    The result equals ``first`` if ``second`` selects all of its senders.
    """
    if first.direction != second.direction:
        return None
    common = Selector(
        first.direction,
        _both(first.interfaces, second.interfaces, lambda left, right: _narrower(left, right, _has_interface)),
        _both(first.sources, second.sources, lambda left, right: left - (left - right)),
        _both(first.macs, second.macs, lambda left, right: tuple(filter(set(right).__contains__, left))),
        _both(first.users, second.users, common_ranges),
        _both(first.groups, second.groups, common_ranges),
        _both(first.cgroups, second.cgroups, lambda left, right: _narrower(left, right, _has_cgroup)),
    )
    lists = (common.interfaces, common.macs, common.users, common.groups, common.cgroups)
    return None if () in lists or common.sources == Addresses() else common


def leaves_for(tree: SenderTree, selector: Selector) -> Iterator[int]:
    """Yield at least the leaves that a selector's senders reach. A leaf may come more than once."""
    if not isinstance(tree, Fork):
        yield tree
        return
    senders = replace(Selector(selector.direction), **sender_fields(selector))
    for condition, subtree in tree.branches:
        if common := common_senders(senders, condition):
            yield from leaves_for(subtree, senders)
        if common == senders:
            return
    yield from leaves_for(tree.otherwise, senders)


def spelled_out(captures: Iterable[Capture]) -> Iterator[Capture]:
    """Yield equivalent captures without ``among``: one for each path to its leaf, which may need ``unless``."""
    paths_of = cache(lambda tree, direction: list(paths(tree, Selector(direction))))
    for capture in captures:
        among = capture.selector.among
        if among is None:
            yield capture
            continue
        rest = after_tree(capture).selector
        for senders, leaf in paths_of(among.tree, rest.direction):
            if leaf == among.leaf and (common := common_senders(senders, rest)):
                yield replace(capture, selector=replace(rest, unless=senders.unless, **sender_fields(common)))


def _both(left: T | None, right: T | None, intersect: Callable[[T, T], T]) -> T | None:
    """Intersect two values of a selector's field, where None stands for everything."""
    if left is None:
        return right
    return left if right is None else intersect(left, right)


def common_ranges(left: Ranges, right: Ranges) -> Ranges:
    return subtract_ranges(left, subtract_ranges(left, right))


def _narrower(left: Names, right: Names, includes: Callable[[str, str], bool]) -> Names:
    """Return the entries of each list that an entry of the other one includes."""
    from_left = [name for name in left if any(includes(wide, name) for wide in right)]
    rest = [name for name in left if name not in from_left]
    return (*from_left, *(name for name in right if any(includes(wide, name) for wide in rest)))


def _has_cgroup(parent: str, path: str) -> bool:
    return f"{path}/".startswith(f"{parent}/")


def _has_interface(pattern: str, name: str) -> bool:
    return matches_interface([pattern], name)


INCLUDES = {"interfaces": _has_interface, "cgroups": _has_cgroup}
"""For the fields whose entries nest: whether the first entry includes the second."""
