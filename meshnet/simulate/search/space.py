"""Divide the values of each packet field into equivalence classes.

Two values are in the same class if no rule distinguishes them. For example, if the rules only mention port 22, there
are two classes of ports: 22 and all the others. Only one representative of each class needs to be simulated.

A Dimension lists the representatives of one field. A set of classes is stored as a bit mask over that list.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from meshnet.core.model.cidr import ADDRESS_BITS, LOOPBACK, Family
from meshnet.core.model.marks import FULL_MASK
from meshnet.core.model.observed.network import IpSet, NetworkConfig
from meshnet.core.model.ranges import Ranges, merge_ranges
from meshnet.core.model.routing import PolicyRule
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.fields import Field, InterfaceNames, MaskedValues, RangeSet, Values
from meshnet.core.rules.match import Match, PacketTest, Target
from meshnet.core.rules.packet import ICMP, PROTOCOLS_WITH_PORTS, Packet, Sock
from meshnet.core.rules.parsing import MAX_OWNER_ID
from meshnet.core.rules.ruleset import Rule, RuleSet
from meshnet.simulate.choices import chance_tokens

NO_SOCKET = 0
PLAIN_SOCKET = 1
TRANSPARENT_SOCKET = 2

MAX_MARK_CLASSES = 256

ARBITRARY_MARKS = (0x40, 0x5A5A5A5A)
"""Candidates to represent the non-zero marks that no rule mentions."""


class Dimension:
    """The equivalence classes of one field. ``values`` has one representative per class, most typical first."""

    def __init__(self, name: str, values: list[Any], mask_cache: dict[object, int] | None = None) -> None:
        self.name = name
        self.values = values
        self.all_values_mask = (1 << len(values)) - 1
        self._mask_cache: dict[object, int] = mask_cache if mask_cache is not None else {}
        self._partitions: dict[object, dict[Any, int]] = {}

    def matching_mask(self, cache_key: object, predicate: Callable[[Any], bool]) -> int:
        """Return the bit mask of the classes that satisfy ``predicate``."""
        mask = self._mask_cache.get(cache_key)
        if mask is None:
            mask = sum(1 << index for index, value in enumerate(self.values) if predicate(value))
            self._mask_cache[cache_key] = mask
        return mask

    def masks_by_value(self, cache_key: object, lookup: Callable[[Any], object]) -> dict[Any, int]:
        """Map each value to the bit mask of the classes for which ``lookup`` gives the same result."""
        masks = self._partitions.get(cache_key)
        if masks is None:
            results = [lookup(value) for value in self.values]
            by_result: dict[object, int] = {}
            for index, result in enumerate(results):
                by_result[result] = by_result.get(result, 0) | 1 << index
            masks = {value: by_result[result] for value, result in zip(self.values, results, strict=True)}
            self._partitions[cache_key] = masks
        return masks


STATEFUL_MATCHES = frozenset(
    ("connbytes", "connlimit", "hashlimit", "limit", "meter", "count", "numgen", "quota", "recent", "statistic")
)
"""Matches that depend on earlier packets, so that two identical rules can give different results."""


def field_name_for_match(tokens: Sequence[str], counts: dict[str, int]) -> str:
    """Return a name for a match that the simulator cannot evaluate, such as "-m limit --limit 5/sec (2)".

    Two copies of a stateful match can give different results, so each copy is numbered. ``counts`` holds the number of
    copies so far, and is updated in place.
    """
    name = " ".join(tokens)
    if STATEFUL_MATCHES.isdisjoint(tokens[:2]):  # "-m limit ..." in iptables, "limit ..." in nftables
        return name
    counts[name] = counts.get(name, 0) + 1
    return f"{name} ({counts[name]})"


class MatchedValues:
    """Collects the addresses, ports, marks and other values that the rules and routes mention.

    Each match is given this object in place of the real simulator. The match then passes its values, such as port 22,
    to ``field_test``, which records them. No packets are simulated.
    """

    is_exhaustive = True
    plain_interfaces: tuple[str, ...] = ()

    def __init__(self, rule_sets: Iterable[RuleSet], network: NetworkConfig, family: Family) -> None:
        self.family = family
        self.sets: dict[str, IpSet] = {}
        self.by_field: dict[str, dict[Values, None]] = {}  # the inner dicts are ordered sets
        self.opaque_matches: dict[str, Sequence[str]] = {}  # the tokens of matches that can't be evaluated, by name
        self.uses_tproxy = False
        self._port_shifts: set[tuple[int, int, int]] = set()  # first, last and base port
        self.covers_all_marks = True
        self._stateful_match_counts: dict[str, int] = {}  # used to number repeated matches, such as two "-m limit"
        self.add(rule_sets, network)

    def add(self, rule_sets: Iterable[RuleSet], network: NetworkConfig) -> None:
        """Record the values of more rules, and of the network that they run in."""
        self.sets = {ipset.name: ipset for ipset in network.sets}
        for rules in rule_sets:
            self._stateful_match_counts.clear()
            for match in filter(None, (chain.device_match for table in rules.tables for chain in table.chains)):
                self._record(match)
            for rule in rules.rules():
                self.add_rule(rule)
        self._separate_shifted_ports()
        for bounds in _special_ranges(network, self.family):  # loopback, multicast, local subnets and routes
            self.field_test("source", RangeSet((bounds,)))
            self.field_test("destination", RangeSet((bounds,)))
        for policy_rule in network.policy_rules:
            if policy_rule.family == self.family:
                self._record_policy_rule(policy_rule)

    def add_rule(self, rule: Rule) -> None:
        for part in (*rule.matches, *rule.target.parts()):
            self._record(part)

    def _record_policy_rule(self, rule: PolicyRule) -> None:
        for field, values in policy_selectors(rule):
            self.field_test(field, values)
        if rule.mark is not None:
            self.field_test("mark", MaskedValues((rule.mark.number,), rule.mark.mask))

    def _separate_shifted_ports(self) -> None:
        """A shifted range treats each port differently, so try each edge of a range, and the port that maps to it."""
        if not self._port_shifts:
            return
        ranges = [bounds for values in self.range_sets("port") for bounds in values.ranges]
        edges = {port for bounds in ranges for port in _boundary_values(*bounds)}
        ports = set(edges)
        for first, last, base in self._port_shifts:
            ports.update(base + port - first for port in edges if first - 1 <= port <= last + 1)
        for port in sorted(port for port in ports if 0 <= port <= 65535):
            self.field_test("port", RangeSet(((port, port),)))

    def _record(self, part: Match | Target) -> None:
        if isinstance(part, Match):
            part.build_test(self)  # calls self.field_test, which records the match's values
            return
        for field, values in part.relevant_values():
            self.field_test(field, values)
        self.uses_tproxy |= isinstance(part, Tproxy)
        if isinstance(part, Translate) and part.ports and part.base_port is not None:
            self._port_shifts.add((*part.ports, part.base_port))

    def field_test(self, field: Field, values: Values, negated: bool = False, if_missing: bool = False) -> PacketTest:
        """Record that a rule compares ``field`` with ``values``. ICMP types are stored under the port field."""
        del negated, if_missing
        self.by_field.setdefault("port" if field == "icmp" else field, {})[values] = None  # a dict as ordered set
        if field == "icmp":  # matching an ICMP type implies matching the ICMP protocol
            protocol = ICMP[self.family]
            self.field_test("protocol", RangeSet(((protocol, protocol),)))
        return _placeholder_test

    def custom_test(self, tokens: Sequence[str], negated: bool = False, test: PacketTest | None = None) -> PacketTest:
        """Record an opaque match, meaning one that the simulator cannot evaluate, such as ``-m limit``."""
        del negated, test
        self.opaque_matches[field_name_for_match(tokens, self._stateful_match_counts)] = tokens
        return _placeholder_test

    def chance_test(self, count: int, total: int, round_robin: bool) -> PacketTest:
        return self.custom_test(chance_tokens(count, total, round_robin))

    def history_test(self, tokens: Sequence[str], when_idle: bool) -> PacketTest:
        del when_idle
        return self.custom_test(tokens)

    def list_test(self, access: Any) -> PacketTest:
        return self.custom_test(access.identity) if access.reads else _placeholder_test

    def has_reverse_path(self, packet: Packet, strict: bool, uses_mark: bool, is_nft: bool = False) -> bool:
        raise NotImplementedError

    def find_socket(self, packet: Packet) -> Sock | None:
        raise NotImplementedError

    def has_address_type(self, address: int, types: tuple[str, ...], link: str) -> bool:
        raise NotImplementedError

    def translate(self, packet: Packet, target: Any) -> tuple[str, str]:
        raise NotImplementedError

    def queue(self, packet: Packet) -> tuple[str, str]:
        raise NotImplementedError

    def socket_for_tproxy(self, packet: Packet, address: int, port: int) -> Sock | None:
        raise NotImplementedError

    def range_sets(self, field: str) -> list[RangeSet]:
        """Return the numeric ranges that the rules mention for ``field``."""
        return [values for values in self.by_field.get(field, ()) if isinstance(values, RangeSet)]

    def interfaces(self, field: str) -> list[str]:
        """Return the interface names that the rules mention for ``field``, which is "in_interface" or "out_interface".

        A wildcard is replaced by two example names: eth+ becomes eth0 and eth9.
        """
        names = [
            name
            for values in self.by_field.get(field, ())
            if isinstance(values, InterfaceNames)
            for name in values.names
        ]
        expanded = ([f"{name[:-1]}0", f"{name[:-1]}9"] if name.endswith("+") else [name] for name in names)
        return list(dict.fromkeys(name for examples in expanded for name in examples))

    def protocols(self) -> set[int]:
        """Return the IP protocol numbers that the rules test for."""
        return {protocol for values in self.range_sets("protocol") for protocol, _ in values.ranges}

    def states(self) -> set[str]:
        """Return the conntrack states that the rules test for."""
        state_matches = self.by_field.get("state", ())
        return {state for match in state_matches for state in getattr(match, "states", ())}

    def dimension(self, field: str, preferred: Iterable[int], maximum: int) -> Dimension:
        """Return the dimension of a numeric field, using the ``preferred`` values as representatives where possible."""
        range_sets = self.range_sets(field)
        representatives, masks = equivalence_classes([values.ranges for values in range_sets], preferred, maximum)
        return Dimension(field, representatives, mask_cache=dict(zip(range_sets, masks, strict=True)))

    def addresses(self, field: str, preferred: Iterable[int]) -> Dimension:
        return self.dimension(field, preferred, maximum=(1 << ADDRESS_BITS[self.family]) - 1)

    def ports(self, field: str, preferred: Iterable[int]) -> Dimension:
        return self.dimension(field, preferred, maximum=65535)

    def ids(self, field: str) -> list[int]:
        """Return the uids or gids to simulate: a typical id such as 1000, then the ids at the edges of each range."""
        ranges = [
            id_range for values in self.range_sets(field) for id_range in values.ranges if id_range != (0, MAX_OWNER_ID)
        ]
        boundaries = sorted(
            {
                boundary
                for id_range in ranges
                for boundary in _boundary_values(*id_range)
                if 0 <= boundary <= MAX_OWNER_ID
            }
        )
        typical_id = next(number for number in range(1000, 100_000) if number not in boundaries)
        return [typical_id, *boundaries]

    def marks(self) -> list[int]:
        """Return one representative for each class of marks, starting with 0."""
        all_values = [*self.by_field.get("mark", ()), *self.by_field.get("connmark", ())]
        mark_values = [values for values in all_values if isinstance(values, MaskedValues)]
        # A target that copies marks names no value, but has an effect only if some bit is set.
        rule_marks = {(mark, values.mask) for values in mark_values for mark in values.numbers or (values.mask,)}
        masks = {FULL_MASK, *(values.mask for values in mark_values)}
        # One rule may change the mark before another compares it, so express each comparison in terms of the
        # packet's initial mark. A comparison is a (value, mask) pair.
        comparisons = _initial_mark_comparisons(rule_marks, masks)
        candidates = sorted({mark for mark, _ in comparisons | rule_marks})
        with_other_bits_set = [mark | (~mask & FULL_MASK) for mask in sorted(masks) for mark in candidates]
        # Two marks are in the same class if every comparison gives the same result for both.
        representatives: dict[tuple[bool, ...], int] = {}
        remaining = _mark_classes(comparisons)
        self.covers_all_marks = bool(remaining)
        for mark in (0, *candidates, *with_other_bits_set, *ARBITRARY_MARKS, *remaining):
            results = tuple(mark & mask == expected for expected, mask in comparisons)
            representatives.setdefault(results, mark)
        return list(representatives.values())


def policy_selectors(rule: PolicyRule) -> Iterator[tuple[Field, Values]]:
    """Yield the values that a policy rule tests, other than marks."""
    bounds: list[tuple[Field, tuple[int, int] | None]] = [("uid", rule.uids)]
    # The reverse path check swaps addresses and ports, so each selector applies to both ends.
    for cidr in filter(None, (rule.source, rule.destination)):
        bounds += [("source", (cidr.network, cidr.last)), ("destination", (cidr.network, cidr.last))]
    for ports in (rule.source_ports, rule.ports):
        bounds += [("source_port", ports), ("port", ports)]
    protocols = PROTOCOLS_WITH_PORTS if rule.source_ports or rule.ports else ()
    bounds += [("protocol", (number, number)) for number in (rule.ip_protocol, *protocols) if number]
    yield from ((field, RangeSet((pair,))) for field, pair in bounds if pair)
    if rule.incoming:
        yield "in_interface", InterfaceNames((rule.incoming,))


def _mark_classes(comparisons: set[tuple[int, int]]) -> list[int]:
    """Return a mark for each combination of results, or nothing if there are too many."""
    classes = {frozenset(comparisons): 0}  # the comparisons that the bits so far satisfy -> those bits
    for bit in (1 << shift for shift in range(32)):
        failures = [(value, {pair for pair in comparisons if (pair[0] ^ value) & pair[1] & bit}) for value in (bit, 0)]
        classes = {passed - failed: mark | value for value, failed in failures for passed, mark in classes.items()}
        if len(classes) > MAX_MARK_CLASSES:
            return []
    return sorted(classes.values())


def _initial_mark_comparisons(rule_marks: set[tuple[int, int]], masks: set[int]) -> set[tuple[int, int]]:
    """Return the (value, mask) tests that the rules may in effect apply to a packet's initial mark.

    Suppose one rule overwrites the mark's low byte and a later rule tests for 0x1234. In effect, that tests the initial
    mark for 0x1200/0xffffff00. ``rule_marks`` and ``masks`` are the (value, mask) pairs and masks found in the rules.
    """
    # With --set-xmark VALUE/MASK, the bits of VALUE that lie outside MASK are flipped.
    flipped_bits = {0, *(mark & ~mask & FULL_MASK for mark, mask in rule_marks)}
    # A rule preserves the bits either inside or outside its mask. Work out which bits can survive two rules.
    masks_and_inverses = masks | {~mask & FULL_MASK for mask in masks}
    preserved_masks = {first & second for first in masks_and_inverses for second in masks_and_inverses}
    return {
        ((mark ^ flipped) & mask & preserved, mask & preserved)
        for mark, mask in rule_marks
        for flipped in flipped_bits
        for preserved in preserved_masks
    }


def _placeholder_test(_: Packet) -> bool:
    """A dummy test function that is never called. It is used where rules are only inspected, not run."""
    raise NotImplementedError


def _special_ranges(network: NetworkConfig, family: Family) -> Iterator[tuple[int, int]]:
    """Yield the (first, last) address ranges that the pod's routing treats specially."""
    loopback = LOOPBACK[family]
    yield loopback.network, loopback.last
    all_ones = (1 << ADDRESS_BITS[family]) - 1
    for link in network.links:
        for address in link.addresses:
            if address.family == family:
                host_mask = all_ones >> address.prefix
                yield address.number, address.number
                yield address.number & ~host_mask, address.number | host_mask  # its subnet
    for route in network.routes:
        if route.family == family:
            yield route.destination.network, route.destination.last
    if family == 4:
        yield 0xE0000000, 0xEFFFFFFF  # multicast, 224.0.0.0/4
        yield 0xE0000000, 0xE00000FF  # link-local multicast, 224.0.0.0/24
        yield all_ones, all_ones  # broadcast
    else:
        yield 0xFF << 120, all_ones  # multicast, ff00::/8
    yield 0, 0  # the unspecified address


