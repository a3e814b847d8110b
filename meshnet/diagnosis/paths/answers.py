"""Follow a question's whole conversation: client to proxy, proxy to server, and both replies."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from meshnet.diagnosis.paths.captures import capturing_hop, proxy_target, target_ports
from meshnet.diagnosis.paths.proxy import Dialling, is_privileged, ways_to_dial
from meshnet.diagnosis.paths.questions import Question
from meshnet.diagnosis.paths.system import System
from meshnet.diagnosis.paths.witnesses import APPLICATION_ID
from meshnet.model.cidr import format_address
from meshnet.model.host import Listener
from meshnet.model.sockets import ListeningSocket
from meshnet.model.value import replace
from meshnet.rules.conversation import ConversationTrace
from meshnet.rules.trace import Hop, Trace
from meshnet.simulate.choices import outcomes
from meshnet.simulate.relayed import simulate_relayed

CAREFUL_UDP_SERVERS = ("dnsmasq", "coredns", "named", "systemd-resolve", "pihole-FTL", "AdGuardHome", "envoy", "nginx")
"""Programs that reply from the address that a datagram was sent to. Sockets don't show this."""


@dataclass(frozen=True, slots=True)
class Answer:
    """``proxy`` is the socket that the connection is sent to, and ``way`` is how its owner connects onward."""

    question: Question
    result: Literal["works", "fails", "unknown"]
    conversation: ConversationTrace
    proxy: ListeningSocket | None = None
    way: Dialling | None = None
    lacks_capability: bool = False
    doubt: str = ""
    needs_loopback: bool = False

    @property
    def first(self) -> Trace:
        return self.conversation.steps[0].trace

    @property
    def last(self) -> Trace:
        return self.conversation.steps[-1].trace

    @property
    def last_request(self) -> Trace:
        return next((step.trace for step in reversed(self.conversation.steps) if step.by_sidecar), self.first)

    @property
    def server_sees(self) -> int | None:
        """The source address with which a client's connection leaves for another host."""
        leaves = self.result == "works" and self.question.flow.direction == "in" and self.last_request.link
        return self.last_request.source if leaves else None

    @property
    def hides_client(self) -> bool:
        """Whether source NAT undoes the proxy's use of its client's address."""
        flow, spoofs = self.question.flow, self.way is not None and self.way.behaviour.uses_client_address
        return spoofs and self.result == "works" and flow.direction == "in" and self.last_request.source != flow.source

    @property
    def misroutes_replies(self) -> bool:
        table = self.question.reply_table
        return bool(table) and self.last.end == "left" and self.last.route_table != table

    @property
    def is_intercepted(self) -> bool:
        return capturing_hop(self.first) is not None

    @property
    def blocker(self) -> Hop | None:
        """The rule or chain policy that drops or rejects the last packet."""
        last = self.last
        return last.hops[-1] if last.reason.startswith(("is dropped by", "is rejected by")) else None

    @property
    def recaptured(self) -> Trace | None:
        """The proxy's own first packet, if a rule captures it."""
        traces = (step.trace for step in self.conversation.steps if step.by_sidecar)
        return next((trace for trace in traces if capturing_hop(trace)), None)


def answer(system: System, question: Question) -> Answer:
    """A connection fails only if it fails in every way that the proxy may dial."""
    decided = _answer(system, question)
    if decided.result != "unknown":
        return decided
    branches: list[Answer] = [outcome.result for outcome in outcomes(lambda: _answer(system, question))]
    return branches[0] if len({branch.result for branch in branches}) == 1 else decided  # such as a Service's endpoints


