"""One packet sent and followed by the kernel itself, and what was predicted of it beside."""

from __future__ import annotations

import time

from meshnet.kernel import links
from meshnet.kernel.tracing import Tracer
from meshnet.model.cidr import format_address
from meshnet.model.errors import UsageError
from meshnet.model.text import table
from meshnet.model.value import value
from meshnet.rules.extensions.nat import Translate
from meshnet.rules.extensions.reject import Reject
from meshnet.rules.extensions.tproxy import Tproxy
from meshnet.rules.extensions.verdicts import Drop

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from meshnet.kernel.netns import Namespace
    from meshnet.kernel.tracing import Event, RuleNumbers
    from meshnet.model.cidr import Family
    from meshnet.model.flow import Disposition, Flow
    from meshnet.rules.match import Target
    from meshnet.rules.ruleset import RuleSet
    from meshnet.rules.trace import Trace

QUIET = 0.3
"""Seconds without an event after which a packet's way is over."""


@value
class MetRule:
    """A rule that a packet met, in either account; ``mark`` is the packet's afterwards, None if it isn't known."""

    table: str
    chain: str
    number: int
    verdict: str
    mark: int | None
    rule: str = ""

    @property
    def position(self) -> tuple[str, str, int]:
        return self.table, self.chain, self.number

    def __str__(self) -> str:
        return f"{self.table} {self.chain}:{self.number}"


@value
class Traced:
    """The rules that a packet was ``predicted`` to meet, with the prediction in words, and those that it ``real``ly
    met. A prediction that is undecided says nothing about what comes after its last rule.

    ``listener`` is the process and socket that the packet comes to, empty if it leaves the pod or nothing listens;
    ``refused`` is the port where nothing listens.
    """

    flow: Flow
    result: Disposition
    prediction: str
    predicted: tuple[MetRule, ...]
    real: tuple[MetRule, ...]
    notes: tuple[str, ...] = ()
    listener: str = ""
    refused: int = 0

    @property
    def agree(self) -> bool:
        predicted, real = ([met.position for met in account] for account in (self.predicted, self.real))
        if self.result != "undecided":
            return predicted == real
        return predicted[:-1] == real[: len(predicted[:-1])]

    def __str__(self) -> str:
        rows = [
            (*_shown(one), *_shown(other), one.rule if one else other.rule if other else "")
            for one, other in self._rows()
        ]
        lines = table(("predicted", "mark", "real", "mark", "rule"), rows) if rows else "no rule was met"
        far = ", as far as that goes" if self.result == "undecided" else ""
        end = f"the kernel did what was predicted{far}" if self.agree else "THE KERNEL DID SOMETHING ELSE"
        accepted = f"\naccepted by {self.listener}" if self.listener else ""
        if self.refused:
            accepted = f"\nNOTHING LISTENS on port {self.refused}: the connection fails (see meshnet doctor)"
        return f"{self.flow}\n\n{lines}\n\npredicted {self.result}: {self.prediction}\n{end}{accepted}"

    def _rows(self) -> Iterator[tuple[MetRule | None, MetRule | None]]:
        """Both accounts side by side; what only one has stands alone."""
        from difflib import SequenceMatcher

        one, other = ([met.position for met in account] for account in (self.predicted, self.real))
        for tag, start, end, start2, end2 in SequenceMatcher(None, one, other, autojunk=False).get_opcodes():
            if tag == "equal":
                yield from zip(self.predicted[start:end], self.real[start2:end2], strict=True)
            else:
                yield from ((met, None) for met in self.predicted[start:end])
                yield from ((None, met) for met in self.real[start2:end2])


def _shown(met: MetRule | None) -> tuple[str, str]:
    if met is None:
        return "-", ""
    return str(met), "?" if met.mark is None else f"{met.mark:#x}"


@value
class LivePacket:
    """A packet on its way through a pod. ``time`` is in seconds since 1970; ``result`` is what the last rules did."""

    time: float
    source: str
    destination: str
    result: str
    rules: tuple[MetRule, ...]

    def __str__(self) -> str:
        clock = time.strftime("%H:%M:%S", time.localtime(self.time)) + f".{int(self.time * 1000) % 1000:03}"
        head = f"{clock}  {self.source} > {self.destination}  {self.result}"
        rows = [(f"  {met}", "?" if met.mark is None else f"{met.mark:#x}", met.rule) for met in self.rules]
        return "\n".join([head, *([table(("  rule", "mark", "words"), rows)] if rows else [])])


def result_of(rules: RuleSet, met: tuple[MetRule, ...], events: Iterable[Event]) -> str:
    """Return what became of a packet, by the last rule that decided it."""
    if met and isinstance(target_of(rules, met[-1]), Reject):
        return f"rejected by {met[-1]}"
    if any(event.verdict == "DROP" for event in events):
        return f"dropped by {met[-1]}" if met else "dropped by a chain's policy"
    targets = [target_of(rules, one) for one in met]
    for one, target in zip(reversed(met), reversed(targets), strict=True):
        if isinstance(target, Tproxy):
            return f"redirected to port {target.port}"
        if isinstance(target, Translate):
            ports = f" to port {target.ports[0]}" if target.ports else ""
            return f"{'redirected' if target.kind == 'REDIRECT' else target.kind}{ports}"
        if isinstance(target, Drop):
            return f"dropped by {one}"
    return "not redirected"


