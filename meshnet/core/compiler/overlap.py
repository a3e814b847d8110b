"""Find rules that can never match, and packets that two specs would both send to a proxy.

A set of captures is a bit mask, in which bit N stands for the Nth capture. A lower bit is thus an earlier capture.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial

from meshnet.core.compiler.intent.sender_overlap import spelled_out
from meshnet.core.compiler.packet_space import Packet, PacketSpace, TooComplex
from meshnet.core.model.captures import Addresses, Capture, CaptureList, Destinations
from meshnet.core.model.cidr import format_address
from meshnet.core.model.errors import SpecError
from meshnet.core.model.spec import SpecSource
from meshnet.core.model.value import replace, value

NO_ADDRESSES = Addresses()
MAX_NAMED_RULES = 3


@value
class Overlap:
    """A packet, and two captures that both take it, each with the name of its spec."""

    packet: Packet
    first: tuple[str, Capture]
    second: tuple[str, Capture]


def unmatchable_rules(
    captures: CaptureList, source: SpecSource, own: Addresses = NO_ADDRESSES, unknown: Collection[str] = ()
) -> list[str]:
    """Return a warning for each rule that no packet reaches, and for each exemption that comes too late.

    ``own`` are the host's addresses. If the rules are too intricate to search, the later ones go unchecked.
    ``unknown`` has the origins of the rules whose addresses aren't known yet.
    """
    ordered = (*captures.proxy, *captures.captures)
    selectors = [capture.selector for capture in ordered]
    space = PacketSpace(selectors, [captures.families] * len(ordered), own, may_move=True)
    rules: dict[str, list[int]] = {}
    for index in range(len(captures.proxy), len(ordered)):
        # An empty list file has its own warning.
        if ordered[index].selector.destinations != Destinations() and ordered[index].origin not in unknown:
            rules.setdefault(ordered[index].origin, []).append(index)
    acting = _bits(ordered, lambda capture: capture.action != "direct")
    warnings = []
    with suppress(TooComplex):
        for origin, indexes in rules.items():
            if problem := _rule_problem(space, ordered, indexes, acting, source):
                if own == NO_ADDRESSES and may_name_the_host(ordered, indexes[0]):
                    problem += " (this assumes that the rule names none of the host's own addresses)"
                warnings.append(": ".join(filter(None, (source.location(origin), origin, problem))))
    return warnings


def _rule_problem(
    space: PacketSpace, ordered: Sequence[Capture], indexes: list[int], acting: int, source: SpecSource
) -> str:
    """Return why a rule has no effect, or "" if it has one.

    ``indexes`` are the rule's captures, and ``acting`` is the mask of all captures that aren't ``direct``.
    """
    earlier = _bit_range(0, indexes[0])
    is_exemption = ordered[indexes[0]].action == "direct"

    def is_reached(later: int) -> bool:
        """Return whether a packet gets to the rule. With ``later``, one of these captures must match it too."""

        def narrow(matching: int, certain: int) -> int | None:
            is_hopeless = matching & certain & earlier or (later and not matching & later)
            return None if is_hopeless else matching

        return any(space.find(1 << index, earlier | later, narrow) for index in indexes)

    overruled = acting & ~earlier if is_exemption else 0
    if overruled and is_reached(overruled):
        return ""
    can_match = is_reached(0)
    if can_match and not is_exemption:
        return ""
    touching = 0
    covering = earlier
    for index in indexes:
        matching_some, matching_all = space.neighbours(1 << index)
        if matching_some:
            touching |= matching_some
            covering &= matching_all
    if can_match:
        if not touching & earlier & acting:
            return ""
        takers = name_rules(ordered, touching & earlier & acting, source)
        return f"exempts nothing, because it comes after {takers}; move it up, or remove it"
    if not touching:
        return (
            "can never match: no packet has such a source and destination; check that from.cidrs and to share a "
            "family, and use loopback addresses only with local clients"
        )
    takers = name_rules(ordered, _lowest_bit(covering) or touching & earlier, source)
    fix = "narrow proxy" if covering and _first(ordered, covering).origin.startswith("proxy.") else "move it up"
    return f"can never match: its traffic is already decided by {takers}; {fix}, or remove the rule"


def may_name_the_host(ordered: Sequence[Capture], index: int) -> bool:
    """Return whether a capture lists addresses, and an earlier one would leave them alone if they were the host's."""
    *earlier, target = (capture.selector.destinations or Destinations() for capture in ordered[: index + 1])
    return target.listed != NO_ADDRESSES and any(other.remote and not other.own for other in earlier)


def name_rules(ordered: Sequence[Capture], mask: int, source: SpecSource) -> str:
    """Return the rules in a mask as text, such as "rules[0] and rules[2]"."""
    origins = list(dict.fromkeys(capture.origin for index, capture in enumerate(ordered) if mask >> index & 1))
    names = [f"{origin} (line {source.line_number(origin)})" if source.file else origin for origin in origins]
    if len(names) > MAX_NAMED_RULES:
        names[MAX_NAMED_RULES:] = [f"{len(names) - MAX_NAMED_RULES} more"]
    *others, last = names
    return f"{', '.join(others)} and {last}" if others else last


