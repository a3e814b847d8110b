"""Find the rules whose order matters: those that end a packet's way through the table, such as ACCEPT, and NOTRACK."""

from __future__ import annotations

from collections.abc import Iterator

from meshnet.core.model.text import split_tokens
from meshnet.core.rules.iptables.saved import SavedRule, SavedTable

_NON_TERMINATING_NAMES = """
AUDIT CHECKSUM CLASSIFY CONNMARK CONNSECMARK CT DSCP ECN HL HMARK IDLETIMER LED LOG MARK NFLOG NOTRACK RATEEST SECMARK
SET TCPMSS TCPOPTSTRIP TEE TOS TRACE TTL ULOG
"""
NON_TERMINATING_TARGETS = frozenset(_NON_TERMINATING_NAMES.split())
"""Targets that continue with the next rule (iptables-extensions(8)). All others are assumed to terminate."""


def terminating_rules(table: SavedTable, hook: str) -> Iterator[tuple[int, SavedRule]]:
    """Yield ``(1-based position, rule)`` for each rule in the built-in chain ``hook`` that may terminate.

    Multi-line rules cannot be parsed reliably and are assumed to terminate.
    """
    chain_terminates = _classify_chains(table)
    position = 0
    for rule in table.rules:
        if rule.chain == hook:
            position += 1
            is_goto, target = _parse_target(rule)
            # Both RETURN and a goto skip the rest of a built-in chain.
            if rule.is_multiline or is_goto or target == "RETURN" or _may_terminate(target, chain_terminates):
                yield position, rule


def untracking_rules(table: SavedTable, hook: str) -> Iterator[tuple[int, SavedRule]]:
    """Yield ``(1-based position, rule)`` for each rule in ``hook`` that is a NOTRACK, or leads to one."""

    def target_of(rule: SavedRule) -> str:
        _, target = _parse_target(rule)
        return "NOTRACK" if target == "CT" and "--notrack" in split_tokens(rule.text) else target

    callers: dict[str, set[str]] = {}
    for rule in table.rules:
        callers.setdefault(target_of(rule), set()).add(rule.chain)
    untracking = set()
    pending = ["NOTRACK"]
    while pending:
        untracking.add(target := pending.pop())
        pending += callers.pop(target, ())
    for position, rule in enumerate((rule for rule in table.rules if rule.chain == hook), 1):
        if target_of(rule) in untracking:
            yield position, rule


def _classify_chains(table: SavedTable) -> dict[str, bool]:
    """Map each user-defined chain to whether it may terminate, directly or through a chain it jumps to."""
    user_chains = [chain.name for chain in table.chains if chain.policy == "-"]  # only built-in chains have a policy
    chain_terminates = dict.fromkeys(user_chains, False)
    callers: dict[str, list[str]] = {}
    for rule in table.rules:
        if rule.chain in chain_terminates and not chain_terminates[rule.chain]:
            _, target = _parse_target(rule)
            callers.setdefault(target, []).append(rule.chain)
            # A rule with line breaks cannot be parsed reliably, so assume that it terminates.
            chain_terminates[rule.chain] = rule.is_multiline or _may_terminate(target, chain_terminates)
    # If a chain may terminate, so may every chain that jumps to it.
    pending = [chain for chain, terminates in chain_terminates.items() if terminates]
    while pending:
        callee = pending.pop()
        for caller in callers.pop(callee, ()):
            if not chain_terminates[caller]:
                chain_terminates[caller] = True
                pending.append(caller)
    return chain_terminates


def _may_terminate(target: str, chain_terminates: dict[str, bool]) -> bool:
    """Return whether a target, or the user-defined chain of that name, may terminate."""
    if target in chain_terminates:
        return chain_terminates[target]
    return target not in NON_TERMINATING_TARGETS and target not in ("", "RETURN")


def _parse_target(rule: SavedRule) -> tuple[bool, str]:
    """Return whether the rule uses ``-g`` (goto), and the name of its target. The name is "" if there is none."""
    tokens = split_tokens(rule.text)
    for option in ("-g", "-j"):
        if option in tokens[:-1]:
            return option == "-g", tokens[tokens.index(option) + 1]
    return False, ""
