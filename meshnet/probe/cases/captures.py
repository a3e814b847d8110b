"""Generate the probes for a spec's captures: a flow that each one matches, and flows that miss it by one key.

Most flows that match a rule prove nothing about it, because an earlier rule takes them or no later one would. So a
flow is chosen only if its prediction would be different without the rule. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, dropwhile, islice, product
from typing import Any

from meshnet.core.compiler.intent.sender_overlap import common_senders, spelled_out
from meshnet.core.compiler.meaning import predict_intent
from meshnet.core.model.captures import Capture, CaptureList, Direction, Selector
from meshnet.core.model.cidr import LOCALHOST, LOOPBACK, Family, format_address
from meshnet.core.model.flow import Flow, FlowTransport
from meshnet.core.model.intent import Intent
from meshnet.core.model.sender_tree import paths, sender_fields
from meshnet.core.model.value import replace
from meshnet.probe.cases.conditions import OTHER_MAC, Key, find_conditions
from meshnet.probe.cases.flows import ECHO_REQUEST_TYPE, MAIN_LINK, Probe
from meshnet.probe.cases.layout import NetworkLayout
from meshnet.probe.cases.samples import FIRST_APP_ID, PREFERRED_PORTS

Values = dict[Key, Any]

KEYS: dict[str, tuple[Key, ...]] = {
    "in": ("link", "source", "mac", "destination", "port", "exit"),
    "out": ("link", "uid", "gid", "cgroup", "mark", "destination", "port"),
}
ALL_TRANSPORTS: tuple[FlowTransport, ...] = ("tcp", "udp", "icmp")
VALUES_PER_KEY = 3
MAX_ATTEMPTS = 60
MAX_REDIRECTS = 8
MAX_RIVALS = 4
"""An exemption is probed against this many of the rules that it overrides."""

MATCH = "matches"
NEIGHBOUR = -1
"""As a source: a client on whichever link the probe arrives on."""


def capture_probes(intent: Intent, name: str, layout: NetworkLayout) -> tuple[tuple[Probe, ...], tuple[str, ...]]:
    """Return the probes for the spec called ``name``, and the fields of its captures that no probe can reach."""
    probes: dict[Flow, Probe] = {}
    is_reached: dict[str, bool] = {}
    for family in layout.families:
        generator = _Generator(intent, layout, family)
        for spec in intent.captures:
            if spec.name != name or family not in spec.families:
                continue
            for capture in (*spec.proxy, *spec.captures):
                is_reached.setdefault(capture.origin, False)
                for probe, is_witness in generator.probes(spec, capture):
                    is_reached[capture.origin] = True
                    if is_witness and capture.action != "direct":
                        probes.pop(probe.flow, None)  # it may have been another rule's near miss
                    probes.setdefault(probe.flow, probe)
            for capture, probe in generator.listener_probes(spec):
                is_reached[capture.origin] = True
                probes.setdefault(probe.flow, probe)
    unreached = tuple(origin for origin in is_reached if not is_reached[origin])
    return tuple(probes.values()), unreached


def _selectors(intent: Intent, name: str) -> Iterator[Selector]:
    for spec in intent.captures:
        if spec.name == name:
            yield from (capture.selector for capture in spec.captures)


def selected_interfaces(intent: Intent, name: str, direction: Direction) -> tuple[str, ...]:
    """Return the interfaces by which the spec called ``name`` selects arriving or local traffic."""
    patterns: list[str] = []
    for selector in _selectors(intent, name):
        if selector.direction == direction and selector.interfaces:
            patterns += selector.interfaces
    return tuple(dict.fromkeys(patterns))


def client_interfaces(intent: Intent, name: str) -> tuple[str, ...]:
    """Return the interfaces on which the spec called ``name`` selects arriving traffic."""
    return selected_interfaces(intent, name, "in")


def exit_interfaces(intent: Intent, name: str) -> tuple[str, ...]:
    """Return the ``to.interfaces`` of the spec called ``name``, for local and for forwarded traffic."""
    patterns = list(selected_interfaces(intent, name, "out"))
    for selector in _selectors(intent, name):
        if selector.exits:
            patterns += selector.exits
    return tuple(patterns)


def _without(intent: Intent, capture: Capture) -> Intent:
    def others(captures: tuple[Capture, ...]) -> tuple[Capture, ...]:
        return tuple(other for other in captures if other is not capture)

    specs = (replace(spec, proxy=others(spec.proxy), captures=others(spec.captures)) for spec in intent.captures)
    return replace(intent, captures=tuple(specs))


def _example(capture: Capture, family: Family) -> Selector:
    """Return a capture's selector. If a tree chooses its senders, narrow it to the last path that the family has."""
    selectors = [part.selector for part in spelled_out([capture])]
    in_family = [selector for selector in selectors if not selector.sources or selector.sources.ranges(family)]
    return in_family[-1] if in_family else capture.selector


