"""Find the entries of ``to.domains`` that never match, because an earlier rule with another result takes them."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from meshnet.core.model.domains import covering_patterns
from meshnet.core.model.host_spec import HostRule, HostSpec, Senders
from meshnet.core.model.name_policy import Domains
from meshnet.core.model.ports import MAX_PORT, parse_port_range
from meshnet.core.model.ranges import Ranges, merge_ranges, subtract_ranges

MAX_COMPARISONS = 50_000
MAX_WARNINGS = 10


def hidden_domains(spec: HostSpec) -> list[str]:
    """Return a warning for each. The entries of list files are meant to overlap, so they only hide others."""
    warnings: dict[str, str] = {}
    listed = [frozenset(rule.to.domains) for rule in spec.rules]
    for index, position, earlier in islice(_comparisons(spec), MAX_COMPARISONS):
        rule, other = spec.rules[index], spec.rules[earlier]
        domain = rule.to.domains[position]
        path = f"rules[{index}].to.domains[{position}]"
        if path not in warnings and _takes(other, listed[earlier], rule, domain):
            problem = (
                f"{domain} can never match: rules[{earlier}] already takes it; move this rule up, or remove the entry"
            )
            is_harmless = (other.action, other.upstreams) == (rule.action, rule.upstreams)
            warnings[path] = "" if is_harmless else ": ".join(filter(None, (spec.source.location(path), path, problem)))
    return list(filter(None, warnings.values()))[:MAX_WARNINGS]


def _comparisons(spec: HostSpec) -> Iterator[tuple[int, int, int]]:
    """Yield the index of a rule, of one of its domains, and of an earlier rule for all of its senders."""
    named = [(index, rule) for index, rule in enumerate(spec.rules) if rule.to.has_domains]
    for count, (index, rule) in enumerate(named):
        for earlier, other in named[:count]:
            if other.transport in (None, "all", rule.transport) and _includes(other.senders, rule.senders):
                yield from ((index, position, earlier) for position in range(len(rule.to.domains)))


def _includes(wide: Senders, narrow: Senders) -> bool:
    """Return whether one ``from`` selects every sender that another does."""
    keys = ("interfaces", "cidrs", "macs", "containers", "users", "groups", "cgroups")
    for key in keys:
        wide_entries = getattr(wide, key)
        narrow_entries = getattr(narrow, key)
        is_everyone = ("*" in wide_entries and narrow.names_local) or ("any" in wide_entries and narrow.names_arriving)
        if not wide_entries or is_everyone:
            continue
        if not narrow_entries or not set(narrow_entries) <= set(wide_entries):
            return False
    return True


def _takes(earlier: HostRule, listed: frozenset[str], rule: HostRule, domain: str) -> bool:
    """Return whether an earlier rule, whose domains are ``listed``, matches a later rule's domain on all its ports."""
    pattern, _, port_text = domain.partition(":")
    patterns = covering_patterns(pattern)
    ports = _ports(rule)
    if port_text:
        named = parse_port_range(port_text)
        patterns = [*patterns, *(f"{pattern}:{port_text}" for pattern in patterns)]
        ports = ((named.first, named.last),)
    lists: tuple[Domains, ...] = (listed, *(file.domains for file in earlier.to.domain_files if file.domains))
    return any(not domains.isdisjoint(patterns) for domains in lists) and not subtract_ranges(ports, _ports(earlier))


def _ports(rule: HostRule) -> Ranges:
    return merge_ranges((port_range.first, port_range.last) for port_range in rule.to.ports) or ((1, MAX_PORT),)
