"""Program to the rules of iptables, in the words and the order in which iptables-save prints them.

A match with several values becomes one rule for each value, or one rule that looks into a set. A negated match with
several values becomes several matches of one rule.
"""

from __future__ import annotations

from meshnet.model.hooks import TABLES
from meshnet.model.names import rule_comment
from meshnet.model.plan import APPENDED, ChainText, EntryText, TableText
from meshnet.model.value import replace
from meshnet.rules.extensions.protocol import Protocol
from meshnet.rules.extensions.verdicts import Jump

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from meshnet.model.cidr import Family
    from meshnet.model.hooks import Hook, TableName
    from meshnet.model.ranges import Ranges
    from meshnet.render.ipset import SetRegistry
    from meshnet.rules.match import Match, Target
    from meshnet.rules.program import Program, SpecRule

MIN_SET_ENTRIES = 100
"""Entries from which a list is a set. Below, a rule for each costs a packet less than it can notice, and needs no
further tool."""


LOG_GROUP, LOG_SIZE, MAX_LOG_PREFIX_LENGTH = 1337, 20, 63
"""Of the rules that log, as istio-iptables has them (iptables-trace-logging), so that what reads there reads here. A
prefix of xt_NFLOG has 64 bytes with its end."""


def render(program: Program, sets: SetRegistry | None = None, *, traced: bool = False) -> tuple[TableText, ...]:
    """One text for each family and table that the program has chains in.

    With ``sets``, long lists are looked up there. ``traced``: before each rule stands one that logs its packets.
    """
    texts = _Texts(sets, traced)
    return tuple(
        table
        for family in program.families
        for name in TABLES
        if (table := _table(program, family, name, texts)) is not None
    )


def has_long_lists(program: Program) -> bool:
    """Whether a program has a match with entries enough for a set."""
    rules = [*program.rules(), *(entry.rule for entry in program.entries)]
    return any(len(getattr(match, "spans", ())) >= MIN_SET_ENTRIES for rule in rules for match in rule.matches)


class RuleContext:
    """What the matches of one rule are told (``rules.match.IptablesRule``)."""

    def __init__(self, family: Family, matches: Sequence[Match], sets: SetRegistry | None = None) -> None:
        self.family = family
        self.protocol = next((match.name for match in matches if isinstance(match, Protocol)), "")
        self._sets = sets

    def ipset_name(self, kind: str, spans: Ranges) -> str:
        if self._sets is None or len(spans) < MIN_SET_ENTRIES:
            return ""
        return self._sets.name_of(kind, self.family, spans)


def format_rules(
    matches: Sequence[Match], target: Target, comment: str, family: Family, sets: SetRegistry | None = None
) -> Iterator[str]:
    """The rules of iptables for some matches and a target, as they stand after ``-A CHAIN``."""
    rule = RuleContext(family, matches, sets)
    choices = [match.to_iptables(rule) for match in sorted(matches, key=lambda match: match.sort_order)]
    choices.sort(key=lambda words: words[0].startswith("-m set"))  # after what is part of every rule
    tail = [f'-m comment --comment "{comment}"'] if comment else []
    jump = "-g" if isinstance(target, Jump) and target.goto else "-j"
    if words := target.to_iptables(family):
        tail.append(f"{jump} {words}")
    ways: list[tuple[str, ...]] = [()]
    for choice in choices:
        ways = [(*way, one) for way in ways for one in choice]
    for way in ways:
        yield " ".join((*filter(None, way), *tail))


def render_rule(rule: SpecRule, family: Family, sets: SetRegistry | None = None) -> Iterator[str]:
    """The rules of iptables that one rule of the program becomes for one family."""
    return format_rules(rule.matches, rule.target, rule_comment(rule.id), family, sets)


class _Texts:
    """The texts of a program's rules; of a rule for both families they are the same, but where a family's address
    stands in its target."""

    def __init__(self, sets: SetRegistry | None, traced: bool) -> None:
        self._sets = sets
        self._traced = traced
        self._of_both: dict[int, tuple[str, ...]] = {}

    def of(self, rule: SpecRule, family: Family) -> tuple[str, ...]:
        if rule.family is not None or rule.target.differs_by_family:
            return self._written(rule, family)
        place = id(rule)  # it lives as long as the program, and to hash it costs more than to write it
        if place not in self._of_both:
            self._of_both[place] = self._written(rule, family)
        return self._of_both[place]

    def _written(self, rule: SpecRule, family: Family) -> tuple[str, ...]:
        texts = tuple(render_rule(rule, family, self._sets))
        if not self._traced:
            return texts
        from meshnet.rules.extensions.log import Log

        log = replace(rule, target=Log(rule.id[:MAX_LOG_PREFIX_LENGTH], LOG_GROUP, LOG_SIZE))
        return tuple(text for pair in zip(render_rule(log, family, self._sets), texts, strict=True) for text in pair)


def _table(program: Program, family: Family, table: TableName, texts: _Texts) -> TableText | None:
    chains = []
    called = _called(program, family, table)
    for chain in (chain for chain in program.chains if chain.table == table):
        rules = [rule for rule in chain.rules if rule.applies_to(family)]
        if rules or chain.name in called:
            chains.append(ChainText(chain.name, tuple(text for rule in rules for text in texts.of(rule, family))))
    entries = tuple(_entries(program, family, table, texts))
    return TableText(family, table, tuple(chains), entries) if chains or entries else None


def _called(program: Program, family: Family, table: TableName) -> set[str]:
    """The chains that a rule of this family leads to: they have to be there, with rules in them or not."""
    rules = [rule for chain in program.chains if chain.table == table for rule in chain.rules]
    rules += [entry.rule for entry in program.entries if entry.table == table]
    return {rule.target.chain for rule in rules if isinstance(rule.target, Jump) and rule.applies_to(family)}


def _entries(program: Program, family: Family, table: TableName, texts: _Texts) -> Iterator[EntryText]:
    """The rules in built-in chains; those that go first are numbered in their order, hook by hook."""
    places: dict[Hook, int] = {}
    for entry in program.entries:
        if entry.table != table or not entry.rule.applies_to(family):
            continue
        for text in texts.of(entry.rule, family):
            if entry.first:
                places[entry.hook] = places.get(entry.hook, 0) + 1
            yield EntryText(entry.hook, text, places[entry.hook] if entry.first else APPENDED)
