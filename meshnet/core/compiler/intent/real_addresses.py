"""With ``names: {addresses: real}``, give each ``direct`` rule for names a pair of kernel sets for their addresses."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import cache

from meshnet.core.compiler.intent.sender_overlap import common_senders
from meshnet.core.compiler.intent.sender_table import EVERYONE, Key, SpecPolicy
from meshnet.core.model.captures import Addresses, Capture, Destinations
from meshnet.core.model.cidr import Family
from meshnet.core.model.intent import Intent
from meshnet.core.model.name_policy import NameRule
from meshnet.core.model.names import admitted_set_name
from meshnet.core.model.ranges import Ranges, merge_ranges, subtract_ranges
from meshnet.core.model.value import replace

KEY_LENGTH = 12


def with_admissions(spec: SpecPolicy) -> SpecPolicy:
    """Return the policy with the key of each rule's sets. A key stays the same while domains and other rules change."""
    rules = list(spec.rules)
    rejections = [
        (index, senders, rule)
        for index, (senders, rule) in enumerate(spec.rules)
        if rule.action == "reject" and rule.lists_addresses
    ]
    uses: Counter[str] = Counter()
    for index, (senders, rule) in enumerate(spec.rules):
        if rule.action != "direct" or not rule.domains:
            continue
        traffic = repr((spec.name, senders, rule.transports, rule.ports, rule.interfaces))
        uses[traffic] += 1
        key = hashlib.sha256(f"{traffic} {uses[traffic]}".encode()).hexdigest()[:KEY_LENGTH]
        overrides = []
        for position, rejected_senders, rejection in rejections:
            if position > index and _share_senders(spec, senders, rejected_senders) and _share_ports(rule, rejection):
                overrides.append(rejection)
        rules[index] = (senders, replace(rule, admits=key, overrides=tuple(overrides)))
    return spec._replace(rules=rules)


def admitting_captures(rule: NameRule, written: Sequence[Capture]) -> Iterator[Capture]:
    """Yield the captures for the addresses in a rule's sets. ``written`` are those of the rule in the spec."""
    transports = rule.transports or None
    if rule.ports and not transports:
        transports = ("tcp", "udp")
    destinations = Destinations(admitted=rule.admits)
    for capture in written:
        selector = replace(capture.selector, transports=transports, destinations=destinations, ports=rule.ports)
        yield replace(capture, selector=selector)


def with_admitted(intent: Intent, read_sets: Callable[[], Mapping[str, Collection[bytes]]]) -> Intent:
    """Return the intent with the present members of its sets as listed addresses, for predictions about a live host."""
    members = cache(read_sets)

    @cache
    def ranges(key: str, family: Family) -> Ranges:
        numbers = map(int.from_bytes, members().get(admitted_set_name(key, family), ()))
        return merge_ranges((number, number) for number in numbers)

    def filled(capture: Capture) -> Capture:
        destinations = capture.selector.destinations
        if destinations is None or not destinations.admitted:
            return capture
        key = destinations.admitted
        destinations = Destinations(Addresses(ranges(key, 4), ranges(key, 6)))
        return replace(capture, selector=replace(capture.selector, destinations=destinations))

    lists = (replace(spec, captures=tuple(map(filled, spec.captures))) for spec in intent.captures)
    return replace(intent, captures=tuple(lists))


def _share_senders(spec: SpecPolicy, first: Key, second: Key) -> bool:
    if first == second or EVERYONE in (first, second):
        return True
    return any(
        common_senders(selector, other) for selector in spec.selectors[first] for other in spec.selectors[second]
    )


def _share_ports(first: NameRule, second: NameRule) -> bool:
    if first.transports and second.transports and set(first.transports).isdisjoint(second.transports):
        return False
    if not first.ports or not second.ports:
        return True
    return subtract_ranges(first.ports, second.ports) != first.ports
