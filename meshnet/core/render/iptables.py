"""Render a Program (a compiled spec) as iptables rules, exactly as iptables-save would print them.

A match with several values becomes one rule per value, or a single rule that uses an ipset. A negated match keeps all
its values in one rule.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from meshnet.core.model.cidr import Family
from meshnet.core.model.hooks import TABLES, Hook, TableName
from meshnet.core.model.names import rule_comment
from meshnet.core.model.plan import APPENDED, ChainText, EntryText, TableText
from meshnet.core.model.plan import MIN_SET_ENTRIES as MIN_SET_ENTRIES
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.protocol import Protocol
from meshnet.core.rules.extensions.verdicts import Jump
from meshnet.core.rules.match import Match, Target
from meshnet.core.rules.program import Program, SpecRule

if TYPE_CHECKING:
    from meshnet.core.model.ranges import Ranges
    from meshnet.core.render.ipset import SetRegistry

# The NFLOG settings of istio-iptables' --iptables-trace-logging, so that the same log readers work. xt_NFLOG limits the
# prefix to 64 bytes, including the terminating NUL.
LOG_GROUP = 1337
LOG_SIZE = 20
MAX_LOG_PREFIX_LENGTH = 63

MIN_REPEATED_ENTRIES = 8


def render(program: Program, sets: SetRegistry | None = None, *, traced: bool = False) -> tuple[TableText, ...]:
    """Render each table that the program uses, once per IP family.

    If ``sets`` is given, long lists become ipsets and are registered there. If ``traced`` is true, each rule is
    preceded by a rule that logs the same packets.
    """
    renderer = _RuleRenderer(sets, traced)
    return tuple(
        table
        for family in program.families
        for name in TABLES
        if (table := _render_table(program, family, name, renderer)) is not None
    )


def has_long_lists(program: Program) -> bool:
    """Return whether any match in the program lists enough addresses or ports to need an ipset."""
    rules = [*program.rules(), *(entry.rule for entry in program.entries)]
    return any(len(getattr(match, "ranges", ())) >= min_set_entries(rule) for rule in rules for match in rule.matches)


def min_set_entries(rule: SpecRule) -> int:
    """Return the length from which a rule's lists become ipsets."""
    return MIN_REPEATED_ENTRIES if rule.prefers_sets else MIN_SET_ENTRIES


class RuleContext:
    """Information about the current rule, passed to ``Match.to_iptables``."""

    def __init__(
        self,
        family: Family,
        matches: Sequence[Match],
        sets: SetRegistry | None = None,
        min_entries: int = MIN_SET_ENTRIES,
    ) -> None:
        self._min_entries = min_entries
        self.family = family
        self.protocol = next((match.name for match in matches if isinstance(match, Protocol)), "")
        self._sets = sets

    def ipset_name(self, set_type: str, ranges: Ranges) -> str:
        """Return the name of an ipset for ``ranges``, or "" if ipsets are disabled or there are too few ranges."""
        if self._sets is None or len(ranges) < self._min_entries:
            return ""
        return self._sets.ensure_set(set_type, self.family, ranges, self._min_entries)


def format_rules(
    matches: Sequence[Match],
    target: Target,
    comment: str,
    family: Family,
    sets: SetRegistry | None = None,
    min_entries: int = MIN_SET_ENTRIES,
) -> Iterator[str]:
    """Yield the rule texts (without ``-A CHAIN``) for these matches and this target.

    There is one rule per combination of values. For example, two interfaces and three CIDRs give six rules.
    """
    context = RuleContext(family, matches, sets, min_entries)
    rendered_matches = [match.to_iptables(context) for match in sorted(matches, key=lambda match: match.sort_order)]
    # Move ipset lookups to the end, because iptables-save prints them after options such as -p and -i.
    rendered_matches.sort(key=lambda alternatives: alternatives[0].startswith("-m set"))
    suffix = [f'-m comment --comment "{comment}"'] if comment else []
    jump = "-g" if isinstance(target, Jump) and target.goto else target.iptables_flag
    if target_text := target.to_iptables(family):
        suffix.append(f"{jump} {target_text}")
    combinations: list[tuple[str, ...]] = [()]
    for alternatives in rendered_matches:
        combinations = [(*options, alternative) for options in combinations for alternative in alternatives]
    for options in combinations:
        yield " ".join((*filter(None, options), *suffix))


