"""Find other programs' rules that intercept traffic beside a ``Host`` spec."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from meshnet.core.model.names import CHAIN_PREFIX, COMMENT_PREFIX
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.ruleset import Chain, Rule, Table
from meshnet.core.rules.trace import Hop
from meshnet.core.rules.walk import ChainWalker, targets
from meshnet.diagnosis.conversations.system import System
from meshnet.diagnosis.doctor.fixes.commands import delete_rule
from meshnet.diagnosis.doctor.fixes.owners import owner_note
from meshnet.diagnosis.doctor.report import Finding, Severity

LEFTOVER = "leftover-rule"
MANAGED_CHAINS = (CHAIN_PREFIX, "CILIUM_")
MAX_FINDINGS = 5


def check_leftovers(system: System) -> Iterator[Finding]:
    """Yield the findings for the proxy ports of the namespace's Host specs."""
    if system.host_rules:
        own = (rule for rule in system.general_rules if rule.comment.startswith(COMMENT_PREFIX))
        yield from find_leftovers(system, {port for rule in own for port in _proxy_port(rule)})


def find_leftovers(system: System, proxy_ports: Collection[int]) -> list[Finding]:
    """Return a finding for each of another program's TPROXY rules, and for each REDIRECT to one of these ports.

    Later rules come first, so that deleting one doesn't change the numbers of the others.
    """
    hops = [
        Hop("", table.name, chain.name, number, rule, "", 0)
        for table in system.rules.tables
        for chain in _reachable_chains(table)
        for number, rule in enumerate(chain.rules, 1)
        if proxy_ports and _is_leftover(rule, proxy_ports)
    ]
    return [_finding(system, hop, proxy_ports) for hop in reversed(hops[-MAX_FINDINGS:])]


def _finding(system: System, hop: Hop, proxy_ports: Collection[int]) -> Finding:
    """Return a warning for a rule that leads to a spec's proxy. Any other may serve a second proxy, and is a note."""
    assert hop.rule is not None
    summary = f"the rule `{hop.rule.display_text}` in {hop.table} {hop.chain} is not meshnet's, and also intercepts"
    details = ("the specs alone don't decide which traffic is proxied", *owner_note(system.rules, hop))
    commands = delete_rule(system, hop).commands
    fix = f"delete it with `{commands[0]}`, unless you need it" if commands else ""
    severity: Severity = "note" if set(_proxy_port(hop.rule)).isdisjoint(proxy_ports) else "warning"
    return Finding(LEFTOVER, system.family, summary, details, fix, system.locate(hop), severity=severity)


def _is_leftover(rule: Rule, proxy_ports: Collection[int]) -> bool:
    is_intercepting = any(isinstance(target, Tproxy) for target in targets(rule))
    is_to_proxy = any(port in proxy_ports for port in _proxy_port(rule))
    return (is_intercepting or is_to_proxy) and not rule.comment.startswith(COMMENT_PREFIX)


def _proxy_port(rule: Rule) -> Iterator[int]:
    for target in targets(rule):
        match target:
            case Tproxy(port=port) | Translate(kind="REDIRECT", ports=(port, _)):
                yield port


def _reachable_chains(table: Table) -> list[Chain]:
    """Return the chains that a hook leads to, except those of meshnet and of programs that expect company."""
    chains = ChainWalker(table, lambda _, jump: not jump.chain.startswith(MANAGED_CHAINS)).from_hooks()
    return [chain for chain in chains if not chain.name.startswith(MANAGED_CHAINS)]
