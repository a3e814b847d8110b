"""What happens to a packet or a connection, hop by hop, and why."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import groupby

from meshnet.diagnosis.packet import Packet
from meshnet.diagnosis.pod import PodSettings, proxy_ports, sidecar_behaviour, simulated_network
from meshnet.diagnosis.subject import LoadedRules
from meshnet.model.cidr import Family, format_address
from meshnet.model.errors import UsageError
from meshnet.model.flow import Disposition, Flow
from meshnet.model.host import Listener, NetworkConfig
from meshnet.model.layout import paragraph, table
from meshnet.model.text import MAX_DISPLAY_LENGTH, printable
from meshnet.model.value import replace
from meshnet.rules.conversation import SidecarBehaviour
from meshnet.rules.trace import End, ProxyPorts, Trace
from meshnet.simulate.conversation import simulate_connection
from meshnet.simulate.walk import Pod

RESULT_DESCRIPTIONS = {
    "inbound-proxy": "intercepted",
    "outbound-proxy": "intercepted",
    "dns-proxy": "intercepted",
    "redirected": "not sent to the proxy",
    "direct": "not intercepted",
    "dropped": "not delivered",
    "rejected": "the sender gets an error",
    "undecided": "result unknown",
}
FAILURES_WORST_FIRST = ("loop", "lost-reply", "dropped", "rejected", "undecided")


@dataclass(frozen=True, slots=True)
class Hop:
    """One step on a packet's path: a rule that matched, or a kernel decision such as routing (``rule`` is then empty).

    ``number`` is the rule's position in its chain, and ``mark`` is the packet mark after this step. ``origin`` is the
    spec field that produced the rule, and ``location`` is that field's file and line.
    """

    hook: str
    table: str
    chain: str
    number: int
    rule: str
    verdict: str
    mark: int
    comment: str = ""
    origin: str = ""
    location: str = ""


@dataclass(frozen=True, slots=True)
class HopText:
    """A hop, ready to display: a label such as ``nat OUTPUT:1``, and lines with the rule and its effect."""

    hook: str
    label: str
    lines: tuple[str, ...]


def _describe_hop(hop: Hop, previous_mark: int) -> HopText:
    """Return the text for a hop. Omit the verdict if it repeats the rule, and the mark if it is unchanged."""
    position = f"{hop.chain}:{hop.number}" if hop.number else hop.chain
    label = f"{hop.table} {position}".strip() or "kernel"
    # Compare the last words. For example, the verdict "to MESHNET_PRE" repeats the rule "-j MESHNET_PRE".
    repeats_rule = hop.rule.lower().split()[-1:] == hop.verdict.lower().split()[-1:]
    effects = [hop.verdict] if hop.verdict and not repeats_rule else []
    mark_text = f"mark {hop.mark:#x}"
    if hop.mark != previous_mark and mark_text not in effects:
        effects.append(mark_text)
    lines = []
    if hop.rule:
        lines.append(f"{hop.rule}  ({hop.location})" if hop.location else hop.rule)
    if effects:
        lines.append(("=> " if hop.rule else "") + ", ".join(effects))
    # A pod can put terminal control characters in its chain names and rules.
    return HopText(hop.hook, printable(label), tuple(printable(line, MAX_DISPLAY_LENGTH) for line in lines))


@dataclass(frozen=True, slots=True)
class PacketPath:
    """The path of one packet and its result.

    ``app_sees`` is the source address that the application sees. It is None if the packet ends up elsewhere.
    ``reason`` completes the sentence "the packet ...", for example with "leaves via eth0".
    """

    title: str
    result: Disposition
    port: int
    app_sees: str | None
    end: End
    reason: str
    destination: str
    interface: str
    mark: int
    hops: tuple[Hop, ...]

    @property
    def summary(self) -> str:
        """The result in plain English."""
        reaches_app_directly = self.app_sees is not None
        is_redirected = self.end == "delivered" and not reaches_app_directly
        port_suffix = f" (port {self.port})" if is_redirected and f"port {self.port}" not in self.reason else ""
        return f"{RESULT_DESCRIPTIONS[self.result]}{port_suffix}; the packet {self.reason}"

    def describe_hops(self) -> list[HopText]:
        """Return the display text of each hop."""
        previous_marks = [0, *(hop.mark for hop in self.hops)]
        return [_describe_hop(hop, mark) for hop, mark in zip(self.hops, previous_marks, strict=False)]

    def format_hops(self, indent: str = "") -> str:
        """Return the hops as a table, with a heading for each hook."""
        rows = []
        for hook, hops in groupby(self.describe_hops(), key=lambda hop: hop.hook):
            rows.append((hook, ""))
            for hop in hops:
                first_line, *other_lines = hop.lines or ("",)
                rows.append((f"  {hop.label}", first_line))
                rows += [("", line) for line in other_lines]
        return table((), rows, indent) if rows else f"{indent}no rule matches"

    def __str__(self) -> str:
        return self.format_hops()


@dataclass(frozen=True, slots=True)
class Explanation:
    """What happens to a single packet or to a whole connection. ``steps`` lists the path of each packet.

    ``rules`` names the source of the rules. ``app_sees`` is the client address that the application sees.
    """

    flow: Flow
    rules: str
    result: Disposition
    port: int
    app_sees: str | None
    summary: str
    steps: tuple[PacketPath, ...]
    notes: tuple[str, ...] = ()

    @property
    def hops(self) -> tuple[Hop, ...]:
        return tuple(hop for step in self.steps for hop in step.hops)

    def headline(self) -> str:
        """Return the result code followed by its explanation."""
        return printable(f"{self.result}: {self.summary}", MAX_DISPLAY_LENGTH)

    def __str__(self) -> str:
        lines = [paragraph(self.headline()), paragraph(str(self.flow), "packet: ")]
        if len(self.steps) == 1:
            return "\n".join([*lines, "", self.steps[0].format_hops()])
        for number, step in enumerate(self.steps, 1):
            outcome = printable(f"the packet {step.reason}", MAX_DISPLAY_LENGTH)
            lines += ["", paragraph(step.title, f"{number}. "), step.format_hops("   "), paragraph(outcome, "   => ")]
        return "\n".join(lines)


def explain(loaded_rules: LoadedRules, packet: Packet, settings: PodSettings) -> Explanation:
    """Simulate one packet and return its path. ``loaded_rules`` holds the rules of a spec, file or namespace."""
    network = simulated_network(loaded_rules, packet, settings, route_localnet=bool(settings.route_localnet))
    flow = packet.flow(network)
    pod = Pod(loaded_rules.rules, network, proxy_ports(loaded_rules, settings))
    path = describe_trace(pod.walk(flow), loaded_rules)
    notes = _notes(loaded_rules, packet.family)
    return Explanation(flow, loaded_rules.name, path.result, path.port, path.app_sees, path.summary, (path,), notes)


def explain_connection(loaded_rules: LoadedRules, packet: Packet, settings: PodSettings) -> Explanation:
    """Simulate a connection through the sidecar, until the reply reaches the client or a step fails.

    If the route_localnet sysctl is unknown, both values are simulated. The worse result is returned, and a note
    mentions the other.
    """
    if packet.proto == "icmp":
        raise UsageError(
            "--conversation supports only TCP and UDP", hint="remove --conversation to explain an ICMP packet"
        )
    sidecar, sidecar_note = sidecar_behaviour(loaded_rules, packet, settings, packet.family)
    localnet_unknown = (
        settings.route_localnet is None and loaded_rules.network is None and not loaded_rules.route_localnet
    )
    localnet_values = (False, True) if localnet_unknown else (bool(settings.route_localnet),)
    flows, traces = {}, {}
    for localnet in localnet_values:
        network = simulated_network(loaded_rules, packet, settings, route_localnet=localnet)
        pod = pod_with_sidecar(loaded_rules, network, sidecar, proxy_ports(loaded_rules, settings))
        flows[localnet] = packet.flow(network)
        traces[localnet] = simulate_connection(pod, flows[localnet], sidecar)
    worst_first = sorted(localnet_values, key=lambda localnet: _result_rank(traces[localnet].disposition))
    worst_localnet = worst_first[0]
    best_localnet = worst_first[-1]
    flow = flows[worst_localnet]
    worst = traces[worst_localnet]
    best = traces[best_localnet]
    notes = [*_notes(loaded_rules, packet.family), sidecar_note]
    if (worst.disposition, worst.app_sees) != (best.disposition, best.app_sees):
        notes.append(f"with route_localnet={int(best_localnet)}, {best.summary} (the result is {best.disposition})")
    steps = tuple(describe_trace(step.trace, loaded_rules, step.title) for step in worst.steps)
    app_sees = None if worst.app_sees is None else format_address(flow.family, worst.app_sees)
    return Explanation(
        flow, loaded_rules.name, worst.disposition, worst.port, app_sees, worst.summary, steps, tuple(notes)
    )


def _result_rank(result: Disposition) -> int:
    """Return a sort key that puts the worst failure first and successes last."""
    return FAILURES_WORST_FIRST.index(result) if result in FAILURES_WORST_FIRST else len(FAILURES_WORST_FIRST)


def _notes(loaded_rules: LoadedRules, family: Family) -> tuple[str, ...]:
    """Return the notes about the rules, plus a note if there are no rules for ``family``."""
    if any(ruleset.family == family for ruleset in loaded_rules.rules):
        return loaded_rules.notes
    return (*loaded_rules.notes, f"{loaded_rules.name} has no rules for IPv{family}")


def pod_with_sidecar(
    loaded_rules: LoadedRules, network: NetworkConfig, sidecar: SidecarBehaviour, proxies: ProxyPorts
) -> Pod:
    """Return a simulated pod in which the sidecar listens on its inbound and outbound ports."""
    listeners = tuple(
        Listener("sidecar", "tcp", port, transparent=sidecar.transparent, uid=sidecar.uid, gid=sidecar.gid)
        for port in (sidecar.inbound_port, sidecar.outbound_port)
    )
    return Pod(loaded_rules.rules, replace(network, listeners=listeners), proxies)


def describe_trace(trace: Trace, loaded_rules: LoadedRules, title: str = "") -> PacketPath:
    """Convert a simulator trace to a printable path, adding the spec location of each rule."""
    hops = []
    for traced in trace.hops:
        hop = Hop(
            traced.hook, traced.table, traced.chain, traced.number, rule="", verdict=traced.verdict, mark=traced.mark
        )
        if (rule := traced.rule) is not None:
            origin, location = loaded_rules.origin(rule)
            hop = replace(hop, rule=rule.display_text, comment=rule.comment, origin=origin, location=location)
        hops.append(hop)
    is_delivered_directly = trace.end == "delivered" and not trace.redirected
    return PacketPath(
        title=title,
        result=trace.disposition,
        port=trace.port,
        app_sees=format_address(trace.family, trace.source) if is_delivered_directly else None,
        end=trace.end,
        reason=trace.reason,
        destination=format_address(trace.family, trace.destination),
        interface=trace.link,
        mark=trace.mark,
        hops=tuple(hops),
    )
