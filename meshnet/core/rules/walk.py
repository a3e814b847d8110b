"""Find what parsed rules can do, without a packet: the statements of a rule, and the chains that it leads to.

An nftables rule can have several statements, or choose one from a map. Code that looks only at ``rule.target`` misses
those, so use this module for other programs' rules.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from meshnet.core.model.hooks import BaseChain
from meshnet.core.rules.compound import Lookup, Steps
from meshnet.core.rules.extensions.verdicts import Jump
from meshnet.core.rules.match import Match, Target
from meshnet.core.rules.ruleset import Chain, Rule, Table

Conditions = tuple[Match, ...]


def targets(rule: Rule | None) -> tuple[Target, ...]:
    """Return the simple targets of a rule, with those in its maps."""
    if rule is None:
        return ()
    return tuple(part for part in rule.target.parts() if isinstance(part, Target)) or (rule.target,)


def final_target(rule: Rule) -> Target:
    """Return the last statement of a rule, which is its verdict if it has one."""
    target = rule.target
    last = target.steps[-1] if isinstance(target, Steps) else target
    return last if isinstance(last, Target) else target


def branches(rule: Rule) -> Iterator[tuple[Conditions, Target]]:
    """Yield each simple target of a rule, after the matches that a packet must meet to get there."""
    return _branches(rule.matches, rule.target)


def _branches(conditions: Conditions, target: Target) -> Iterator[tuple[Conditions, Target]]:
    if isinstance(target, Lookup):
        for key, chosen in zip(target.keys, target.targets, strict=True):
            yield from _branches((*conditions, *key), chosen)
    elif isinstance(target, Steps):
        for step in target.steps:
            if isinstance(step, Target):
                yield from _branches(conditions, step)
            else:
                conditions += (step,)
    else:
        yield conditions, target


def jump_targets(rule: Rule) -> list[str]:
    """Return the chains that a rule can jump or go to."""
    return [part.chain for part in rule.target.parts() if isinstance(part, Jump)]


class ChainWalker:
    """Follows the jumps and gotos of one table. ``follows`` can rule one out by its conditions or its chain."""

    def __init__(self, table: Table, follows: Callable[[Conditions, Jump], bool] = lambda *_: True) -> None:
        self._table = table
        self._follows = follows
        self._chains = {chain.name: chain for chain in table.chains}

    def from_chains(self, starts: Iterable[Chain]) -> list[Chain]:
        """Return these chains and all that they lead to, each once and the nearest first."""
        chains = list(starts)
        visited = {chain.name for chain in chains}
        for chain in chains:  # grows as jumps are found
            for name in self._callees(chain):
                if name not in visited and name in self._chains:
                    visited.add(name)
                    chains.append(self._chains[name])
        return chains

    def from_hooks(self, selects: Callable[[BaseChain], bool] = lambda _: True) -> list[Chain]:
        """Return the selected base chains and all that they lead to."""
        table = self._table
        return self.from_chains(
            chain for chain in table.chains if (base := table.base_chain_info(chain)) and selects(base)
        )

    def unused(self) -> list[Chain]:
        """Return the chains that have no hook, and that nothing jumps to."""
        used = {name for chain in self._table.chains for name in self._callees(chain)}
        return [
            chain for chain in self._table.chains if chain.name not in used and not self._table.base_chain_info(chain)
        ]

    def _callees(self, chain: Chain) -> Iterator[str]:
        for rule in chain.rules:
            for conditions, target in branches(rule):
                if isinstance(target, Jump) and self._follows(conditions, target):
                    yield target.chain