def check_overlaps(
    lists: Sequence[CaptureList], sources: Mapping[str, SpecSource] | None = None, own: Addresses = NO_ADDRESSES
) -> None:
    """Raise SpecError if two specs send one packet to a proxy. ``sources`` is by name; ``own`` is the host's."""
    try:
        problems = [_describe(overlap, sources or {}) for overlap in find_overlaps(lists, own)]
    except TooComplex:
        names = ", ".join(captures.name for captures in lists)
        message = f"cannot tell whether the specs {names} capture the same packet: their rules are too intricate"
        raise SpecError(message, "merge them into one spec, where the first match decides") from None
    if problems:
        hint = (
            "narrow one of the rules, or exempt this traffic in one spec with an earlier rule that has action: direct"
        )
        raise SpecError(problems, hint)


def find_overlaps(lists: Sequence[CaptureList], own: Addresses = NO_ADDRESSES) -> Iterator[Overlap]:
    """Yield an overlap for each rule that shares a packet with a later spec. Raises TooComplex."""
    if sum(any(capture.diverts for capture in captures.captures) for captures in lists) < 2:
        return
    lists = [replace(spec, captures=tuple(spelled_out(spec.captures))) for spec in lists]
    owners = [captures for captures in lists for _ in (*captures.proxy, *captures.captures)]
    ordered = [capture for captures in lists for capture in (*captures.proxy, *captures.captures)]
    selectors = [capture.selector for capture in ordered]
    space = PacketSpace(selectors, [owner.families for owner in owners], own, may_move=False)
    proxied = _bits(ordered, lambda capture: capture.diverts)
    rejecting = _bits(ordered, lambda capture: capture.action == "reject")
    spans = []
    exempt = 0
    start = 0
    for captures in lists:
        count = len(captures.proxy) + len(captures.captures)
        exempt |= _bit_range(start, len(captures.proxy))
        spans.append(_bit_range(start, count))
        start += count
    reported = set()
    for index, capture in enumerate(ordered):
        bit = 1 << index
        rule = (owners[index].name, capture.origin)
        if not capture.diverts or rule in reported:
            continue
        own_span = next(span for span in spans if span & bit)
        earlier = _bit_range(0, index)
        rivals = proxied & ~own_span & ~earlier
        if not rivals:
            continue
        other_spans = [span for span in spans if span != own_span]
        blocking = exempt | (own_span & earlier)
        search = _RivalSearch(other_spans, blocking, rejecting, rivals)
        if packet := space.find(bit, ~own_span | blocking, search.narrow):
            reported.add(rule)
            other = search.rival.bit_length() - 1
            yield Overlap(packet, (owners[index].name, capture), (owners[other].name, ordered[other]))


class _RivalSearch:
    """Looks for a packet that no ``blocking`` capture matches, no spec rejects, and one of the ``rivals`` takes.

    ``spans`` has the mask of each other spec. After a search that succeeds, ``rival`` is the capture that it found.
    """

    def __init__(self, spans: list[int], blocking: int, rejecting: int, rivals: int) -> None:
        self.blocking = blocking
        self.rival = 0
        self._spans = spans
        self._rejecting = rejecting
        self._rivals = rivals

    def narrow(self, matching: int, certain: int) -> int | None:
        if matching & certain & self.blocking:
            return None
        for span in self._spans:
            deciding = _lowest_bit(matching & certain & span)
            if not deciding:
                continue
            up_to_deciding = deciding | (deciding - 1)
            matching &= ~span | up_to_deciding | self.blocking  # the rest of this spec is never reached
            is_only_match = (matching & span) == deciding
            if is_only_match and deciding & self._rejecting:
                return None
        self.rival = matching & self._rivals
        return matching if self.rival else None


def _bits(ordered: Sequence[Capture], holds: Callable[[Capture], bool]) -> int:
    return sum(1 << index for index, capture in enumerate(ordered) if holds(capture))


def _bit_range(start: int, count: int) -> int:
    return ((1 << count) - 1) << start


def _lowest_bit(mask: int) -> int:
    return mask & -mask


def _first(ordered: Sequence[Capture], mask: int) -> Capture:
    return ordered[_lowest_bit(mask).bit_length() - 1]


def _describe(overlap: Overlap, sources: Mapping[str, SpecSource]) -> str:
    rules = []
    for name, capture in (overlap.first, overlap.second):
        details = (sources.get(name, SpecSource()).location(capture.origin), f"{capture.action} to {capture.target}")
        rules.append(f"{capture.origin} of {name} ({', '.join(filter(None, details))})")
    return f"two specs capture the same packet, {_describe_packet(overlap)}: {rules[0]} and {rules[1]}"


def _describe_packet(overlap: Overlap) -> str:
    packet = overlap.packet
    selectors = (overlap.first[1].selector, overlap.second[1].selector)
    address = partial(format_address, packet["family"])
    if packet["direction"] == "in":
        mac = f" ({packet['macs']})" if packet["macs"] else ""
        sender = f"{address(packet['sources'])}{mac} on {packet['interfaces']}"
    else:
        sender = f"local uid {packet['users']}"
        if any(selector.groups for selector in selectors):
            sender += f" with gid {packet['groups']}"
        if packet["cgroups"]:
            sender += f" in cgroup {packet['cgroups']}"
    if packet["destinations"] is None:
        target = f"an IPv{packet['family']} address of this host,"
    else:
        target = address(packet["destinations"]) + (" (this host)" if packet["is_own"] else "")
    return f"{packet['transports'].upper()} from {sender} to {target} port {packet['ports']}"
