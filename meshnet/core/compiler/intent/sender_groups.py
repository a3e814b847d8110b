"""Split the senders of one spec's proxy into groups that the same rules of all specs select, and give each a port.

A port is a checksum of the ``from`` keys that tell its group from the others, so it stays the same while other rules,
specs and containers change.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from meshnet.core.compiler.intent.sender_overlap import common_senders
from meshnet.core.model.captures import Selector
from meshnet.core.model.errors import SpecError
from meshnet.core.model.host_spec import HostSpec, Senders
from meshnet.core.model.name_policy import NameRule, Rules, SenderGroup, qualified, uses_names
from meshnet.core.model.own_proxy import PROXY_PORTS
from meshnet.core.model.value import replace

MAX_REGIONS = 128
MAX_SHARED_REGIONS = 1024
"""The limit once the other specs have split the senders too."""

Key = Senders | Selector
"""A rule's ``from``, or the senders of an ``Interception``'s capture."""

Selectors = Mapping[Key, Sequence[Selector]]

EVERYONE = Senders()


class SpecPolicy(NamedTuple):
    """One spec's rules with their senders. ``host`` is None for an ``Interception``."""

    name: str
    host: HostSpec | None
    rules: Sequence[tuple[Key, NameRule]]
    selectors: Selectors

    def rules_for(self, senders: frozenset[Key]) -> Rules:
        return tuple(rule for key, rule in self.rules if applies(key, senders))


class Region(NamedTuple):
    """Some senders, and the ``from`` keys that select them unless an earlier region has them."""

    selector: Selector
    senders: frozenset[Key]


class SenderGroups:
    """The regions and groups of a ``Host``. Ports in ``avoid`` are the last choice. Raises SpecError.

    ``name_servers`` has the spec whose proxy answers each group's DNS, if any does.
    """

    def __init__(self, own: SpecPolicy, others: Iterable[SpecPolicy], avoid: Collection[int]) -> None:
        assert own.host is not None
        self._spec = own.host
        self._avoid = avoid
        specs = [own, *map(_seen_from_outside, others)]
        self.regions: list[Region] = []
        self.groups: dict[frozenset[Key], SenderGroup] = {}
        self.name_servers: dict[frozenset[Key], HostSpec | None] = {}
        foreign: dict[Key, Sequence[Selector]] = {}
        for spec in specs[1:]:
            foreign |= {key: selectors for key, selectors in spec.selectors.items() if key not in own.selectors}
        port_keys: dict[frozenset[Key], frozenset[Key]] = {}
        for region in self._own_regions(own):
            parts = self._split_all([region], foreign, own.selectors, MAX_SHARED_REGIONS, len(self.regions))
            self.regions += parts
            # A key that selects the whole region tells none of its parts apart, so it must not change their ports.
            shared = parts[-1].senders - region.senders
            for part in reversed(parts):
                port_keys.setdefault(part.senders, part.senders - shared)
        for senders, keys in port_keys.items():
            self._add_group(specs, senders, self._free_port(keys))

    def _add_group(self, specs: Sequence[SpecPolicy], senders: frozenset[Key], port: int) -> None:
        rules = [spec.rules_for(senders) for spec in specs]
        server = _name_server(specs, rules)
        self.name_servers[senders] = server
        selectors = tuple(region.selector for region in self.regions if region.senders == senders)
        is_local = selectors[0].direction == "out"
        is_elsewhere = server is not None and server is not self._spec
        others = tuple(filter(None, rules[1:]))
        self.groups[senders] = SenderGroup(port, is_local, rules[0], others, selectors, is_elsewhere)

    def _own_regions(self, own: SpecPolicy) -> list[Region]:
        """Return the regions that the spec's own rules tell apart."""
        selectors = dict(own.selectors)
        served: dict[Key, Sequence[Selector]] = {}
        regions: list[Region] = []
        for key in dict.fromkeys(_senders_to_serve(self._spec)):
            served[key] = selectors.pop(key, ())
            parts = _reachable_regions(served[key], frozenset((key,)), served)
            regions += self._split_all(parts, selectors, served, MAX_REGIONS, len(regions))
        return regions

    def _split_all(
        self, parts: list[Region], selectors: Selectors, earlier: Selectors, limit: int, used: int
    ) -> list[Region]:
        """Split regions by each key of ``selectors``. The ``earlier`` keys have already split them.

        Raises SpecError if they and the ``used`` ones exceed ``limit``.
        """
        earlier = dict(earlier)
        for key, key_selectors in selectors.items():
            if used + len(parts) <= limit:
                parts = [part for region in parts for part in _split(region, key, key_selectors, earlier)]
            earlier[key] = key_selectors
        if used + len(parts) > limit:
            subject = "`from`" if limit == MAX_REGIONS else "`from` in all specs"
            problem = f"rules: with action: proxy or domains, {subject} may tell at most {limit} clients apart"
            raise SpecError(f"{self._spec.name}: {problem}", "list clients with equal rules in one `from`")
        return parts

    def _free_port(self, keys: frozenset[Key]) -> int:
        """Return the first unused port, starting at the checksum of a group's keys."""
        ports = self._spec.proxy.ports or PROXY_PORTS
        count = ports.last - ports.first + 1
        taken = {group.port for group in self.groups.values()}
        identity = " ".join([self._spec.name, *sorted(map(repr, keys))])
        start = zlib.crc32(identity.encode())
        for unwanted in (taken.union(self._avoid), taken):
            for step in range(count):
                port = ports.first + (start + step) % count
                if port not in unwanted:
                    return port
        problem = f"{self._spec.name}: proxy.ports: each group of clients needs a port, and there are more than {count}"
        raise SpecError(problem, "use a longer range")