def _answer(system: System, question: Question) -> Answer:
    flow = question.flow
    assert flow.transport != "icmp"
    listeners = system.listeners()
    target = proxy_target(question.hop.rule, system.family) if question.hop else None
    if question.direction in ("inbound", "local") and not question.listener and flow.port not in system.proxy_ports:
        listeners += (Listener("", flow.transport, flow.port, uid=APPLICATION_ID, gid=APPLICATION_ID),)
    if target and not target_ports(target) and not system.is_live:
        listeners = (Listener("", flow.transport, flow.port, transparent=True), *listeners)
    if question.upstream and not question.upstream.port and (not system.is_live or system.settings.upstream):
        listeners += (
            Listener("", flow.transport, question.upstream.peer_port, uid=APPLICATION_ID, gid=APPLICATION_ID),
        )
    system.listen(listeners)
    system.pod.source_mac = question.source_mac or ("" if system.has_own_mac_rules else None)
    first = system.pod.walk(flow) if system.captures or question.hop or question.upstream else None
    proxy = None
    if first and first.end == "delivered" and ((capturing_hop(first) and first.redirected) or question.upstream):
        sockets = [entry for entry in system.sockets if (entry.transport, entry.port) == (flow.transport, first.port)]
        proxy = min(sockets, key=lambda socket: socket.address not in (None, first.destination), default=None)
    answers = []
    for way in ways_to_dial(system, question, proxy) if proxy else ():
        answers.append(_follow(system, question, proxy, way))
        if answers[-1].result == "works":
            return answers[-1]
    if not answers:
        return _follow(system, question, proxy, None)
    return min(answers, key=lambda candidate: (candidate.result != "unknown", candidate.recaptured is not None))


def with_plain_udp_replies(system: System, working: Answer) -> Answer:
    """Repeat a conversation with wildcard UDP sockets that leave the source address of their replies to the kernel."""
    behaviour, mark = working.way.behaviour if working.way else None, working.proxy.mark if working.proxy else 0
    ports = [
        socket.port
        for socket in system.sockets
        if socket.transport == "udp" and socket.address is None and not socket.transparent
        if socket.process is None or socket.process.name not in CAREFUL_UDP_SERVERS
    ]
    _answer(system, working.question)  # sets the listeners
    conversation, works = simulate_relayed(system.pod, working.question.flow, behaviour, mark, plain_udp_ports=ports)
    return Answer(working.question, "works" if works else "fails", conversation, working.proxy, working.way)


def _follow(system: System, question: Question, proxy: ListeningSocket | None, way: Dialling | None) -> Answer:
    behaviour = way.behaviour if way else None
    lacks_address = way and way.behaviour.bind == system.passthrough and not system.routing.is_local(system.passthrough)
    if way and lacks_address and not way.is_observed:
        unbound = _follow(system, question, proxy, Dialling(replace(way.behaviour, bind=None)))
        address = format_address(system.family, system.passthrough)
        doubt = f"the proxy's source address: the rules expect {address}, which the namespace lacks"
        return replace(unbound, result="unknown", doubt=doubt) if unbound.recaptured else unbound
    conversation, works = simulate_relayed(
        system.pod,
        question.flow,
        behaviour,
        proxy.mark if proxy else 0,
        fwmark_accept=system.snapshot.tcp_fwmark_accept,
    )
    if conversation.steps[-1].trace.end == "undecided":
        return Answer(
            question, "unknown", conversation, proxy, way, doubt=f"a packet {conversation.steps[-1].trace.reason}"
        )
    if works and proxy and system.snapshot.is_loopback_down and _crosses_loopback(conversation):
        return Answer(question, "fails", conversation, proxy, way, needs_loopback=True)
    # An nft tproxy statement without a suitable socket lets the packet pass.
    if any(hop.verdict.startswith("TPROXY to port") and not hop.rule for hop in conversation.steps[0].trace.hops):
        works = works and proxy is not None
    is_proven = question.upstream is not None and question.upstream.port != 0
    needs_capability = behaviour is not None and behaviour.uses_client_address and not is_proven
    if works and needs_capability and proxy and not is_privileged(proxy.process):
        return Answer(question, "fails", conversation, proxy, way, lacks_capability=True)
    result = Answer(question, "works" if works else "fails", conversation, proxy, way)
    return replace(result, result="fails") if result.misroutes_replies else result


def _crosses_loopback(conversation: ConversationTrace) -> bool:
    traces = (step.trace for step in conversation.steps)
    return any(trace.end == "delivered" and any(hop.hook == "OUTPUT" for hop in trace.hops[:1]) for trace in traces)