def _kinds_of_sender(spec: CaptureList) -> Iterator[Capture]:
    """Yield a stand-in capture for the senders of each listener, and for each rule's, if there are several kinds."""
    trees = {capture.selector.direction: capture.listeners for capture in spec.captures if capture.listeners}
    by_port = {port: senders for side, tree in trees.items() for senders, port in paths(tree, Selector(side)) if port}
    selectors = list(by_port.values())
    if trees or any(capture.selector.among for capture in spec.captures):
        of_rules = (capture.selector for capture in spec.captures if not capture.selector.among)
        selectors += (replace(Selector(selector.direction), **sender_fields(selector)) for selector in of_rules)
    return (Capture(selector, "direct", "") for selector in dict.fromkeys(selectors))


def _first(candidates: Iterator[Values]) -> dict[str, Values]:
    values = next(candidates, None)
    return {MATCH: values} if values else {}


class _Generator:
    """Generates the probes of one family."""

    def __init__(self, intent: Intent, layout: NetworkLayout, family: Family) -> None:
        self._intent = intent
        self._layout = layout
        self._family = family
        self._captures = [capture for spec in intent.captures for capture in (*spec.proxy, *spec.captures)]
        # By identity, because hashing a capture would hash its list of addresses.
        self._conditions = {
            id(capture): find_conditions(_example(capture, family), layout, family) for capture in self._captures
        }
        self._senders = {spec.name: list(_kinds_of_sender(spec)) for spec in intent.captures}
        for sender in chain.from_iterable(self._senders.values()):
            self._conditions[id(sender)] = find_conditions(sender.selector, layout, family)
        ids = range(FIRST_APP_ID, FIRST_APP_ID + VALUES_PER_KEY)
        ordinary: dict[Key, Any] = {
            "link": [MAIN_LINK],
            "exit": [MAIN_LINK],
            "source": [NEIGHBOUR],
            "mac": [OTHER_MAC],
            "uid": ids,
            "gid": ids,
            "cgroup": [layout.own_cgroup],
            "mark": [0],
            "destination": [layout.main.remote_address[family]],
            "port": PREFERRED_PORTS[:VALUES_PER_KEY],
        }
        self._candidates = {key: self._rank(key, values) for key, values in ordinary.items()}

    def _rank(self, key: Key, ordinary: list[Any]) -> list[Any]:
        """Return every value of interest for a key, first those that the fewest rules single out."""
        of_rules = (self._conditions[id(capture)] for capture in self._captures)
        conditions = [conditions[key] for conditions in of_rules if key in conditions]
        values = list(ordinary)
        for condition in filter(None, (conditions.get(key) for conditions in self._conditions.values())):
            values += condition.hits
            values += condition.misses

        def rank(value: Any) -> tuple[bool, int]:
            is_own = key == "destination" and self._layout.is_own(self._family, value)
            return is_own, sum(condition.accepts(value) for condition in conditions)

        return sorted(dict.fromkeys(values), key=rank)

    def probes(self, spec: CaptureList, capture: Capture) -> Iterator[tuple[Probe, bool]]:
        """Yield each probe for a capture, and whether it is a witness: a flow that the others are variants of."""
        transports = capture.selector.transports or ALL_TRANSPORTS
        is_first = True
        for transport in transports:
            witnesses = self._find_witnesses(spec, capture, transport)
            for label, values in witnesses.items():
                yield self._probe(capture, transport, values, label), True
                if probe := self._to_own_address(capture, transport, values, label):
                    yield probe, False
            if not witnesses or transport == "icmp":
                continue
            base = next(iter(witnesses.values()))
            for probe in self._variants(capture, transport, base, is_complete=is_first):
                yield probe, False
            is_first = False

    def listener_probes(self, spec: CaptureList) -> Iterator[tuple[Capture, Probe]]:
        """Yield a probe that takes each kind of sender to meshnet's proxy, and the capture that does so."""
        redirects = [capture for capture in spec.captures if capture.is_own_proxy]
        for sender in self._senders[spec.name]:
            yield from islice(self._ways_to_proxy(sender, redirects), 1)

    def _ways_to_proxy(self, sender: Capture, redirects: list[Capture]) -> Iterator[tuple[Capture, Probe]]:
        meeting = (capture for capture in redirects if common_senders(sender.selector, capture.selector))
        for capture in islice(meeting, MAX_REDIRECTS):
            transport = (capture.selector.transports or ALL_TRANSPORTS)[0]
            for values in islice(self._matching(capture, sender), MAX_REDIRECTS):
                probe = self._probe(capture, transport, values, "chooses the listener")
                if probe.predicted.port in capture.ports and probe.predicted.reason == capture.origin:
                    yield capture, probe

    def _to_own_address(self, capture: Capture, transport: FlowTransport, base: Values, label: str) -> Probe | None:
        """Return a variant for the host itself, because such packets pass other rules than forwarded ones."""
        condition = self._conditions[id(capture)].get("destination")
        if condition is None:
            return None
        own = sorted(address for family, address in self._layout.own_addresses if family == self._family)
        for address in (self._layout.main.pod[self._family], *own):
            if condition.accepts(address):
                description = self._describe("destination", address)
                return self._probe(capture, transport, base | {"destination": address}, f"{label}, {description}")
        return None

    def _variants(self, capture: Capture, transport: FlowTransport, base: Values, is_complete: bool) -> Iterator[Probe]:
        """Yield probes that differ from ``base`` in one key. Only one transport needs the complete set."""
        for key, condition in self._conditions[id(capture)].items():
            hits = condition.hits if is_complete else condition.hits[-1:]
            for label, values in ((MATCH, hits), ("near miss", condition.misses)):
                for value in values:
                    yield self._probe(capture, transport, base | {key: value}, f"{label}, {self._describe(key, value)}")
        if not is_complete or not capture.selector.transports:
            return
        for other in ALL_TRANSPORTS:
            if other not in capture.selector.transports:
                yield self._probe(capture, other, base, "near miss")

    def _find_witnesses(self, spec: CaptureList, capture: Capture, transport: FlowTransport) -> dict[str, Values]:
        """Return values that the capture decides, by label. An exemption has some for each rule that it overrides."""
        without = _without(self._intent, capture)

        def is_decisive(values: Values) -> bool:
            flow = self._flow(capture, transport, values)
            actual = predict_intent(self._intent, flow)
            otherwise = predict_intent(without, flow)
            if capture.action == "direct":
                return (actual.disposition, actual.port) != (otherwise.disposition, otherwise.port)
            return actual != otherwise

        if capture.action != "direct":
            return _first(filter(is_decisive, self._matching(capture)))
        witnesses: dict[str, Values] = {}
        outcomes: set[tuple[str, int]] = set()
        for rival in self._rivals(spec, capture, transport):
            if len(outcomes) == MAX_RIVALS:
                break
            if (rival.action, rival.port) in outcomes:
                continue
            decisive = filter(is_decisive, self._matching(capture, rival))
            if values := next(decisive, None):
                witnesses[f"overrides {rival.origin}"] = values
                outcomes.add((rival.action, rival.port))
        return witnesses or _first(self._matching(capture))

    def _rivals(self, spec: CaptureList, exemption: Capture, transport: FlowTransport) -> Iterator[Capture]:
        """Yield the captures that an exemption may override. A proxy is exempt from those of every spec."""
        is_for_proxy = any(exemption is capture for capture in spec.proxy)
        later = dropwhile(lambda capture: capture is not exemption, spec.captures)
        candidates = self._captures if is_for_proxy else later
        for capture in candidates:
            selector = capture.selector
            has_transport = transport in (selector.transports or ALL_TRANSPORTS)
            if capture.action != "direct" and selector.direction == exemption.selector.direction and has_transport:
                yield capture

    def _matching(self, *captures: Capture) -> Iterator[Values]:
        """Yield a few combinations of values that all these captures accept."""
        keys = KEYS[captures[0].selector.direction]
        choices = []
        for key in keys:
            values = islice(self._accepted_values(key, captures), VALUES_PER_KEY)
            choices.append(list(enumerate(values)))
        nearest_first = sorted(product(*choices), key=lambda combination: sum(rank for rank, _ in combination))
        for combination in nearest_first[:MAX_ATTEMPTS]:
            yield {key: value for key, (_, value) in zip(keys, combination, strict=True)}

    def _accepted_values(self, key: Key, captures: tuple[Capture, ...]) -> Iterator[Any]:
        """Yield the candidates for a key that all these captures accept, in order of preference."""
        conditions = []
        for capture in captures:
            if condition := self._conditions[id(capture)].get(key):
                conditions.append(condition)
        for value in self._candidates[key]:
            if all(condition.accepts(value) for condition in conditions):
                yield value

    def _flow(self, capture: Capture, transport: FlowTransport, values: Values) -> Flow:
        family = self._family
        link = self._layout.links[values["link"]]
        destination = values["destination"]
        port = ECHO_REQUEST_TYPE[family] if transport == "icmp" else values["port"]
        is_own = self._layout.is_own(family, destination)
        if capture.selector.direction == "in":
            neighbour = link.neighbour.get(family, link.peer[family])
            source = neighbour if values["source"] == NEIGHBOUR else values["source"]
            flow = Flow("in", family, transport, source, destination, port=port, interface=link.interface)
            way_out = "" if is_own else self._layout.links[values["exit"]].interface
            return replace(flow, forwarded=not is_own, mac=values["mac"], exit=way_out)
        source = LOCALHOST[family].network if LOOPBACK[family].contains(family, destination) else link.pod[family]
        flow = Flow(
            "out", family, transport, source, destination, port=port, interface="lo" if is_own else link.interface
        )
        return replace(flow, uid=values["uid"], gid=values["gid"], mark=values["mark"], cgroup=values["cgroup"])

    def _probe(self, capture: Capture, transport: FlowTransport, values: Values, label: str) -> Probe:
        flow = self._flow(capture, transport, values)
        name = f"{capture.origin}: {'arriving' if flow.direction == 'in' else 'local'} {transport.upper()}, {label}"
        return Probe(name, flow, predict_intent(self._intent, flow), values["link"])

    def _describe(self, key: Key, value: Any) -> str:
        match key:
            case "link":
                return f"on {self._layout.links[value].interface}"
            case "exit":
                return f"out of {self._layout.links[value].interface}"
            case "source" | "destination":
                return f"{'from' if key == 'source' else 'to'} {format_address(self._family, value)}"
            case "cgroup":
                return f"cgroup /{value}"
            case _:
                return f"{key} {value}"