def applies(key: Key, senders: frozenset[Key]) -> bool:
    return key in senders or key == EVERYONE


def _senders_to_serve(spec: HostSpec) -> Iterator[Senders]:
    """Yield the ``from`` of each rule that may need the proxy. A ``direct`` name does if a later rule acts."""
    has_exception = False
    for rule in spec.rules:
        if rule.action == "direct":
            has_exception = has_exception or rule.to.has_domains
        elif has_exception or rule.uses_own_proxy:
            yield rule.senders


def _with_spec(rule: NameRule, spec: str) -> NameRule:
    fallbacks = tuple(qualified(name, spec) for name in rule.fallbacks)
    return replace(rule, spec=spec, via=qualified(rule.via, spec), fallbacks=fallbacks)


def _seen_from_outside(spec: SpecPolicy) -> SpecPolicy:
    """Return the rules that can matter to another spec's proxy, with the name of their spec."""
    rules = [(key, _with_spec(rule, spec.name)) for key, rule in spec.rules]
    while rules and rules[-1][1].action == "direct":
        rules.pop()
    return spec._replace(rules=rules, selectors={key: spec.selectors[key] for key, _ in rules if key != EVERYONE})


def _name_server(specs: Sequence[SpecPolicy], rules_by_spec: Sequence[Rules]) -> HostSpec | None:
    """Return the spec whose proxy answers a group's DNS, or None if the group's rules use no names."""
    candidates = []
    for spec, rules in zip(specs, rules_by_spec, strict=True):
        if spec.host and uses_names(rules):
            candidates.append((spec.host, rules))
    if not candidates:
        return None
    server, _ = min(candidates, key=_rank)
    return server


def _rank(server: tuple[HostSpec, Rules]) -> tuple[bool, bool, str]:
    """Prefer the spec that relays. Only its own supervisor knows a password from the command line."""
    spec, rules = server
    has_private_password = any(upstream.user and not upstream.password_file for upstream in spec.upstreams)
    return not has_private_password, all(rule.action != "proxy" for rule in rules), spec.name


def _split(region: Region, key: Key, selectors: Sequence[Selector], earlier: Selectors) -> list[Region]:
    """Return the parts of a region that ``key`` selects too, and then the region itself if anything is left."""
    parts = [common for selector in selectors if (common := common_senders(region.selector, selector))]
    if region.selector in parts:
        return [Region(region.selector, region.senders | {key})]
    return [*_reachable_regions(parts, region.senders | {key}, earlier), region]


def _reachable_regions(parts: Sequence[Selector], senders: frozenset[Key], earlier: Selectors) -> list[Region]:
    """Return a region for each part, unless it lies within an ``earlier`` key that it lacks.

    That key's regions come first, so no packet would reach the part. Keeping it would double the rules for each of
    several nested keys, such as a LAN, a subnet in it and a device in that.
    """
    regions = []
    for part in parts:
        lacked = (selector for key, selectors in earlier.items() if key not in senders for selector in selectors)
        if not any(common_senders(part, selector) == part for selector in lacked):
            regions.append(Region(part, senders))
    return regions
