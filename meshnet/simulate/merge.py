"""Rules that differ only in one block of addresses or range of ports, as one rule about all of them.

A thousand exclusions are a thousand rules that all ask one question. Asked one by one they split the header space into
a thousand and one classes; asked as one they split it in two.
"""

from __future__ import annotations

from meshnet.model.value import replace
from meshnet.rules.extensions.addresses import Address
from meshnet.rules.extensions.ports import Port
from meshnet.rules.extensions.reject import Reject
from meshnet.rules.extensions.verdicts import Accept, Drop, Return
from meshnet.rules.ruleset import Rule, RuleSet

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from meshnet.rules.match import Match

MIN_RUN_LENGTH = 3
"""Below this many, merging saves nothing."""


def merge_similar_rules(held: RuleSet, fewest: int = MIN_RUN_LENGTH) -> RuleSet:
    """The rule set with runs of at least ``fewest`` like rules as one each, which has the line of the first one."""
    return replace(
        held,
        tables=tuple(
            replace(
                table,
                chains=tuple(replace(chain, rules=tuple(_rules(chain.rules, fewest))) for chain in table.chains),
            )
            for table in held.tables
        ),
    )


def split_mergeable_match(rule: Rule) -> tuple[tuple[Match, ...], Address | Port | None]:
    """A rule's other matches, and the last one about addresses or ports if no later rule is asked after this one, so
    that it makes no difference which of two like rules fits."""
    if isinstance(rule.target, (Accept, Drop, Reject, Return)):
        for place in range(len(rule.matches) - 1, -1, -1):
            item = rule.matches[place]
            if isinstance(item, (Address, Port)) and not item.negated:
                return (*rule.matches[:place], *rule.matches[place + 1 :]), item
    return rule.matches, None


def _rules(rules: tuple[Rule, ...], fewest: int) -> Iterator[Rule]:
    run: list[tuple[Rule, Address | Port]] = []
    key: object = None
    for rule in rules:
        rest, varying = split_mergeable_match(rule)
        mine = None if varying is None else (rest, type(varying), varying.side, rule.target)
        if mine is None or mine != key:
            yield from _one(run, fewest)
            run, key = [], mine
        if varying is None:
            yield rule
        else:
            run.append((rule, varying))
    yield from _one(run, fewest)


def _one(run: list[tuple[Rule, Address | Port]], fewest: int) -> Iterator[Rule]:
    if len(run) < fewest or len(run) < 2:
        yield from (rule for rule, _ in run)
        return
    first, varying = run[0]
    rest, _ = split_mergeable_match(first)
    spans = tuple(span for _, item in run for span in item.spans)
    yield replace(first, matches=(*rest, replace(varying, spans=spans)))
