"""Write a ``SenderTree`` as chains: one for each fork, in which every rule ends with a goto.

Nothing returns to a fork, so a packet ends where it would if its leaf stood in place of the tree.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable
from itertools import islice

from meshnet.core.compiler.draft import Draft
from meshnet.core.compiler.passes.selectors import MIN_COPIES, alternatives, generation
from meshnet.core.model.captures import Addresses, Fork, Selector, SenderTree
from meshnet.core.model.hooks import TableName
from meshnet.core.rules.extensions.verdicts import Jump, Return
from meshnet.core.rules.match import Target

Chain = tuple[TableName, str]
Branch = tuple[Selector, Target]
MAX_COMPARED_FORKS = 16


class Subchains:
    """Names the chains below one of a spec, such as ``MESHNET_IN1_IF_2`` below ``MESHNET_IN1_LAN``."""

    def __init__(self, parent: Chain) -> None:
        self._table, name = parent
        self._stem = re.sub(r"(?<=\d)_.*", "", name)  # iptables allows only 28 characters
        self._counts: Counter[str] = Counter()

    def new(self, kind: str) -> Chain:
        self._counts[kind] += 1
        return self._table, f"{self._stem}_{kind}_{self._counts[kind]}"


def go_to(draft: Draft, chain: Chain) -> Target:
    """Return the target that continues in a finished chain. A goto to an idle chain would be pruned, and not return."""
    return Jump(chain[1], goto=True) if draft.trim(chain) else Return()


class TreeWriter:
    """Adds the chains of a tree. ``leaf_target`` is called once for each leaf."""

    def __init__(
        self,
        draft: Draft,
        new_chain: Callable[[], Chain],
        leaf_target: Callable[[int], Target],
        *,
        rule_id: str,
        origin: str,
        spec: str,
    ) -> None:
        self._draft = draft
        self._new_chain = new_chain
        self._leaf_target = leaf_target
        self._rule_id = rule_id
        self._origin = origin
        self._spec = spec
        self._targets: dict[SenderTree, Target] = {}
        self._source_forks: dict[Target, dict[Target, list[Branch]]] = {}  # by their last target, and their own
        self._source_lists = 0

    def target(self, tree: SenderTree) -> Target:
        """Return the target that takes a packet to its leaf's."""
        if tree not in self._targets:
            self._targets[tree] = self._add_fork(tree) if isinstance(tree, Fork) else self._leaf_target(tree)
        return self._targets[tree]

    def _add_fork(self, fork: Fork) -> Target:
        otherwise = self.target(fork.otherwise)  # first, because the branches may continue in its chains
        branches = [(selector, self.target(subtree)) for selector, subtree in fork.branches]
        # Only nested patterns overlap, and then an earlier branch keeps packets from a later one.
        branches = [
            (selector, target)
            for selector, target in branches
            if target != otherwise or selector.interfaces or selector.cgroups
        ]
        if all(target == otherwise for _, target in branches):
            return otherwise
        if all(selector.sources for selector, _ in branches):
            return self._add_source_fork(branches, otherwise)
        return self._add_chain(branches, otherwise)

    def _add_source_fork(self, branches: list[Branch], otherwise: Target) -> Target:
        """Add a fork by source address. If an earlier one is similar, add only what differs, and continue there.

        Otherwise each device that a rule names by MAC and IP address would repeat the addresses of all other rules.
        """
        whole_forks = self._source_forks.setdefault(otherwise, {})
        for target, earlier in islice(whole_forks.items(), MAX_COMPARED_FORKS):
            changes = _changes(earlier, branches, otherwise)
            if not changes:
                return target
            if 2 * _range_count(changes) < _range_count(branches):
                return self._add_chain(changes, target)
        target = self._add_chain(branches, otherwise)
        whole_forks[target] = branches
        return target

    def _add_chain(self, branches: list[Branch], otherwise: Target) -> Target:
        draft = self._draft
        chain = self._new_chain()
        for selector, target in branches:
            self._source_lists += selector.sources is not None
            start = len(draft.rules(chain))
            for family, matches in alternatives(selector, draft.facts):
                rule_id = self._rule_id + generation(draft, matches)
                draft.add(chain, rule_id, matches, target, self._origin, family, self._spec)
            if selector.sources and self._source_lists >= MIN_COPIES:  # the forks list mostly the same addresses
                draft.prefer_sets(chain, start)
        draft.add(chain, self._rule_id, [], otherwise, self._origin, spec=self._spec)
        return go_to(draft, chain)


def _changes(earlier: list[Branch], branches: list[Branch], otherwise: Target) -> list[Branch]:
    """Return branches for the source addresses that an earlier fork sends elsewhere. Both end with ``otherwise``."""
    before = _sources_by_target(earlier)
    after = _sources_by_target(branches)
    moved = {target: sources - before.get(target, Addresses()) for target, sources in after.items()}
    moved[otherwise] = Addresses.union(before.values()) - Addresses.union(after.values())
    direction = branches[0][0].direction
    return [
        (Selector(direction, sources=sources), target) for target, sources in moved.items() if sources != Addresses()
    ]


def _sources_by_target(branches: Iterable[Branch]) -> dict[Target, Addresses]:
    sources: dict[Target, Addresses] = {}
    for selector, target in branches:
        assert selector.sources is not None
        sources[target] = sources.get(target, Addresses()) | selector.sources
    return sources


def _range_count(branches: Iterable[Branch]) -> int:
    return sum(len(sources.ipv4) + len(sources.ipv6) for sources in _sources_by_target(branches).values())
