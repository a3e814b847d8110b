"""Which rules can end a packet's way through a table, so that what comes after them isn't asked."""

from __future__ import annotations

from meshnet.model.text import split_tokens

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from meshnet.rules.saved import SavedRule, SavedTable

_GOING_ON = """
AUDIT CHECKSUM CLASSIFY CONNMARK CONNSECMARK CT DSCP ECN HL HMARK IDLETIMER LED LOG MARK NFLOG NOTRACK RATEEST SECMARK
SET TCPMSS TCPOPTSTRIP TEE TOS TRACE TTL ULOG
"""
NON_TERMINATING_TARGETS = frozenset(_GOING_ON.split())
"""Targets after which the next rule is asked (iptables-extensions(8)). Any other one counts as an end."""


def terminating_rules(table: SavedTable, hook: str) -> Iterator[tuple[int, SavedRule]]:
    """The rules of a built-in chain that can end a packet's way, with their places from 1."""
    chains = _chains(table)
    place = 0
    for rule in table.rules:
        if rule.chain == hook:
            place += 1
            goto, target = _target(rule)
            # Whoever returns from a built-in chain, or from one that was gone to, leaves it.
            if rule.is_multiline or goto or target == "RETURN" or _ends(target, chains):
                yield place, rule


def _chains(table: SavedTable) -> dict[str, bool]:
    """The chains of users, and whether a packet may not come back from one."""
    chains = {chain.name: False for chain in table.chains if chain.policy == "-"}
    callers: dict[str, list[str]] = {}
    for rule in table.rules:
        if rule.chain in chains and not chains[rule.chain]:
            _, target = _target(rule)
            callers.setdefault(target, []).append(rule.chain)
            chains[rule.chain] = rule.is_multiline or _ends(target, chains)
    waiting = [chain for chain, ends in chains.items() if ends]
    while waiting:
        for caller in callers.pop(waiting.pop(), ()):
            if not chains[caller]:
                chains[caller] = True
                waiting.append(caller)
    return chains


def _ends(target: str, chains: dict[str, bool]) -> bool:
    if target in chains:
        return chains[target]
    return target not in NON_TERMINATING_TARGETS and target not in ("", "RETURN")


def _target(rule: SavedRule) -> tuple[bool, str]:
    """Whether a rule goes to its chain without a way back, and its target; empty for a rule that only counts."""
    words = split_tokens(rule.text)
    for option in ("-g", "-j"):
        if option in words[:-1]:
            return option == "-g", words[words.index(option) + 1]
    return False, ""
