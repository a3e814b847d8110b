"""Separate meshnet's iptables rules from foreign ones, which other programs created.

meshnet's chains are recognised by their name prefix. Its rules in built-in chains, called entries, are recognised by
their comment or by the chain they jump to.
"""

from __future__ import annotations

from meshnet.model.names import (
    AMBIENT_NODE_CHAIN,
    AMBIENT_POD_CHAIN,
    CHAIN_PREFIX,
    COMMENT_PREFIX,
    DNS_PORT,
    ISTIO_PREFIX,
)
from meshnet.model.plan import ChainText, EarlierRule, EntryText, Observed, Plan, TableText
from meshnet.model.text import MAX_DISPLAY_LENGTH, UNRECOGNISED_MARKER, printable
from meshnet.rules import saved

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Container, Iterator, Mapping

    from meshnet.model.cidr import Family
    from meshnet.rules.saved import SavedRule, SavedTable

HOOKS = ("PREROUTING", "OUTPUT")
DNS_PROXY_PORT_MATCH = f"--sport {DNS_PORT} "


def find_managed_rules(
    tables: Mapping[tuple[str, Family], tuple[SavedTable, ...]], planned: Container[str], adopting: bool
) -> Observed:
    """Return meshnet's chains and entries in ``tables``, plus the foreign rules that precede the entries.

    ``tables`` is keyed by (backend, family). ``planned`` holds entries that meshnet generated, which don't need
    parsing. With ``adopting``, rules left by istio-iptables count as meshnet's.
    """
    managed_tables: list[TableText] = []
    unshared: set[tuple[Family, str]] = set()
    earlier: list[EarlierRule] = []
    notices: list[str] = []
    for (backend, family), table in ((key, table) for key, parsed in tables.items() for table in parsed):
        managed, lookalikes = _managed_part(backend, family, table, planned, adopting)
        if managed.chains or managed.entries:
            managed_tables.append(managed)
        earlier += _earlier_rules(managed, table)
        if backend == "iptables-nft" and _is_unshared(managed, table):
            unshared.add((family, table.name))
        if lookalikes:
            rule = printable(f"-A {lookalikes[0].chain} {lookalikes[0].text}", MAX_DISPLAY_LENGTH)
            suffix = f" and {len(lookalikes) - 1} more" if len(lookalikes) > 1 else ""
            notices.append(
                f"IPv{family} {table.name} table: ignoring a rule that refers to meshnet but was not created by it: "
                f"{rule}{suffix}"
            )
    return Observed(
        Plan(tuple(managed_tables)), frozenset(unshared), earlier_rules=tuple(earlier), notices=tuple(notices)
    )


def _managed_part(
    backend: str, family: Family, table: SavedTable, planned: Container[str], adopting: bool
) -> tuple[TableText, list[SavedRule]]:
    """Return (meshnet's part of a table, lookalike rules).

    A lookalike has meshnet's comment or jumps to one of its chains, but contains text that meshnet never generates.
    ``planned`` holds entries that are known to be genuine. With ``adopting``, rules left by istio-iptables count as
    meshnet's.
    """
    uses_istio_profile = _uses_istio_profile(table)
    adopted: frozenset[tuple[str, str]] = frozenset()
    if is_adopted := adopting and not uses_istio_profile and _has_istio_iptables_rules(table):
        from meshnet.reconciler.leftovers import find_istio_rules

        adopted = find_istio_rules(table, family)
    prefixes = (CHAIN_PREFIX, ISTIO_PREFIX) if uses_istio_profile or is_adopted else (CHAIN_PREFIX,)
    rules: dict[str, list[str]] = {
        chain.name: []
        for chain in table.chains
        if chain.policy == "-" and chain.name.startswith(prefixes) and saved.is_safe_chain_name(chain.name)
    }
    entries: list[EntryText] = []
    lookalikes: list[SavedRule] = []
    chain_lengths: dict[str, int] = {}
    for rule in table.rules:
        if rule.chain in rules:
            is_malformed = rule.is_multiline or not rule.text.isprintable()
            rules[rule.chain].append(
                f"{UNRECOGNISED_MARKER} {printable(rule.text, MAX_DISPLAY_LENGTH)})" if is_malformed else rule.text
            )
            continue
        position = chain_lengths[rule.chain] = chain_lengths.get(rule.chain, 0) + 1
        if _is_entry(rule.text, prefixes) or (rule.chain, rule.text) in adopted:
            text = rule.text if rule.text in planned else _safe_rule_text(rule, family)
            if text and saved.is_safe_chain_name(rule.chain):
                entries.append(EntryText(rule.chain, text, position))  # type: ignore[arg-type]
            else:
                lookalikes.append(rule)
    chains = tuple(ChainText(name, tuple(texts)) for name, texts in rules.items())
    return TableText(family, table.name, chains, tuple(entries), backend), lookalikes  # type: ignore[arg-type]


