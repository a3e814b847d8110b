"""Find lost replies: those that leave via the wrong interface, or arrive with an unexpected source address."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from meshnet.diagnosis.checks.redirect_loop import (
    find_redirecting_rule,
    last_intercepted_sidecar_packet,
    suggest_exemption,
)
from meshnet.diagnosis.context import CheckContext
from meshnet.diagnosis.finding import Finding
from meshnet.diagnosis.grouped import FailureGroup, group_failures
from meshnet.diagnosis.samples import SimulatedConnection
from meshnet.rules.conversation import ConversationTrace
from meshnet.rules.extensions.connmark import restores_mark, saves_mark


def check_lost_replies(context: CheckContext, connections: Iterable[SimulatedConnection]) -> Iterator[Finding]:
    """Yield one finding per group of simulated connections whose replies are lost for the same reason."""
    failures = (_find_lost_reply(context, connection) for connection in connections)
    for group in group_failures(failures, len(context.networks)):
        sidecar = group.sidecar
        yield Finding(
            kind="lost-reply",
            family=group.flow.family,
            summary=f"a connection fails because its reply is lost (sidecar uid {sidecar.uid}, gid {sidecar.gid})",
            details=(group.summary, *group.details()),
            fix=_suggest_fix(context, group),
            culprit=group.culprit,
            steps=context.describe_steps(group.steps),
            failing_step=len(group.steps),
        )


def _find_lost_reply(context: CheckContext, connection: SimulatedConnection) -> FailureGroup | None:
    """Return the details of the failure if the connection's reply is lost, otherwise None."""
    conversation = connection.conversation
    if conversation.disposition != "lost-reply" or is_undecided(conversation):
        return None
    intercepted = last_intercepted_sidecar_packet(conversation)
    if intercepted is not None:  # the root cause is that the sidecar's own connection was intercepted
        location = find_redirecting_rule(context, intercepted)
    else:  # blame the last rule that the reply matched
        hops = [hop for hop in conversation.steps[-1].trace.hops if hop.rule is not None]
        location = context.locate_rule(hops[-1].table, hops[-1].chain, hops[-1].number) if hops else None
    return FailureGroup(
        connection.flow, connection.sidecar, connection.sysctl, location, conversation.summary, conversation.steps
    )


def is_undecided(conversation: ConversationTrace) -> bool:
    """Return whether the simulator could not decide what happens to the connection's last packet."""
    return conversation.steps[-1].trace.end == "undecided"


def _suggest_fix(context: CheckContext, failures: FailureGroup) -> str:
    """Suggest a fix for a lost reply.

    First check whether a rule redirects the sidecar's packets or drops the reply. Then, if the sidecar connects from
    the client's address, find the first missing part of the return path:

    1. A mark on the sidecar's socket.
    2. A rule that saves the mark on the connection.
    3. A rule that restores the mark on replies.
    4. A policy rule that routes marked replies to ``lo``.
    """
    sidecar = failures.sidecar
    if any(step.trace.redirected and step.by_sidecar for step in failures.steps):
        return suggest_exemption(context, sidecar, failures.culprit)
    if failures.culprit is not None and failures.steps[-1].trace.end in ("dropped", "rejected"):
        rule_text = context.choose_syntax("-p tcp -m conntrack --ctdir REPLY -j RETURN", "ct direction reply return")
        return f"exempt replies: insert '{rule_text}' before {failures.culprit}"
    if not sidecar.uses_client_address:
        return "run with -v to see why the reply's addresses are not translated back after NAT"
    mark = f"{sidecar.mark:#x}"
    if not sidecar.mark:
        return "set a mark on the sidecar's sockets (SO_MARK), save it on the connection, and restore it on replies"
    if not any(map(saves_mark, context.rules.rules())):
        rule_text = context.choose_syntax(
            f"in mangle PREROUTING, add -m mark --mark {mark} -j CONNMARK --save-mark",
            f"in a prerouting chain that runs after conntrack, add meta mark {mark} ct mark set meta mark",
        )
        return f"save the sidecar's mark on the connection: {rule_text}"
    if not any(map(restores_mark, context.rules.rules())):
        rule_text = context.choose_syntax(
            f"in mangle OUTPUT, add -m connmark --mark {mark} -j CONNMARK --restore-mark",
            f"in an output chain of type route, add ct mark {mark} meta mark set ct mark",
        )
        return f"restore the connection's mark on the application's replies: {rule_text}"
    reply_mark = failures.steps[-1].trace.mark
    family = context.rules.family
    policy_rules = [
        rule for _, network in context.networks for rule in network.policy_rules if rule.family == family and rule.mark
    ]
    ip_command = f"ip -{family}"
    matching_rules = [rule for rule in policy_rules if rule.mark and rule.mark.matches(sidecar.mark)]
    if not matching_rules:
        default_route = "0.0.0.0/0" if family == 4 else "::/0"
        return (
            f"route marked replies back to lo: {ip_command} rule add fwmark {mark} lookup 133; "
            f"{ip_command} route add local {default_route} dev lo table 133"
        )
    if not any(rule.mark and rule.mark.matches(reply_mark) for rule in matching_rules):
        return (
            f"the reply has mark {reply_mark:#x} but the policy rule matches {matching_rules[0].mark}, so add a mask: "
            f"{ip_command} rule add fwmark {mark}/0xfff lookup {matching_rules[0].table}"
        )
    return f"run with -v and check that the sidecar's packets still have mark {mark} at the rule that saves the mark"
