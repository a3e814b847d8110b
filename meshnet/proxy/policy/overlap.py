"""Find the hosts and ports that two lists of entries have in common."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import product

from meshnet.core.model.cidr import Cidr
from meshnet.core.model.domains import covering_patterns
from meshnet.core.model.ports import PortRange
from meshnet.proxy.policy.access import Rule


def common_rules(some: Sequence[Rule], others: Sequence[Rule]) -> Iterator[Rule]:
    """Yield entries that match exactly what both lists match. A name and a CIDR have nothing in common."""
    for rule, other in product(some, others):
        wider, narrower = (rule, other) if _covers(rule.host, other.host) else (other, rule)
        if not _covers(wider.host, narrower.host):
            continue
        if rule.ports is None or other.ports is None:
            yield Rule(rule.label, narrower.host, rule.ports or other.ports)
        elif (first := max(rule.ports.first, other.ports.first)) <= (last := min(rule.ports.last, other.ports.last)):
            yield Rule(rule.label, narrower.host, PortRange(first, last))


def _covers(wider: str | Cidr, narrower: str | Cidr) -> bool:
    if isinstance(narrower, str):
        return wider in covering_patterns(narrower)
    return wider == "*" if isinstance(wider, str) else wider.covers(narrower)
