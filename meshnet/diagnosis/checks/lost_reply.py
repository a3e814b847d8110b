"""Find lost replies: those that leave via the wrong interface, or arrive with an unexpected source address."""

from __future__ import annotations

from meshnet.diagnosis.checks.redirect_loop import (
    find_redirecting_rule,
    last_intercepted_sidecar_packet,
    suggest_exemption,
)
from meshnet.diagnosis.finding import Finding
from meshnet.diagnosis.grouped import FailureGroup, group_failures
from meshnet.rules.extensions.connmark import restores_mark, saves_mark

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from meshnet.diagnosis.context import CheckContext
    from meshnet.diagnosis.samples import SimulatedConnection
    from meshnet.rules.conversation import ConversationTrace


def check_lost_replies(context: CheckContext, connections: Iterable[SimulatedConnection]) -> Iterator[Finding]:
    """Yield one finding per group of simulated connections whose replies are lost for the same reason."""
    for group in group_failures(
        (_find_lost_reply(context, connection) for connection in connections), len(context.hosts)
    ):
        sidecar = group.sidecar
        yield Finding(
            "lost-reply",
            group.flow.family,
            f"reply lost when the sidecar runs as uid {sidecar.uid}, gid {sidecar.gid}",
            (group.sentence, *group.details()),
            _suggest_fix(context, group),
            group.where,
            steps=context.paths(group.steps),
            deciding=len(group.steps),
        )


def _find_lost_reply(context: CheckContext, connection: SimulatedConnection) -> FailureGroup | None:
    """Return the connection and the rule at fault as a Group, or None if no reply is known to be lost."""
    conversation = connection.conversation
    if conversation.disposition != "lost-reply" or is_undecided(conversation):
        return None
    intercepted = last_intercepted_sidecar_packet(conversation)
    if intercepted is not None:  # the root cause is that the sidecar's own connection was intercepted
        return FailureGroup(
            connection.flow,
            connection.sidecar,
            connection.setting,
            find_redirecting_rule(context, intercepted),
            conversation.sentence,
            conversation.steps,
        )
    hops = [hop for hop in conversation.steps[-1].trace.hops if hop.rule is not None]
    location = context.locate_rule(hops[-1].table, hops[-1].chain, hops[-1].number) if hops else None
    return FailureGroup(
        connection.flow, connection.sidecar, connection.setting, location, conversation.sentence, conversation.steps
    )


def is_undecided(conversation: ConversationTrace) -> bool:
    """Return whether the simulator could not decide what happens to the connection's last packet."""
    return conversation.steps[-1].trace.end == "undecided"


def _suggest_fix(context: CheckContext, group: FailureGroup) -> str:
    """Return a suggested fix for a lost reply, based on the first missing piece of the return path."""
    sidecar = group.sidecar
    if any(step.trace.captured and step.by_sidecar for step in group.steps):
        return suggest_exemption(context, sidecar, group.where)
    if group.where is not None and group.steps[-1].trace.end in ("dropped", "rejected"):
        rule_text = context.choose_syntax("-p tcp -m conntrack --ctdir REPLY -j RETURN", "ct direction reply return")
        return f"exempt replies by inserting this before {group.where}: {rule_text}"
    if not sidecar.uses_client_address:
        return "run with -v and check the reply's path: the NAT applied to the request is not reversed for the reply"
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
    reply_mark = group.steps[-1].trace.mark
    family = context.rules.family
    policy_rules = [
        item for _, host in context.hosts for item in host.policy_rules if item.family == family and item.mark
    ]
    ip = f"ip -{family}"
    matching = [item for item in policy_rules if item.mark and item.mark.matches(sidecar.mark)]
    if not matching:
        default_route = "0.0.0.0/0" if family == 4 else "::/0"
        return (
            f"route marked replies back to lo: {ip} rule add fwmark {mark} lookup 133; "
            f"{ip} route add local {default_route} dev lo table 133"
        )
    if not any(item.mark and item.mark.matches(reply_mark) for item in matching):
        return (
            f"the reply has mark {reply_mark:#x} but the policy rule matches {matching[0].mark}, so add a mask: "
            f"{ip} rule add fwmark {mark}/0xfff lookup {matching[0].table}"
        )
    return f"run with -v and check that the sidecar's packets still have mark {mark} at the rule that saves the mark"
