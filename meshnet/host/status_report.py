"""The result of ``meshnet status``, as text and as Prometheus metrics."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

from meshnet.core.model.layout import paragraph, table
from meshnet.core.model.observed.health import ProxyHealth
from meshnet.core.model.observed.seal_drops import describe_drops
from meshnet.core.model.own_proxy import VALIDATION, VALIDATION_FIX
from meshnet.core.model.prometheus import Kind, Sample, format_metric
from meshnet.core.model.text import printable
from meshnet.host.backlog import Unmet
from meshnet.host.change_results import Difference
from meshnet.host.proxy_counts import ProxyCounts, Routes, format_counts

MAX_DIFFERENCES = 5
MAX_ENTRY_LENGTH = 400
MAX_BUSIEST = 10
MAX_REFUSED = 30

MAX_LISTED_PORTS = 8


@dataclass(frozen=True, slots=True)
class ProxyStatus:
    """A port that rules send traffic to. ``problem`` says why it isn't served, and is empty if it is."""

    transport: str
    port: int
    problem: str = ""

    @property
    def listens(self) -> bool:
        return not self.problem


@dataclass(frozen=True, slots=True)
class NameCount:
    """A name or an address. It has no ``connections`` if it was only looked up."""

    name: str
    connections: int


@dataclass(frozen=True, slots=True)
class RuleStatus:
    """One rule of a spec, and the traffic that it has matched.

    ``connections`` counts since the rules last changed, and is None if the kernel has no such rule.

    ``busiest`` and ``refused`` are what meshnet's own proxy has seen since it started, the most frequent first.
    """

    origin: str
    action: str
    port: int | None
    connections: int | None
    via: str | None = None
    busiest: tuple[NameCount, ...] = ()
    refused: tuple[NameCount, ...] = ()
    fallbacks: tuple[str, ...] = ()  # the upstreams after ``via``
    flag: str | None = None  # of ``meshnet up``, if the rule comes from one


@dataclass(frozen=True, slots=True)
class SealStatus:
    """The ``packets`` of one ``kind`` that the seal dropped since the rules last changed, or None without its rule.

    ``meaning`` completes the sentence "such a packet ...", and ``causes`` lists the usual ones.
    """

    kind: str
    packets: int | None
    meaning: str
    causes: str


@dataclass(frozen=True, slots=True)
class SpecStatus:
    """A stored spec. ``in_sync`` is None if the rules can't be read."""

    name: str
    kind: str
    path: str
    summary: tuple[str, ...]
    in_sync: bool | None
    proxies: tuple[ProxyStatus, ...]
    rules: tuple[RuleStatus, ...]
    problems: tuple[str, ...] = ()  # of its reply interfaces, cgroups, containers and lists

    def __str__(self) -> str:
        state = {True: "in sync", False: "DRIFTED", None: "unknown"}[self.in_sync]
        lines = [paragraph(f"{self.name} ({', '.join(filter(None, (self.kind, self.path)))}): {state}")]
        lines += [paragraph(line, "  ") for line in (*self.summary, *self.problems)]
        return "\n".join([*lines, *_proxy_lines(self.proxies), *_rule_lines(self.rules)])


@dataclass(frozen=True, slots=True)
class UnstoredRules:
    """Rules of meshnet without a stored spec, such as those of 0.2.0, meshnet-init or the CNI plugin.

    ``summary`` and ``is_complete`` refer to the spec in the pod's record, or else to the spec that the rules add up
    to. The latter is None if there is neither, or if it is unknown whether the pod follows that spec.
    """

    count: int
    proxies: tuple[ProxyStatus, ...]
    summary: tuple[str, ...] = ()
    is_complete: bool | None = None
    has_record: bool = False

    def __str__(self) -> str:
        if self.is_complete is None and not self.summary:
            advice = "apply their spec with `meshnet apply` to store it, or check them with `meshnet diff SPEC`"
            title = f"{self.count} rules and routes have no stored spec: {advice}"
        else:
            state = {True: "in sync", False: "DRIFTED", None: "unknown"}[self.is_complete]
            source = "record" if self.has_record else f"{self.count} rules and routes"
            title = f"a pod (Interception, read from its {source}): {state}"
        summary = [paragraph(line, "  ") for line in self.summary]
        return "\n".join([title, *summary, *_proxy_lines(self.proxies)])


