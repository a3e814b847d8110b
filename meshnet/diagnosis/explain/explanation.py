"""What happens to a packet or a connection, hop by hop, and why."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TypeVar

from meshnet.core.model.cidr import format_address
from meshnet.core.model.flow import Disposition, Flow
from meshnet.core.model.layout import paragraph
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.model.text import MAX_DISPLAY_LENGTH, printable
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.cgroup import InCgroup
from meshnet.core.rules.extensions.ipset import InSet
from meshnet.core.rules.trace import Trace
from meshnet.diagnosis.by_name import NameVerdict
from meshnet.diagnosis.cgroups import cgroup_number
from meshnet.diagnosis.conversations.capture_rules import conditions, of_kind
from meshnet.diagnosis.explain.prediction import Arrival, Predictor
from meshnet.diagnosis.packet import Packet
from meshnet.diagnosis.packet_path import Hop as Hop
from meshnet.diagnosis.packet_path import PacketPath, PathStep, describe_trace
from meshnet.diagnosis.pod import PodSettings, simulated_network
from meshnet.diagnosis.source_address import (
    FAILURES,
    SourceChange,
    find_port_forwarder,
    find_source_change,
    published_address,
)
from meshnet.diagnosis.subject import LoadedRules
from meshnet.simulate.choices import WeightedResult
from meshnet.simulate.stack.routing import Routing

MAX_PATHS_SHOWN = 4
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class PacketOutcome:
    """What happens to a ``share`` of the packets, from 0 to 1.

    ``receiver_sees`` is the source address after this host's rules. It is None if it is unknown or nothing arrives.
    """

    share: float
    result: Disposition
    summary: str
    destination: str
    port: int
    receiver_sees: str | None
    source_change: SourceChange | None


def _describe_source(result: PacketOutcome | Explanation, indent: str = "") -> list[str]:
    change = result.source_change
    if change is None:
        is_of_interest = result.receiver_sees and result.result == "redirected"
        return [f"{indent}source: the receiver sees {result.receiver_sees}, unchanged"] if is_of_interest else []
    lines = [paragraph(change.summary, f"{indent}source: ")]
    if change.rule:
        marked = f", after the mark from {change.marked_at}" if change.marked_at else ""
        lines.append(paragraph(f"{change.position} ({change.rule}){marked}", f"{indent}rule:   "))
    return lines


@dataclass(frozen=True, slots=True)
class Explanation:
    """What happens to a single packet or to a whole connection. ``steps`` lists the path of each packet.

    ``rules`` names the source of the rules. ``app_sees`` is the client address that the application sees.
    ``by_name`` is set if the destination was a name.

    For a single packet, ``outcomes`` has one entry per step. There are several if a rule chooses at random, and the
    other fields then hold only what all outcomes share.
    """

    flow: Flow
    rules: str
    result: Disposition
    port: int
    app_sees: str | None
    summary: str
    steps: tuple[PacketPath, ...]
    notes: tuple[str, ...] = ()
    receiver_sees: str | None = None
    source_change: SourceChange | None = None
    outcomes: tuple[PacketOutcome, ...] = ()
    by_name: NameVerdict | None = None

    @property
    def hops(self) -> tuple[PathStep, ...]:
        return tuple(hop for step in self.steps for hop in step.hops)

    def headline(self) -> str:
        """Return the result code followed by its explanation."""
        return printable(f"{self.result}: {self.summary}", MAX_DISPLAY_LENGTH)

    def _describe_outcomes(self) -> Iterator[str]:
        for index, (outcome, step) in enumerate(zip(self.outcomes, self.steps, strict=True)):
            yield from ("", paragraph(f"{outcome.result}: {outcome.summary}", f"{step.title} "))
            yield from _describe_source(outcome, "   ")
            if index < MAX_PATHS_SHOWN:
                yield step.format_hops("   ")

    def __str__(self) -> str:
        lines = [paragraph(self.headline()), paragraph(str(self.flow), "packet: ")]
        if self.by_name and self.by_name.summary != self.summary:
            lines.insert(1, paragraph(self.by_name.summary, "name:   "))
        if len(self.outcomes) > 1:
            return "\n".join([*lines, *self._describe_outcomes()])
        lines += _describe_source(self)
        if len(self.steps) == 1:
            return "\n".join([*lines, "", self.steps[0].format_hops()])
        for number, step in enumerate(self.steps, 1):
            outcome = printable(f"the packet {step.reason}", MAX_DISPLAY_LENGTH)
            lines += ["", paragraph(step.title, f"{number}. "), step.format_hops("   "), paragraph(outcome, "   => ")]
        return "\n".join(lines)


def explain(
    loaded_rules: LoadedRules, packet: Packet, settings: PodSettings, sockets: Sequence[ListeningSocket] | None = None
) -> Explanation:
    """Simulate one packet and return its path. ``sockets`` are the real listeners, if they are known."""
    network = simulated_network(loaded_rules, packet, settings)
    flow = packet.flow(network)
    sent = replace(flow, source=flow.destination) if packet.lacks_source(network) else flow
    predictor = Predictor(loaded_rules, network, sent, settings, sockets)
    branches = predictor.predict()
    notes = [*loaded_rules.notes, *_input_notes(loaded_rules, flow)]
    steps = []
    outcomes = []
    for branch in branches:
        title = f"{100 * float(branch.share):.3g}%" if len(branches) > 1 else ""
        steps.append(describe_trace(branch.result.trace, loaded_rules, title))
        outcomes.append(_describe_outcome(flow, branch, steps[-1], loaded_rules))
        notes += branch.result.trace.assumptions
        notes += _arrival_notes(flow, branch.result, loaded_rules, has_sockets=sockets is not None)
    is_address_assumed = loaded_rules.network is None and packet.dst and not settings.addresses
    if is_address_assumed and not any(branch.result.trace.link for branch in branches):
        notes += _router_notes(loaded_rules, flow, Routing(network, flow.family))
    if any(step.result == "undecided" for step in steps):
        notes += _undecided_notes(predictor, loaded_rules)
    unknown_sources = (outcome.source_change and not outcome.receiver_sees for outcome in outcomes)
    if loaded_rules.network is None and any(unknown_sources):
        notes.append("to see the new source address, pass the output of `ip addr` and `ip route` with --network")
    return Explanation(
        flow,
        loaded_rules.name,
        _shared([step.result for step in steps]) or "undecided",
        _shared([step.port for step in steps]) or 0,
        _shared([step.app_sees for step in steps]),
        steps[0].summary if len(steps) == 1 else f"the rules choose one of {len(steps)} paths for each connection",
        tuple(steps),
        tuple(dict.fromkeys(notes)),
        _shared([outcome.receiver_sees for outcome in outcomes]),
        _shared([outcome.source_change for outcome in outcomes]),
        tuple(outcomes),
    )


def _shared(values: Sequence[T]) -> T | None:
    return values[0] if len(set(values)) == 1 else None


def _describe_outcome(
    flow: Flow, branch: WeightedResult[Arrival], path: PacketPath, rules: LoadedRules
) -> PacketOutcome:
    trace = branch.result.trace
    seen = change = None
    if path.result not in FAILURES:
        change = find_port_forwarder(flow, trace, rules) or find_source_change(flow, trace, rules)
        seen = change.seen if change else format_address(flow.family, trace.source)
    return PacketOutcome(float(branch.share), path.result, path.summary, path.destination, path.port, seen, change)


def _arrival_notes(flow: Flow, arrival: Arrival, rules: LoadedRules, *, has_sockets: bool) -> Iterator[str]:
    trace = arrival.trace
    if trace.end != "delivered" or flow.transport == "icmp" or arrival.listener is not None:
        return
    if has_sockets:
        yield f"nothing listens on port {trace.port} in this namespace, so the connection fails (see meshnet doctor)"
    elif trace.disposition == "redirected":
        yield f"if a proxy listens on port {trace.port}, pass --{flow.direction}bound-port {trace.port}"
    elif published_address(flow, rules) is not None and (
        change := find_port_forwarder(flow, replace(trace, socket="docker-proxy"), rules)
    ):
        yield f"if `ss -lnp` shows docker-proxy on this port, {change.summary}"


def _undecided_notes(predictor: Predictor, rules: LoadedRules) -> Iterator[str]:
    """Yield the result without earlier traffic, or else a command that gets the answer."""
    for branch in predictor.predict(idle=True):
        trace = branch.result.trace
        if trace.end != "undecided" and branch.assumptions:
            yield f"if {' and '.join(branch.assumptions)}: {describe_trace(trace, rules).summary}"
        elif trace.end == "undecided" and ";" not in trace.reason:  # a remedy follows a semicolon
            yield from _missing_facts(predictor.flow, trace, rules)


def _missing_facts(flow: Flow, trace: Trace, rules: LoadedRules) -> Iterator[str]:
    """Say how to supply what the last rule of an undecided path asks for."""
    matches = conditions(trace.hops[-1]) if trace.hops else ()
    known_sets = {ipset.name for ipset in (rules.network or rules).sets}
    for match in matches:
        if isinstance(match, InSet) and match.name not in known_sets:
            yield f"the members of ipset {printable(match.name)} are unknown; `ipset save` lists them"
        elif cgroup_number(match):
            yield "nft shows a number for a cgroup that was deleted, or that it can't see under `ip netns exec`"
    if of_kind(matches, InCgroup) and flow.cgroup is None and trace.hops[-1].hook in ("OUTPUT", "POSTROUTING"):
        yield "name the client's cgroup with --cgroup, as `cat /proc/PID/cgroup` shows it"
    else:
        yield "to see what the kernel does, run `meshnet trace` on that host with the same packet options"


def _router_notes(rules: LoadedRules, flow: Flow, routing: Routing) -> Iterator[str]:
    """Say that the destination was taken for a local address, if the rules may be those of a router."""
    hooks = (
        base.hook
        for table in rules.ruleset(flow.family).tables
        for chain in table.chains
        if (base := table.base_chain_info(chain)) and (chain.rules or chain.policy.upper() == "DROP")
    )
    may_be_router = rules.spec is None and not {"FORWARD", "POSTROUTING"}.isdisjoint(hooks)
    if may_be_router and flow.direction == "in" and routing.is_local(flow.destination):
        address = format_address(flow.family, flow.destination)
        yield f"assuming that {address} is local; for a forwarded packet, give this host's address with --address"


def _input_notes(rules: LoadedRules, flow: Flow) -> Iterator[str]:
    """Yield a note if the rules lack the packet's family, or if the default interface may be the wrong one."""
    if not any(ruleset.family == flow.family for ruleset in rules.rules):
        yield f"{rules.name} has no rules for IPv{flow.family}"
    if (flow.direction, flow.interface) != ("in", "eth0"):
        return
    clients = rules.clients
    if clients.names and not clients.build_test()("eth0"):
        yield f"for a packet from a client of the gateway, pass --iface {clients.names[0].replace('+', '0')} and --to"
    if rules.network is not None:
        route = Routing(rules.network, flow.family).find(flow.source, 0, 0, "lo")
        if route is not None and route.kind == "unicast" and route.link != flow.interface:
            yield f"the route to the source uses {printable(route.link)}; if the packet arrives there, pass --iface"
