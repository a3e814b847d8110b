"""Find the refused names that have an allowed name below them.

Such a parent must exist, because NXDOMAIN says that nothing below a name does (RFC 8020). A client that validates
DNSSEC also needs the parent's keys.

Such a client needs the DS and DNSKEY records of each zone above a name, so meshnet looks those up for the parents of
every listed, allowed name. It does the same for the targets of that name's CNAME records, until five minutes after
their TTL. The lookup takes the route of the allowed name.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import cast

from meshnet.core.model.decision import decide_query
from meshnet.core.model.domains import covering_patterns
from meshnet.core.model.name_policy import LOCAL_ZONES, Domains, DomainUnion, SenderGroup, Treatment
from meshnet.core.model.packed_domains import PackedDomains
from meshnet.proxy.dns.through_upstream import is_outside_dns

MAX_GROUPS = 128
MAX_LISTS = 256
MAX_CANDIDATES = 1000
"""How many listed names below a parent are tried. Another rule may reject each of them."""

UNLISTED_LABEL = "?"
"""Stands for the names that a wildcard matches. No rule can list it."""

DomainList = PackedDomains | frozenset[str]


class Parents:
    """The parents of the names that one group's rules list and allow."""

    def __init__(self, group: SenderGroup) -> None:
        self._group = group
        lists = (domains for rule in group.rules_with_domains if not rule.refuses for domains in _lists(rule.domains))
        self._parents = [(domains, _parents(domains)) for domains in dict.fromkeys(lists)]
        self._allowed: dict[str, str | None] = {}

    def allowed_below(self, name: str) -> str | None:
        """Return an allowed name below ``name``, or None. The root is the empty name."""
        for _, parents in self._parents:
            if name in parents:
                if name not in self._allowed:
                    self._allowed[name] = self._find_allowed(name)
                return self._allowed[name]
        return None

    def _find_allowed(self, parent: str) -> str | None:
        """Prefer a public name that is looked up directly, because the parent's keys will take its route."""
        fallbacks: dict[bool, str] = {}
        for domains in (domains for domains, parents in self._parents if parent in parents):
            for pattern in islice(_patterns_below(domains, parent), MAX_CANDIDATES):
                name = pattern.replace("*", UNLISTED_LABEL)
                treatment = decide_query(self._group, name).treatment
                if treatment is Treatment.REJECT:
                    continue
                is_public = not is_outside_dns(name) and name.partition(".")[2] not in LOCAL_ZONES
                if is_public and treatment is not Treatment.UPSTREAM:
                    return name
                fallbacks.setdefault(is_public, name)
        return fallbacks.get(True) or fallbacks.get(False)


@functools.lru_cache(maxsize=MAX_GROUPS)
def parents_of(group: SenderGroup) -> Parents:
    return Parents(group)


def is_denied_by_name(group: SenderGroup, name: str) -> bool:
    """Return whether a rejecting rule lists a name, other than as ``*``. Not even its keys are looked up then."""
    patterns = covering_patterns(name)[:-1]
    return any(rule.action == "reject" and rule.lists(patterns) for rule in group.rules_with_domains)


def with_parents(name: str) -> Iterator[str]:
    """Yield a name and each name above it, except the root."""
    while name:
        yield name
        name = name.partition(".")[2]


def forget() -> None:
    parents_of.cache_clear()
    _parents.cache_clear()


def _lists(domains: Domains) -> Iterator[DomainList]:
    if isinstance(domains, DomainUnion):
        for part in domains.parts:
            yield from _lists(part)
    else:
        yield cast("DomainList", domains)


@functools.lru_cache(maxsize=MAX_LISTS)
def _parents(domains: DomainList) -> set[str]:
    if isinstance(domains, PackedDomains):
        nearest = domains.parents()
    else:
        nearest = {pattern.partition(":")[0].partition(".")[2] for pattern in domains}
    return {"", *(parent for name in nearest for parent in with_parents(name))}


def _patterns_below(domains: DomainList, parent: str) -> Iterable[str]:
    entries = domains.ending_with(parent) if isinstance(domains, PackedDomains) else sorted(domains)
    patterns = (entry.partition(":")[0] for entry in entries)
    return (pattern for pattern in patterns if not parent or pattern.endswith(f".{parent}"))