def _boundary_values(first: int, last: int) -> tuple[int, int, int, int]:
    """Return the values just outside and just inside each end of a range."""
    return first - 1, first, last, last + 1


def equivalence_classes(
    range_sets: Sequence[Ranges], preferred: Iterable[int], maximum: int
) -> tuple[list[int], list[int]]:
    """Group the numbers from 0 to ``maximum`` by which of the ``range_sets`` contain them.

    Returns (representatives, masks). There is one representative per class, taken from ``preferred`` where possible.
    Bit j of ``masks[i]`` is set if ``range_sets[i]`` contains ``representatives[j]``.

    For example, a single range set that holds only port 22, with 80 preferred, gives ([80, 22], [0b10]).
    """
    # A number's "membership" is a bit mask in which bit i is set if range_sets[i] contains the number.
    # toggles[n] holds the bits that change between n - 1 and n, which only happens at the boundary of a range.
    toggles: dict[int, int] = {0: 0}
    for index, ranges in enumerate(range_sets):
        for low, high in merge_ranges(ranges):
            toggles[low] = toggles.get(low, 0) ^ (1 << index)
            toggles[high + 1] = toggles.get(high + 1, 0) ^ (1 << index)
    boundaries = sorted(toggles)
    memberships = []  # memberships[k] applies from boundaries[k] up to the next boundary
    membership = 0
    for boundary in boundaries:
        membership ^= toggles[boundary]
        memberships.append(membership)
    # Keep the first number found for each distinct membership.
    representatives: dict[int, int] = {}
    for number in preferred:
        representatives.setdefault(memberships[bisect_right(boundaries, number) - 1], number)
    if len(boundaries) > 1 and not memberships[0]:
        representatives.setdefault(0, boundaries[1] - 1)  # more typical than 0
    for boundary, membership in zip(boundaries, memberships, strict=True):
        if boundary <= maximum:
            representatives.setdefault(membership, boundary)
    # Transpose "the range sets of each class" into "the classes of each range set".
    masks = [0] * len(range_sets)
    for index, membership in enumerate(representatives):
        while membership:
            lowest_bit = membership & -membership
            masks[lowest_bit.bit_length() - 1] |= 1 << index
            membership ^= lowest_bit
    return list(representatives.values()), masks
