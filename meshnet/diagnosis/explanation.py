"""What happens to a packet or a connection, hop by hop, and why."""

from __future__ import annotations

from meshnet.diagnosis.pod import conduct_for, host_for, proxies_for
from meshnet.model.cidr import format_address
from meshnet.model.errors import UsageError
from meshnet.model.host import Listener
from meshnet.model.text import table
from meshnet.model.value import replace, value
from meshnet.simulate.conversation import simulate_connection
from meshnet.simulate.walk import Pod

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.diagnosis.packet import Packet
    from meshnet.diagnosis.pod import PodSettings
    from meshnet.diagnosis.subject import Subject
    from meshnet.model.cidr import Family
    from meshnet.model.flow import Disposition, Flow
    from meshnet.model.host import Host
    from meshnet.rules.conversation import SidecarBehaviour
    from meshnet.rules.trace import End, ProxyPorts, Trace

WIDEST_RULE = 100
SENTENCES = {
    "inbound-proxy": "the inbound proxy gets it",
    "outbound-proxy": "the outbound proxy gets it",
    "dns-proxy": "the DNS proxy gets it",
    "captured": "redirected to another port",
    "direct": "not intercepted",
    "dropped": "it is dropped",
    "rejected": "its sender gets an error",
    "undecided": "unknown",
}
WORST = ("loop", "lost-reply", "dropped", "rejected", "undecided")


@value
class Hop:
    """A rule that matched, or a decision of the kernel's own, which has no ``rule``.

    ``number`` is the rule's position in its chain, and ``mark`` the packet's mark afterwards. ``origin`` is the path in
    the spec that the rule comes from, and ``place`` its file and line.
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
    place: str = ""


@value
class PacketPath:
    """The path of one packet, and how it ended. ``app_sees`` is the client's address, if the application got it."""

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
    def sentence(self) -> str:
        port = f" (port {self.port})" if self.end == "delivered" and self.app_sees is None else ""
        return f"{SENTENCES[self.result]}{port}; the packet {self.reason}"

    def __str__(self) -> str:
        """Return a line for each hop."""
        rows = []
        for hop in self.hops:
            rule = hop.rule if len(hop.rule) <= WIDEST_RULE else f"{hop.rule[: WIDEST_RULE - 1]}…"
            where = f"{hop.chain}:{hop.number}" if hop.number else hop.chain
            mark = f"{hop.mark:#x}" if hop.mark else ""
            rows.append((hop.hook, hop.table, where, rule, hop.verdict, mark, hop.place))
        return table(("hook", "table", "rule", "words", "verdict", "mark", "from"), rows) if rows else "no rule fits"


@value
class Explanation:
    """What happens to a packet (one step), or to all packets of a connection.

    ``rules`` says whose rules they are, and ``app_sees`` which address the application reads from its connection.
    """

    flow: Flow
    rules: str
    result: Disposition
    port: int
    app_sees: str | None
    sentence: str
    steps: tuple[PacketPath, ...]
    notes: tuple[str, ...] = ()

    @property
    def hops(self) -> tuple[Hop, ...]:
        return tuple(hop for step in self.steps for hop in step.hops)

    def __str__(self) -> str:
        if len(self.steps) == 1:
            return f"{self.flow}\n\n{self.steps[0]}\n\n{self.result}: {self.sentence}"
        lines = []
        for number, step in enumerate(self.steps, 1):
            path = "".join(f"   {line}\n" for line in str(step).splitlines())
            lines.append(f"{number}. {step.title}\n{path}   => {step.reason}\n")
        return "\n".join([*lines, f"{self.result}: {self.sentence}"])


def explain(subject: Subject, packet: Packet, settings: PodSettings) -> Explanation:
    """Follow one packet."""
    host = host_for(subject, packet, settings, route_localnet=bool(settings.route_localnet))
    flow = packet.flow(host)
    path = path_of(Pod(subject.rules, host, proxies_for(subject, settings)).walk(flow), subject)
    notes = _notes(subject, packet.family)
    return Explanation(flow, subject.name, path.result, path.port, path.app_sees, path.sentence, (path,), notes)


def explain_connection(subject: Subject, packet: Packet, settings: PodSettings) -> Explanation:
    """Follow a connection with a sidecar, until the client has the application's answer or something goes wrong.

    If route_localnet isn't known and makes a difference, this is the connection that ends worse.
    """
    if packet.proto == "icmp":
        raise UsageError("a conversation is one of TCP or UDP", hint="leave --conversation out for a single packet")
    conduct, why = conduct_for(subject, packet, settings, packet.family)
    unknown = settings.route_localnet is None and subject.host is None and not subject.route_localnet
    told = []
    for localnet in (False, True) if unknown else (bool(settings.route_localnet),):
        host = host_for(subject, packet, settings, route_localnet=localnet)
        flow = packet.flow(host)
        pod = with_sidecar(subject, host, conduct, proxies_for(subject, settings))
        told.append((localnet, flow, simulate_connection(pod, flow, conduct)))
    told.sort(key=lambda item: WORST.index(item[2].disposition) if item[2].disposition in WORST else len(WORST))
    (localnet, flow, story), other = told[0], told[-1][2]
    notes = [*_notes(subject, packet.family), why]
    if (story.disposition, story.app_sees) != (other.disposition, other.app_sees):
        otherwise = f"{other.disposition}: {other.sentence}"
        notes.append(f"with route_localnet={int(not localnet)} it ends otherwise: {otherwise}")
    steps = tuple(path_of(step.trace, subject, step.title) for step in story.steps)
    sees = None if story.app_sees is None else format_address(flow.family, story.app_sees)
    return Explanation(flow, subject.name, story.disposition, story.port, sees, story.sentence, steps, tuple(notes))


def _notes(subject: Subject, family: Family) -> tuple[str, ...]:
    if any(held.family == family for held in subject.rules):
        return subject.notes
    return (*subject.notes, f"{subject.name} has no rules for IPv{family}")


def with_sidecar(subject: Subject, host: Host, conduct: SidecarBehaviour, proxies: ProxyPorts) -> Pod:
    """Return a pod in which the sidecar listens."""
    listeners = tuple(
        Listener("sidecar", "tcp", port, None, None, conduct.transparent, conduct.uid, conduct.gid)
        for port in (conduct.inbound_port, conduct.outbound_port)
    )
    return Pod(subject.rules, replace(host, listeners=listeners), proxies)


def path_of(trace: Trace, subject: Subject, title: str = "") -> PacketPath:
    """Return a trace in words."""
    direct = trace.end == "delivered" and not trace.captured
    hops = tuple(
        Hop(
            hop.hook,
            hop.table,
            hop.chain,
            hop.number,
            hop.rule.display_text if hop.rule is not None else "",
            hop.verdict,
            hop.mark,
            hop.rule.comment if hop.rule is not None else "",
            *(subject.origin(hop.rule) if hop.rule is not None else ()),
        )
        for hop in trace.hops
    )
    return PacketPath(
        title,
        trace.disposition,
        trace.port,
        format_address(trace.family, trace.source) if direct else None,
        trace.end,
        trace.reason,
        format_address(trace.family, trace.to),
        trace.link,
        trace.mark,
        hops,
    )