@dataclass(frozen=True, slots=True)
class Status:
    """The stored ``specs``, and their ``differences`` from the rules. ``unknown`` says what can't be read.

    All specs share the ``seal``. It is empty if no spec has one, or if the rules can't be read.
    ``health`` has an entry for each of meshnet's own proxies, and ``counts`` for each that relays a spec's rules.
    ``lost_events`` is the number of events that the running commands could not record, if that is known.
    ``unmet`` is what is not in force and belongs to no stored spec, such as a skipped file or a sysctl.
    ``mismatch`` describes a packet that a pod treats unlike its spec, and names another program's rule if that does it.
    """

    namespace: str
    backend: str = ""
    specs: tuple[SpecStatus, ...] = ()
    differences: tuple[Difference, ...] = ()
    unstored: UnstoredRules | None = None
    unknown: str = ""
    warnings: tuple[str, ...] = ()
    seal: tuple[SealStatus, ...] = ()
    health: tuple[ProxyHealth, ...] = ()
    counts: tuple[ProxyCounts, ...] = ()
    lost_events: int | None = None
    unmet: tuple[Unmet, ...] = ()
    mismatch: str = ""

    @property
    def ok(self) -> bool:
        """Whether the rules are known to match the stored specs."""
        return not (self.differences or self.mismatch or self.unknown)

    @property
    def has_faults(self) -> bool:
        """Whether a spec is known not to do its job, even if its rules are in sync."""
        return (
            bool(self.unmet)
            or any(spec.problems for spec in self.specs)
            or any(proxy.problem for proxy in self.proxy_ports())
            or any(proxy.faults for proxy in self.health)
        )

    def _is_healthy(self) -> bool | None:
        if self.differences or self.mismatch or self.has_faults:
            return False
        is_unknown = self.unknown or any(proxy.state == "unknown" for proxy in self.health)
        return None if is_unknown else True

    def proxy_ports(self) -> list[ProxyStatus]:
        """Return the ports that any rule sends traffic to."""
        return [proxy for part in (*self.specs, self.unstored) if part for proxy in part.proxies]

    def __str__(self) -> str:
        parts = [str(part) for part in (*self.specs, self.unstored) if part]
        if self.unmet:
            parts.append("\n".join(paragraph(unmet.problem, "problem: ") for unmet in self.unmet))
        if self.health:
            lines = [line for proxy in self.health for line in _health_lines(proxy)]
            parts.append("\n".join([*lines, *_untested_lines(self.counts)]))
        if self.lost_events:
            parts.append(f"lost events: {self.lost_events:,}, because the log was full or refusals came too fast")
        if self.seal:
            parts.append("\n".join(_seal_lines(self.seal)))
        if self.mismatch:
            parts.append(paragraph(self.mismatch, "problem: "))
        if self.differences:
            parts.append("\n".join(self._difference_lines()))
        if self.unknown:
            parts.append(paragraph(self.unknown, "unknown: "))
        return "\n\n".join(parts) or f"nothing is applied to {self.namespace}"

    def _difference_lines(self) -> Iterator[str]:
        for difference in self.differences[:MAX_DIFFERENCES]:
            label = "missing" if difference.missing else "unexpected"
            yield f"{label}: {printable(difference.entry, MAX_ENTRY_LENGTH)}"
        if len(self.differences) > MAX_DIFFERENCES:
            yield f"and {len(self.differences) - MAX_DIFFERENCES:,} more differences"
        if self.specs:
            yield "To restore the rules, apply one of the specs again, or run `meshnet watch`."
        else:
            yield "To restore the rules, recreate the pod."

    def metrics(self) -> str:
        """Return the text that node_exporter's textfile collector reads. What is unknown has no sample."""
        proxies = [(spec, proxy) for spec in self.specs for proxy in spec.proxies]
        rules = [(spec, rule) for spec in self.specs for rule in spec.rules]
        unstored_count = self.unstored.count if self.unstored else 0
        problems = Counter({spec.name: len(spec.problems) for spec in self.specs})
        problems.update(unmet.spec for unmet in self.unmet)
        families: dict[tuple[str, Kind, str], list[Sample]] = {
            ("up", "gauge", "Whether the store and the rules could be read."): [({}, not self.unknown)],
            ("healthy", "gauge", "Whether status --strict passes."): [({}, self._is_healthy())],
            ("unstored_rules", "gauge", "Rules and routes without a stored spec."): [
                ({}, None if self.unknown else unstored_count)
            ],
            ("spec_in_sync", "gauge", "Whether the kernel has the rules of the spec."): [
                ({"spec": spec.name}, spec.in_sync) for spec in self.specs
            ],
            ("spec_problems", "gauge", "Reasons why a spec is not fully in force."): [
                ({"spec": name}, count) for name, count in problems.items()
            ],
            ("proxy_listening", "gauge", "Whether a suitable proxy listens on the port."): [
                ({"spec": spec.name, "transport": proxy.transport, "port": str(proxy.port)}, proxy.listens)
                for spec, proxy in proxies
            ],
            ("proxy_healthy", "gauge", "Whether meshnet's own proxy runs and reports no fault."): [
                (
                    {"program": proxy.program, "spec": proxy.name, "port": str(proxy.ports[0])},
                    None if proxy.state == "unknown" else proxy.state == "healthy",
                )
                for proxy in self.health
            ],
            ("rule_connections_total", "counter", "Connections that the rule took."): [
                ({"spec": spec.name, "rule": rule.origin, "action": rule.action}, rule.connections)
                for spec, rule in rules
            ],
            ("seal_dropped_packets_total", "counter", "Packets that the kill switch kept from leaving."): [
                ({"kind": entry.kind}, entry.packets) for entry in self.seal
            ],
            ("events_lost_total", "counter", "Events that were not recorded."): [({}, self.lost_events)],
        }
        text = "".join(format_metric(*metric, samples) for metric, samples in families.items())
        return text + format_counts(self.counts, {spec.name: _routes(spec) for spec in self.specs})


