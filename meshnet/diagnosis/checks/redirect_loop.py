"""Find redirect loops, in which a connection that the sidecar opens is redirected back to the sidecar."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from meshnet.diagnosis.context import CheckContext
from meshnet.diagnosis.finding import Finding, RuleLocation
from meshnet.diagnosis.grouped import FailureGroup, group_failures
from meshnet.diagnosis.samples import SidecarPacket, SimulatedConnection
from meshnet.rules.conversation import ConversationTrace, SidecarBehaviour, Step
from meshnet.rules.extensions.protocol import Protocol
from meshnet.rules.ruleset import RuleSet
from meshnet.rules.trace import Hop, Trace

REDIRECT_TARGETS = ("REDIRECT", "TPROXY", "DNAT")
PROXY_DISPOSITIONS = ("inbound-proxy", "outbound-proxy", "dns-proxy")


def check_redirect_loops(
    context: CheckContext, connections: Iterable[SimulatedConnection], sidecar_packets: Iterable[SidecarPacket]
) -> Iterator[Finding]:
    """Yield a finding for each rule that causes a redirect loop, once per sidecar uid and gid."""
    connection_loops = [_find_connection_loop(context, connection) for connection in connections]
    packet_loops = [_find_packet_loop(context, packet) for packet in sidecar_packets]
    network_count = len(context.networks)  # the pod's network may be simulated with route_localnet both off and on
    for loops in (connection_loops, packet_loops):
        for group in group_failures(loops, network_count):
            yield _loop_finding(context, group)


def _find_connection_loop(context: CheckContext, connection: SimulatedConnection) -> FailureGroup | None:
    """Return the details of the failure if the connection loops, otherwise None."""
    conversation = connection.conversation
    if conversation.disposition != "loop":
        return None
    intercepted = last_intercepted_sidecar_packet(conversation)
    location = find_redirecting_rule(context, intercepted) if intercepted is not None else None
    return FailureGroup(
        connection.flow, connection.sidecar, connection.sysctl, location, conversation.summary, conversation.steps
    )


def _find_packet_loop(context: CheckContext, packet: SidecarPacket) -> FailureGroup | None:
    """Return the details of the loop if the sidecar's packet is redirected back to the sidecar, otherwise None."""
    trace = packet.trace
    if trace.disposition not in PROXY_DISPOSITIONS:
        return None
    receiver = "its own DNS proxy" if trace.disposition == "dns-proxy" else "the sidecar"
    step = Step(
        f"the sidecar (uid {packet.sidecar.uid}, gid {packet.sidecar.gid}) sends {packet.flow}", trace, by_sidecar=True
    )
    summary = f"the sidecar's outbound traffic is redirected back to {receiver} (port {trace.port})"
    return FailureGroup(
        packet.flow, packet.sidecar, packet.sysctl, find_redirecting_rule(context, trace), summary, (step,)
    )


def find_redirecting_rule(context: CheckContext, trace: Trace) -> RuleLocation | None:
    """Return the rule responsible for redirecting a packet, or None if the packet was not redirected."""
    hops = [hop for hop in trace.hops if hop.rule is not None]
    for index in reversed(range(len(hops))):
        if hops[index].verdict.startswith(REDIRECT_TARGETS):
            hop = _hop_to_blame(context.rules, hops[: index + 1])
            return context.locate_rule(hop.table, hop.chain, hop.number)
    return None


def _hop_to_blame(rules: RuleSet, hops: list[Hop]) -> Hop:
    """Return the hop to blame for the redirect at the end of ``hops``.

    A chain such as ISTIO_REDIRECT redirects all TCP traffic that enters it. In that case, blame the jump to the chain.
    """
    redirect = hops[-1]
    table = rules.table(redirect.table)
    chain = table.chain(redirect.chain) if table is not None else None
    assert chain is not None
    checks_only_protocol = all(isinstance(match, Protocol) for rule in chain.rules for match in rule.matches)
    if checks_only_protocol:
        jump_verdicts = (f"to {redirect.chain}", f"goto {redirect.chain}")
        jumps = [
            hop
            for hop in hops
            if hop.verdict in jump_verdicts and (hop.hook, hop.table) == (redirect.hook, redirect.table)
        ]
        return jumps[-1] if jumps else redirect
    return redirect


def last_intercepted_sidecar_packet(conversation: ConversationTrace) -> Trace | None:
    """Return the trace of the last intercepted packet that the sidecar sent, or None if there is none."""
    intercepted = [step.trace for step in conversation.steps if step.trace.redirected and step.by_sidecar]
    return intercepted[-1] if intercepted else None


def _loop_finding(context: CheckContext, group: FailureGroup) -> Finding:
    """Build the finding for a group of looping connections."""
    sidecar = group.sidecar
    sidecar_name = f"the sidecar (uid {sidecar.uid}, gid {sidecar.gid})"
    intercepted_steps = [
        number for number, step in enumerate(group.steps, 1) if step.by_sidecar and step.trace.redirected
    ]
    return Finding(
        kind="loop",
        family=group.flow.family,
        summary=f"redirect loop: {sidecar_name} is redirected back to itself",
        details=(group.summary, *group.details()),
        fix=suggest_exemption(context, sidecar, group.culprit),
        culprit=group.culprit,
        steps=context.describe_steps(group.steps),
        failing_step=max(intercepted_steps, default=0),
    )


def suggest_exemption(context: CheckContext, sidecar: SidecarBehaviour, location: RuleLocation | None) -> str:
    """Return a suggested fix that exempts the sidecar's connections from the rule at ``location``."""
    position = f"before {location}" if location is not None else "before the redirect rule"
    if sidecar.uses_client_address and sidecar.mark:
        mark = f"{sidecar.mark:#x}"
        rule_text = context.choose_syntax(f"-m mark --mark {mark} -j RETURN", f"meta mark {mark} return")
        return f"exempt the sidecar's mark: insert '{rule_text}' {position}"
    uid = sidecar.uid
    rule_text = context.choose_syntax(f"-m owner --uid-owner {uid} -j RETURN", f"meta skuid {uid} return")
    return f"run the sidecar as an exempt uid, or exempt its uid: insert '{rule_text}' {position}"
