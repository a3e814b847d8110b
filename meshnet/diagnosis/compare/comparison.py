"""Check whether two rule sets treat every packet the same, and find a counterexample if they don't.

``compare`` simulates one packet against both rule sets, and records every condition that they test. The result holds
for all packets that meet the same conditions. It then changes one condition at a time, until every combination is
covered.

Two unsupported matches are the same condition if their text is equal, and two random choices if their probabilities are
equal.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from meshnet.core.model.cidr import Family, format_address
from meshnet.core.model.errors import UsageError
from meshnet.core.model.flow import Flow
from meshnet.core.model.layout import paragraph
from meshnet.core.model.text import printable
from meshnet.core.model.value import replace
from meshnet.core.rules.unread import UnreadTarget
from meshnet.diagnosis.compare.simulated_host import (
    guess_addresses,
    outcome_scope,
    sides_for_outcomes,
    sides_for_packets,
    stated_addresses,
)
from meshnet.diagnosis.packet import Packet
from meshnet.diagnosis.packet_path import PacketPath, describe_trace
from meshnet.diagnosis.pod import PodSettings
from meshnet.diagnosis.subject import LoadedRules
from meshnet.simulate.readers.paste import ROUTING_IGNORED
from meshnet.simulate.search.same_connections import compare_outcomes
from meshnet.simulate.search.same_packets import ComparisonResult
from meshnet.simulate.search.same_packets import compare as compare_sides

OUTCOME_SCOPE = (
    "what happens to the client's packets of new connections to, from and through the host, if the proxy listens; not "
    "replies, multicast, broadcast, link-local or reserved addresses"
)


@dataclass(frozen=True, slots=True)
class PacketDifference:
    """A packet that two rule sets treat differently, with its path through each (``a`` and ``b``).

    ``aspect`` names what differs between the two paths. ``assumptions`` lists anything else that must be true for
    the paths to differ, such as a rate limit matching. If only outcomes were compared, ``outcomes`` has both in words.
    """

    flow: Flow
    aspect: str
    assumptions: tuple[str, ...]
    a: PacketPath
    b: PacketPath
    outcomes: tuple[str, ...] = ()

    @property
    def packet(self) -> Packet:
        """This packet in the form that ``explain`` accepts."""
        flow = self.flow
        return Packet(
            flow.direction,
            format_address(flow.family, flow.source),
            format_address(flow.family, flow.destination),
            flow.port,
            flow.source_port,
            flow.transport,
            flow.interface,
            flow.uid,
            flow.gid,
            flow.groups,
            flow.mark,
            flow.state,
            cgroup=flow.cgroup,
            source_mac=flow.mac,
        )


@dataclass(frozen=True, slots=True)
class FamilyComparison:
    """The result for one address family.

    Packets that match the same rules form a class. ``packet_classes`` is the number of classes that were simulated.
    ``undecided`` says why the rules are neither known to be equal nor known to differ.
    """

    family: Family
    packet_classes: int
    difference: PacketDifference | None
    undecided: str = ""

    @property
    def equal(self) -> bool:
        return self.difference is None and not self.undecided


@dataclass(frozen=True, slots=True)
class Comparison:
    """The result of comparing the rule sets named ``a`` and ``b``. Truthy if they are equivalent.

    If only outcomes were compared, ``scope`` says which, and ``assumptions`` what the result depends on.
    """

    a: str
    b: str
    families: tuple[FamilyComparison, ...]
    notes: tuple[str, ...] = ()
    scope: str = ""
    assumptions: tuple[str, ...] = ()

    @property
    def equal(self) -> bool:
        return all(result.equal for result in self.families)

    def __bool__(self) -> bool:
        return self.equal

    def __str__(self) -> str:
        lines: list[str] = []
        for result in self.families:
            if lines and not self.equal:
                lines.append("")
            difference = result.difference
            if result.undecided:
                lines.append(paragraph(printable(f"IPv{result.family}: undecided: {result.undecided}", 1000)))
                continue
            if difference is None:
                subject = "outcome for every connection" if self.scope else "for every packet"
                lines.append(f"IPv{result.family}: the same {subject} ({result.packet_classes} cases checked)")
                continue
            assumptions = f" ({', '.join(difference.assumptions)})" if difference.assumptions else ""
            state = f", {difference.flow.state}" if difference.flow.state != "NEW" else ""
            lines.append(paragraph(f"IPv{result.family}: different in {difference.aspect}"))
            lines += ["", paragraph(f"{difference.flow}{state}{assumptions}")]
            for name, outcome in zip((self.a, self.b), difference.outcomes, strict=False):
                lines.append(paragraph(f"with {name}, it {outcome}", "  "))
            for name, path in ((self.a, difference.a), (self.b, difference.b)):
                end = f"the packet {path.reason}" if self.scope else f"{path.result}: {path.summary}"
                lines += ["", f"{name}:", path.format_hops("  "), paragraph(end, "  => ")]
        if self.scope:
            lines += ["", paragraph(self.scope, "compared: ")]
            lines += [paragraph(printable(assumption, 1000), "assumed: ") for assumption in self.assumptions]
        return "\n".join(lines)


def compare(first: LoadedRules, second: LoadedRules, settings: PodSettings, *, outcomes: bool = False) -> Comparison:
    """Simulate the same packets against both rule sets, and return the first difference in each address family.

    Two specs are compared in every family that at least one of them uses. Other inputs are compared only in the
    families that both use. Raises UsageError if that leaves no family.
    """
    first_families = {ruleset.family for ruleset in first.rules}
    second_families = {ruleset.family for ruleset in second.rules}
    families = sorted(
        first_families | second_families if first.spec and second.spec else first_families & second_families
    )
    if not families:
        raise UsageError(
            "cannot compare IPv4 rules with IPv6 rules", hint="if an IPv6 file was mistaken for IPv4, add --family 6"
        )
    sources = (first, second)
    compare_family = _compare_outcomes if outcomes else _compare_packets
    results = []
    assumptions = []
    for family in families:
        result, family_assumptions = compare_family(sources, family, settings)
        results.append(_describe_result(result, sources, family))
        assumptions += family_assumptions
    notes = (*first.notes, *second.notes)
    if not outcomes:
        return Comparison(first.name, second.name, tuple(results), (*notes, *assumptions))
    assumptions += [
        f"IPv{rules.family} needn't be compared, although only {source.name} has rules for it"
        for source in sources
        for rules in source.rules
        if rules.family not in families and any(rules.rules())
    ]
    notes = tuple(note for note in notes if not note.endswith(ROUTING_IGNORED))
    return Comparison(first.name, second.name, tuple(results), notes, OUTCOME_SCOPE, tuple(dict.fromkeys(assumptions)))


def _compare_packets(
    sources: Sequence[LoadedRules], family: Family, settings: PodSettings
) -> tuple[ComparisonResult, list[str]]:
    sides, assumptions = sides_for_packets(sources, family, settings)
    return compare_sides(*sides), assumptions


def _compare_outcomes(
    sources: Sequence[LoadedRules], family: Family, settings: PodSettings
) -> tuple[ComparisonResult, list[str]]:
    """Return the result and its assumptions. Without the host's address, look for one that makes the sides equal."""
    is_address_known = bool(stated_addresses(settings, family))
    guesses = [] if is_address_known else guess_addresses(sources, family)
    for candidate in [replace(settings, addresses=(*settings.addresses, guess)) for guess in guesses] or [settings]:
        scope = outcome_scope(sources, family, candidate)
        (left, right), assumptions = sides_for_outcomes(sources, family, candidate, scope.sender_marks)
        result = compare_outcomes(left, right, scope)
        if not result.is_about_host:
            break
    if not is_address_known:
        address = format_address(family, scope.host_addresses[0])
        assumptions.append(f"the host's only IPv{family} address is {address}; pass the real ones with --address")
    assumptions += [
        f"the source NAT of {sources[side].name} stays in place, because a spec doesn't replace it"
        for side in sorted(result.translating_sides)
    ]
    return result.comparison, assumptions


def _describe_result(result: ComparisonResult, rule_sources: Sequence[LoadedRules], family: Family) -> FamilyComparison:
    difference = result.difference
    if difference is None:
        return FamilyComparison(family, result.region_count, None, result.undecided)
    traces = (difference.left, difference.right)
    for hop in (*difference.left.hops, *difference.right.hops):
        if isinstance(hop.target, UnreadTarget):
            return FamilyComparison(family, result.region_count, None, str(hop.target.unread))
    left, right = map(describe_trace, traces, rule_sources)
    conditions = tuple(difference.conditions)
    described = PacketDifference(difference.flow, difference.summary, conditions, left, right, difference.outcomes)
    return FamilyComparison(family, result.region_count, described, result.undecided)