def _safe_rule_text(rule: SavedRule, family: Family) -> str:
    """Return the rule as text that is safe to pass back to iptables, or "" if that isn't possible."""
    from meshnet.render.rewrite import requote_iptables_rule  # imported lazily because it loads every extension

    return requote_iptables_rule(rule.text, family)


def _earlier_rules(managed: TableText, table: SavedTable) -> Iterator[EarlierRule]:
    """Yield the foreign rules in built-in chains that could stop a packet before it reaches meshnet's entries."""
    for hook in HOOKS:
        positions = {entry.position for entry in managed.entries if entry.hook == hook}
        if positions and max(positions) > len(positions):  # at least one foreign rule precedes an entry
            from meshnet.rules.terminating import terminating_rules

            for position, rule in terminating_rules(table, hook):
                if position < max(positions) and position not in positions:
                    text = printable(rule.text, MAX_DISPLAY_LENGTH)
                    yield EarlierRule(managed.backend, managed.family, table.name, hook, position, text)


def _is_unshared(managed: TableText, table: SavedTable) -> bool:
    """Return whether a table has no foreign rules, no foreign chains and no policy other than ACCEPT."""
    rule_count = sum(len(chain.rules) for chain in managed.chains) + len(managed.entries)
    policies = [chain.policy for chain in table.chains]  # "-" for a user-defined chain
    return (
        len(table.rules) == rule_count and policies.count("-") == len(managed.chains) and {*policies} <= {"-", "ACCEPT"}
    )


def _has_istio_iptables_rules(table: SavedTable) -> bool:
    """Return whether istio-iptables has written to a table.

    Istio's ambient mode doesn't count. It uses some of the same chain names, but its agent removes its own chains.
    """
    istio_chains = [chain.name for chain in table.chains if chain.name.startswith(ISTIO_PREFIX)]
    # Older releases created no chains in the raw table, so look for a rule with the DNS proxy's port.
    if not istio_chains and table.name == "raw":
        return any(rule.chain == "OUTPUT" and DNS_PROXY_PORT_MATCH in rule.text for rule in table.rules)
    return bool(istio_chains) and AMBIENT_POD_CHAIN not in istio_chains and AMBIENT_NODE_CHAIN not in istio_chains


def _uses_istio_profile(table: SavedTable) -> bool:
    """Return whether a table's ``ISTIO_`` chains were created by meshnet's istio profile, not by istio-iptables."""
    return any(
        COMMENT_PREFIX in rule.text
        and saved.extract_comment(rule.text).startswith(COMMENT_PREFIX)
        and (rule.chain.startswith(ISTIO_PREFIX) or saved.extract_target(rule.text).startswith(ISTIO_PREFIX))
        for rule in table.rules
    )


def _is_entry(rule: str, prefixes: tuple[str, ...]) -> bool:
    """Return whether a rule has meshnet's comment, or jumps to a chain whose name starts with one of ``prefixes``."""
    if COMMENT_PREFIX in rule and saved.extract_comment(rule).startswith(COMMENT_PREFIX):
        return True
    return any(prefix in rule for prefix in prefixes) and saved.extract_target(rule).startswith(prefixes)
