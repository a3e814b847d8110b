"""Rules of iptables in a namespace, sorted into ours and others'.

A chain is ours by its prefix, a rule in a built-in chain by its comment or by the chain that it leads to.
"""

from __future__ import annotations

from meshnet.model.names import (
    AMBIENT_NODE,
    AMBIENT_POD,
    CHAIN_PREFIX,
    COMMENT_PREFIX,
    DNS_PORT,
    ISTIO_PREFIX,
)
from meshnet.model.plan import ChainText, EarlierRule, EntryText, Observed, Plan, TableText
from meshnet.model.text import MAX_DISPLAY_LENGTH, UNKNOWN, printable
from meshnet.rules import saved

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Container, Iterator, Mapping

    from meshnet.model.cidr import Family
    from meshnet.rules.saved import SavedRule, SavedTable

HOOKS = ("PREROUTING", "OUTPUT")
EARLIER_DNS = f"--sport {DNS_PORT} "


def own_rules(
    tables: Mapping[tuple[str, Family], tuple[SavedTable, ...]], planned: Container[str], adopting: bool
) -> Observed:
    """Return what is ours in the tables of each backend and family. The arguments are those of ``observe``."""
    own: list[TableText] = []
    unshared: set[tuple[Family, str]] = set()
    earlier: list[EarlierRule] = []
    notices: list[str] = []
    for (backend, family), table in ((key, table) for key, parsed in tables.items() for table in parsed):
        own_table, lookalikes = _own_part(backend, family, table, planned, adopting)
        if own_table.chains or own_table.entries:
            own.append(own_table)
        earlier += _earlier_rules(own_table, table)
        if backend == "iptables-nft" and _is_unshared(own_table, table):
            unshared.add((family, table.name))
        if lookalikes:
            rule = printable(f"-A {lookalikes[0].chain} {lookalikes[0].text}", MAX_DISPLAY_LENGTH)
            more = f" and {len(lookalikes) - 1} more" if len(lookalikes) > 1 else ""
            notices.append(f"IPv{family} {table.name}: left alone, since meshnet writes no such rule: {rule}{more}")
    return Observed(Plan(tuple(own)), frozenset(unshared), earlier_rules=tuple(earlier), notices=tuple(notices))


def _own_part(
    backend: str, family: Family, table: SavedTable, planned: Container[str], adopting: bool
) -> tuple[TableText, list[SavedRule]]:
    """Return what is ours in a table, and rules that look like ours but have words that meshnet never writes."""
    has_own_istio = _has_own_istio(table)
    adopted: frozenset[tuple[str, str]] = frozenset()
    if is_adopted := adopting and not has_own_istio and _is_of_istio(table):
        from meshnet.reconciler.leftovers import left_by_istio

        adopted = left_by_istio(table, family)
    prefixes = (CHAIN_PREFIX, ISTIO_PREFIX) if has_own_istio or is_adopted else (CHAIN_PREFIX,)
    rules: dict[str, list[str]] = {
        chain.name: []
        for chain in table.chains
        if chain.policy == "-" and chain.name.startswith(prefixes) and saved.is_safe_chain_name(chain.name)
    }
    entries: list[EntryText] = []
    lookalikes: list[SavedRule] = []
    lengths: dict[str, int] = {}
    for rule in table.rules:
        if rule.chain in rules:
            is_strange = rule.is_multiline or not rule.text.isprintable()
            rules[rule.chain].append(
                f"{UNKNOWN} {printable(rule.text, MAX_DISPLAY_LENGTH)})" if is_strange else rule.text
            )
            continue
        position = lengths[rule.chain] = lengths.get(rule.chain, 0) + 1
        if _is_entry(rule.text, prefixes) or (rule.chain, rule.text) in adopted:
            text = rule.text if rule.text in planned else _plain_words(rule, family)
            if text and saved.is_safe_chain_name(rule.chain):
                entries.append(EntryText(rule.chain, text, position))  # type: ignore[arg-type]
            else:
                lookalikes.append(rule)
    chains = tuple(ChainText(name, tuple(texts)) for name, texts in rules.items())
    return TableText(family, table.name, chains, tuple(entries), backend), lookalikes  # type: ignore[arg-type]


def _plain_words(rule: SavedRule, family: Family) -> str:
    from meshnet.render.rewrite import requote_iptables_rule  # which loads all extensions

    return requote_iptables_rule(rule.text, family)


def _earlier_rules(own: TableText, table: SavedTable) -> Iterator[EarlierRule]:
    """Yield others' rules that stand before the last one of ours in a built-in chain, and can end a packet's way."""
    for hook in HOOKS:
        positions = {entry.position for entry in own.entries if entry.hook == hook}
        if positions and max(positions) > len(positions):
            from meshnet.rules.terminating import terminating_rules

            for position, rule in terminating_rules(table, hook):
                if position < max(positions) and position not in positions:
                    text = printable(rule.text, MAX_DISPLAY_LENGTH)
                    yield EarlierRule(own.backend, own.family, table.name, hook, position, text)


def _is_unshared(own: TableText, table: SavedTable) -> bool:
    """Whether nobody else has a rule, a chain or a policy in a table."""
    rules = sum(len(chain.rules) for chain in own.chains) + len(own.entries)
    policies = [chain.policy for chain in table.chains]
    return len(table.rules) == rules and policies.count("-") == len(own.chains) and {*policies} <= {"-", "ACCEPT"}


def _is_of_istio(table: SavedTable) -> bool:
    """Whether a table has the chains of istio-iptables. Ambient mode uses some of the same names, and its agent removes
    them itself."""
    istio = [chain.name for chain in table.chains if chain.name.startswith(ISTIO_PREFIX)]
    if not istio and table.name == "raw":  # where earlier releases had no chain, but its DNS listener is named
        return any(rule.chain == "OUTPUT" and EARLIER_DNS in rule.text for rule in table.rules)
    return bool(istio) and AMBIENT_POD not in istio and AMBIENT_NODE not in istio


def _has_own_istio(table: SavedTable) -> bool:
    """Whether a table's ``ISTIO_`` chains are of profile istio, and not of an istio-iptables run."""
    return any(
        COMMENT_PREFIX in rule.text
        and saved.extract_comment(rule.text).startswith(COMMENT_PREFIX)
        and (rule.chain.startswith(ISTIO_PREFIX) or saved.extract_target(rule.text).startswith(ISTIO_PREFIX))
        for rule in table.rules
    )


def _is_entry(rule: str, prefixes: tuple[str, ...]) -> bool:
    """A rule outside of our chains is ours by its comment, or when all it does is to lead to one of our chains."""
    if COMMENT_PREFIX in rule and saved.extract_comment(rule).startswith(COMMENT_PREFIX):
        return True
    return any(prefix in rule for prefix in prefixes) and saved.extract_target(rule).startswith(prefixes)