def redirected_to(rules: RuleSet, met: tuple[MetRule, ...]) -> int | None:
    """Return the port that the last redirecting rule sends a packet to; None if none does."""
    targets = [target_of(rules, one) for one in met]
    ports = [target.port for target in targets if isinstance(target, Tproxy)]
    ports += [target.ports[0] for target in targets if isinstance(target, Translate) and target.ports]
    return ports[-1] if ports else None


def target_of(rules: RuleSet, met: MetRule) -> Target | None:
    held = rules.table(met.table)
    chain = held.chain(met.chain) if held is not None else None
    return chain.rules[met.number - 1].target if chain is not None else None


def predicted(trace: Trace) -> tuple[MetRule, ...]:
    return tuple(
        MetRule(
            hop.table,
            hop.chain,
            hop.number,
            hop.verdict,
            hop.mark,
            hop.rule.display_text if hop.rule is not None else "",
        )
        for hop in trace.hops
        if hop.rule is not None
    )


def seen(events: Iterable[Event], rules: RuleSet) -> tuple[MetRule, ...]:
    """The rules that the kernel told of. Ends of chains, which the legacy log numbers as one rule more, are left out.

    The legacy log has a packet's mark as it was before the rule, so each mark there is taken from the line behind,
    which may be the end of a chain.
    """
    told = tuple(events)
    found = []
    for place, event in enumerate(told):
        held = rules.table(event.table)
        chain = held.chain(event.chain) if held is not None else None
        if chain is None or not 0 < event.number <= len(chain.rules):
            continue
        mark: int | None = event.mark
        if event.mark_is_before_rule:
            mark = told[place + 1].mark if place + 1 < len(told) else None
        words = chain.rules[event.number - 1].display_text
        found.append(MetRule(event.table, event.chain, event.number, event.verdict, mark, words))
    return tuple(found)


def expression(flow: Flow) -> str:
    """nft's words for a flow's first packet and no other."""
    family = "ip6" if flow.family == 6 else "ip"
    ends = f"{family} saddr {format_address(flow.family, flow.source)} {family} daddr "
    ends += format_address(flow.family, flow.destination)
    ports = f"{flow.transport} sport {flow.source_port} {flow.transport} dport {flow.port}"
    first = " tcp flags & (syn | ack) == syn" if flow.transport == "tcp" else ""
    return f"{ends} {ports}{first}"


def follow(namespace: Namespace, flow: Flow, peer: Namespace | None, numbers: RuleNumbers) -> tuple[Event, ...]:
    """Send a flow's first packet and collect what the kernel tells of it; nothing is left behind, also after Ctrl-C.
    ``numbers`` are those of the rules in our own tables of nftables."""
    wanted = expression(flow)
    inward = flow.direction == "in"
    incoming, outgoing = (wanted, None) if inward else (None, wanted)
    with namespace.entered(), Tracer(flow.family, incoming, outgoing, numbers) as tracing:
        if inward:
            if peer is None:
                raise UsageError("a packet that enters needs somebody to send it", hint="--peer names the namespace")
            _inject(namespace, flow, peer)
            return tuple(tracing.events(QUIET))
        from meshnet.probe.launch import ProbeClient

        launched = ProbeClient(flow, flow.source_port)
        try:
            if launched.problem:
                raise UsageError(f"the packet can't be sent: {launched.problem}", hint="meshnet explain tells why")
            return tuple(tracing.events(QUIET))
        finally:
            launched.close()


def _inject(namespace: Namespace, flow: Flow, peer: Namespace) -> None:
    """By the peer's end of the cable: the link with an address in the network of the one that the packet enters by."""
    import socket

    from meshnet.probe.craft import first_packet

    link = _cable(namespace, flow, peer)
    macs = links.mac_address(peer, link), links.mac_address(namespace, flow.interface)
    with peer.entered(), socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as made:
        made.bind((link, 0))
        made.send(first_packet(flow, flow.source_port, macs))


def _cable(namespace: Namespace, flow: Flow, peer: Namespace) -> str:
    here = [item.subnet for item in links.addresses(namespace) if item.link == flow.interface]
    for item in links.addresses(peer):
        if item.is_global and not item.on_loopback and item.subnet in here:
            return item.link
    raise UsageError(
        f"{peer.ref} has no interface in the network of {flow.interface}",
        hint="--iface names where the packet enters",
    )


def live(
    namespace: Namespace, family: Family, wanted: str, rules: RuleSet, numbers: RuleNumbers | None = None
) -> Iterator[LivePacket]:
    """Yield packets that fit nft's words, or all of them, as they come, until the caller stops."""
    with namespace.entered(), Tracer(family, wanted, wanted, numbers) as tracing:
        while True:
            tracing.packets.clear()
            events = tuple(tracing.events(QUIET))
            for packet in dict.fromkeys(event.packet for event in events):
                own = [event for event in events if event.packet == packet]
                met = seen(own, rules)
                ends = tracing.packets.get(packet, ("?", "?"))
                yield LivePacket(time.time(), *ends, result_of(rules, met, own), met)
