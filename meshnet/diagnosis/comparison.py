"""Check whether two rule sets treat every packet the same, and find a counterexample if they don't."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from meshnet.diagnosis.explanation import PacketPath, describe_trace
from meshnet.diagnosis.packet import Packet
from meshnet.diagnosis.pod import PodSettings, simulated_network
from meshnet.diagnosis.subject import LoadedRules
from meshnet.model.cidr import Family, format_address
from meshnet.model.errors import UsageError
from meshnet.model.flow import Flow
from meshnet.model.layout import paragraph
from meshnet.model.text import printable
from meshnet.model.value import replace
from meshnet.rules.unread import UnreadTarget
from meshnet.simulate.compare import Side
from meshnet.simulate.compare import compare as compare_sides


@dataclass(frozen=True, slots=True)
class PacketDifference:
    """A packet that two rule sets treat differently, with its path through each (``a`` and ``b``).

    ``aspect`` names what differs between the two paths. ``assumptions`` lists anything else that must be true for
    the paths to differ, such as a rate limit matching.
    """

    flow: Flow
    aspect: str
    assumptions: tuple[str, ...]
    a: PacketPath
    b: PacketPath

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
    """The result of comparing the rule sets named ``a`` and ``b``. Truthy if they are equivalent."""

    a: str
    b: str
    families: tuple[FamilyComparison, ...]
    notes: tuple[str, ...] = ()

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
                lines.append(f"IPv{result.family}: the same for every packet ({result.packet_classes} cases checked)")
                continue
            assumptions = f" ({', '.join(difference.assumptions)})" if difference.assumptions else ""
            state = f", {difference.flow.state}" if difference.flow.state != "NEW" else ""
            lines.append(paragraph(f"IPv{result.family}: different in {difference.aspect}"))
            lines += ["", paragraph(f"{difference.flow}{state}{assumptions}")]
            for name, path in ((self.a, difference.a), (self.b, difference.b)):
                lines += ["", f"{name}:", path.format_hops("  "), paragraph(f"{path.result}: {path.summary}", "  => ")]
        return "\n".join(lines)


def compare(first: LoadedRules, second: LoadedRules, settings: PodSettings) -> Comparison:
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
    results = tuple(_compare_family((first, second), family, settings) for family in families)
    return Comparison(first.name, second.name, results, (*first.notes, *second.notes))


def _compare_family(
    rule_sources: tuple[LoadedRules, LoadedRules], family: Family, settings: PodSettings
) -> FamilyComparison:
    """Compare the two rule sets for one address family."""
    result = compare_sides(
        *(_build_side(loaded_rules, rule_sources, family, settings) for loaded_rules in rule_sources)
    )
    difference = None
    if result.difference is not None:
        traces = (result.difference.left, result.difference.right)
        for hop in (hop for trace in traces for hop in trace.hops):
            if hop.rule and isinstance(hop.rule.target, UnreadTarget):
                return FamilyComparison(family, result.region_count, None, str(hop.rule.target.unread))
        left_path, right_path = (
            describe_trace(trace, loaded_rules) for trace, loaded_rules in zip(traces, rule_sources, strict=True)
        )
        difference = PacketDifference(
            result.difference.flow,
            result.difference.summary,
            tuple(result.difference.conditions),
            left_path,
            right_path,
        )
    return FamilyComparison(
        family, packet_classes=result.region_count, difference=difference, undecided=result.undecided
    )


def _build_side(
    loaded_rules: LoadedRules, rule_sources: Sequence[LoadedRules], family: Family, settings: PodSettings
) -> Side:
    """Return one side of a comparison: its rules, and the network configuration to simulate them in.

    ``loaded_rules`` is this side, and ``rule_sources`` holds both sides.

    A file of saved rules contains no routes. If the other side is a spec, the spec's routes are used. If both sides are
    files, the routes are inferred from their combined rules.
    """
    routing_source = loaded_rules
    if loaded_rules.program is None:  # only a spec has a compiled program
        combined = LoadedRules(name="", rules=tuple(ruleset for side in rule_sources for ruleset in side.rules))
        routing_source = next((side for side in rule_sources if side.program is not None), combined)
    network = simulated_network(routing_source, Packet(), settings, route_localnet=bool(settings.route_localnet))
    return Side(loaded_rules.ruleset(family), replace(network, sets=loaded_rules.sets or network.sets))