def _routes(spec: SpecStatus) -> Routes:
    routes: dict[str, tuple[str, ...]] = {}
    for rule in spec.rules:
        if rule.action == "proxy":
            routes[rule.origin] = (rule.via or "", *rule.fallbacks)
        elif rule.action == "reject":
            routes[rule.origin] = ()
    return routes


def _proxy_lines(proxies: tuple[ProxyStatus, ...]) -> Iterator[str]:
    transports: dict[tuple[int, str], list[str]] = {}
    for proxy in proxies:
        transports.setdefault((proxy.port, proxy.problem), []).append(proxy.transport.upper())
    ports: dict[tuple[str, str], list[int]] = {}
    for (port, problem), names in transports.items():
        ports.setdefault((" and ".join(names), problem or "the proxy listens"), []).append(port)
    for (kinds, state), numbers in ports.items():
        if len(numbers) > MAX_LISTED_PORTS:
            yield paragraph(f"{len(numbers):,} {kinds} ports between {numbers[0]} and {numbers[-1]}: {state}", "  ")
        else:
            yield from (paragraph(f"{kinds} port {port}: {state}", "  ") for port in numbers)


def _health_lines(proxy: ProxyHealth) -> Iterator[str]:
    states = {"healthy": "runs, and reports no fault", "unknown": f"unknown: {proxy.reason}"}
    yield paragraph(f"{proxy.title()}: {states.get(proxy.state, proxy.state.upper())}")
    for fault in proxy.faults:
        yield paragraph(f"it {fault.summary}; {fault.detail}", "  ")
        yield paragraph(fault.fix, "  fix: ")
    for fault in proxy.replaced_upstreams:
        yield paragraph(f"it {fault.summary}, and uses another upstream; {fault.detail}", "  ")
        yield paragraph(fault.fix, "  fix: ")
    for client in proxy.validating_clients:
        yield paragraph(f"{VALIDATION.format(client)}; {VALIDATION_FIX}", "  ")
    for limited in proxy.limited_clients:
        warning = f"{limited.client} reached its share of the {limited.resource}: {limited.count} refused or ended"
        yield paragraph(warning, "  ")


def _untested_lines(counts: tuple[ProxyCounts, ...]) -> Iterator[str]:
    for proxy in counts:
        for health in proxy.upstreams:
            if health.state == "untested":
                yield paragraph(f"{health.upstream} of {proxy.spec}: untested until a client needs it")


def _seal_lines(seal: tuple[SealStatus, ...]) -> Iterator[str]:
    if all(entry.packets == 0 for entry in seal):
        yield "the kill switch has stopped no packets"
        return
    yield "packets that the kill switch has stopped:"
    for entry in seal:
        if entry.packets is None:
            yield f"  {entry.kind}: unknown, because its rule is missing"
        elif entry.packets:
            meaning, causes = describe_drops(entry.kind, entry.packets)
            yield from (paragraph(meaning, "  "), paragraph(causes, "    "))


def _rule_lines(rules: tuple[RuleStatus, ...]) -> Iterator[str]:
    rows = [
        (
            rule.flag or rule.origin,
            f"{rule.action} {rule.port or _via(rule)}",
            "-" if rule.connections is None else f"{rule.connections:,}",
        )
        for rule in rules
    ]
    if rows:
        yield table(("rule", "action", "connections"), rows, "  ")
    for rule in rules:
        for label, names, limit in (("busiest", rule.busiest, MAX_BUSIEST), ("refused", rule.refused, MAX_REFUSED)):
            shown = [
                f"{count.name} ({count.connections:,})" if count.connections else count.name for count in names[:limit]
            ]
            more = [f"and {len(names) - limit:,} more (see -o json)"] if len(names) > limit else []
            if names:
                yield paragraph(", ".join([*shown, *more]), f"  {rule.flag or rule.origin}, {label}: ")


def _via(rule: RuleStatus) -> str:
    return f"via {', '.join((rule.via, *rule.fallbacks))}" if rule.via else ""