def render_rule(rule: SpecRule, family: Family, sets: SetRegistry | None = None) -> Iterator[str]:
    """Yield the iptables rules for one program rule and one IP family."""
    return format_rules(rule.matches, rule.target, rule_comment(rule.id), family, sets, min_set_entries(rule))


class _RuleRenderer:
    """Renders program rules, caching those whose text is the same for IPv4 and IPv6."""

    def __init__(self, sets: SetRegistry | None, traced: bool) -> None:
        """If ``sets`` is given, long lists become ipsets. ``traced`` adds a logging rule before each rule."""
        self._sets = sets
        self._traced = traced
        self._cache: dict[int, tuple[str, ...]] = {}

    def render(self, rule: SpecRule, family: Family) -> tuple[str, ...]:
        """Return the iptables rules for a program rule, from the cache if possible."""
        if rule.family is not None or rule.target.differs_by_family:
            return self._render_uncached(rule, family)
        key = id(rule)  # faster than hashing, and safe because the rule outlives this cache
        if key not in self._cache:
            self._cache[key] = self._render_uncached(rule, family)
        return self._cache[key]

    def _render_uncached(self, rule: SpecRule, family: Family) -> tuple[str, ...]:
        """Return the iptables rules for a program rule. If tracing is on, an NFLOG rule precedes each one."""
        texts = tuple(render_rule(rule, family, self._sets))
        if not self._traced:
            return texts
        from meshnet.core.rules.extensions.log import Log

        log_rule = replace(rule, target=Log(rule.id[:MAX_LOG_PREFIX_LENGTH], LOG_GROUP, LOG_SIZE))
        log_texts = render_rule(log_rule, family, self._sets)
        return tuple(text for pair in zip(log_texts, texts, strict=True) for text in pair)


def _render_table(program: Program, family: Family, table: TableName, renderer: _RuleRenderer) -> TableText | None:
    """Render one table for one IP family, or return None if it would be empty.

    An empty chain is kept only if a rule jumps to it.
    """
    chains = []
    jump_targets = _jump_targets(program, family, table)
    for chain in (chain for chain in program.chains if chain.table == table):
        rules = [rule for rule in chain.rules if rule.applies_to(family)]
        if rules or chain.name in jump_targets:
            chains.append(
                ChainText(chain.name, tuple(text for rule in rules for text in renderer.render(rule, family)))
            )
    builtin_chain_rules = tuple(_render_builtin_chain_rules(program, family, table, renderer))
    return TableText(family, table, tuple(chains), builtin_chain_rules) if chains or builtin_chain_rules else None


def _jump_targets(program: Program, family: Family, table: TableName) -> set[str]:
    """Return the names of the chains that this table's rules jump to in this IP family."""
    rules = [rule for chain in program.chains if chain.table == table for rule in chain.rules]
    rules += [entry.rule for entry in program.entries if entry.table == table]  # the rules in built-in chains
    return {rule.target.chain for rule in rules if isinstance(rule.target, Jump) and rule.applies_to(family)}


def _render_builtin_chain_rules(
    program: Program, family: Family, table: TableName, renderer: _RuleRenderer
) -> Iterator[EntryText]:
    """Yield the rules for built-in chains, each with its 1-based insert position or ``APPENDED``."""
    positions: dict[Hook, int] = {}
    for entry in program.entries:
        if entry.table != table or not entry.rule.applies_to(family):
            continue
        for text in renderer.render(entry.rule, family):
            if entry.first:  # insert at the top of the chain
                positions[entry.hook] = positions.get(entry.hook, 0) + 1
                yield EntryText(entry.hook, text, positions[entry.hook])
            else:
                yield EntryText(entry.hook, text, APPENDED)
