"""Name other programs' rules that can undo the packet marks of a ``Host`` spec on an iptables backend.

meshnet overrules such rules in its own tables. Another table runs at the same priority, and may come later.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from meshnet.core.model.hooks import BUILT_IN_CHAINS, BaseChain
from meshnet.core.model.marks import FULL_MASK
from meshnet.core.model.names import COMMENT_PREFIX, MARK_MASK
from meshnet.core.model.text import printable
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.connmark import RestoreMark
from meshnet.core.rules.extensions.mark import SetMark
from meshnet.core.rules.extensions.sockets import HasSocket
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.extensions.unknown import UnknownTarget
from meshnet.core.rules.match import Target
from meshnet.core.rules.nftables.arithmetic import ComputeMark
from meshnet.core.rules.ruleset import Chain, Rule, RuleSet
from meshnet.core.rules.walk import ChainWalker, Conditions, targets
from meshnet.diagnosis.subject import LoadedRules

MANGLE_PRIORITY = -150
MAX_WARNINGS = 5


def mark_conflicts(loaded: LoadedRules) -> list[str]:
    conflicts = dict.fromkeys(conflict for rules in loaded.rules for conflict in _conflicts(rules))
    return [
        f"the rule `{printable(text, 300)}` in the table {printable(table)} can overwrite meshnet's packet mark, and "
        "this backend can't overrule it. Proxied connections would then hang. Use --backend nftables"
        for table, text in list(conflicts)[:MAX_WARNINGS]
    ]


def _conflicts(rules: RuleSet) -> Iterator[tuple[str, str]]:
    if not any(rule.id.has_pass("late") for rule in rules.rules()):
        return  # the specs route nothing by a mark
    for table, rule in rules_in_other_tables(rules, _decides_route):
        if _overwrites_mark(rule):
            yield table, rule.display_text


def rules_in_other_tables(
    rules: RuleSet, selects: Callable[[BaseChain], bool], may_hold: Callable[[Conditions], bool] = lambda _: True
) -> Iterator[tuple[str, Rule]]:
    """Yield each rule that the selected base chains lead to, with its table's name. Skip chains that meshnet uses.

    A jump is followed only if its conditions ``may_hold``.
    """
    for table in rules.tables:
        if any(_is_own(rule) for chain in table.chains for rule in chain.rules):
            table = replace(table, chains=tuple(filter(_is_foreign, table.chains)))
        chains = ChainWalker(table, lambda conditions, _: may_hold(conditions)).from_hooks(selects)
        yield from ((table.name, rule) for chain in chains for rule in chain.rules)


def _is_foreign(chain: Chain) -> bool:
    """Return whether meshnet can't overrule a chain of its table. nft can add base chains beside the built-in ones."""
    return chain.name not in BUILT_IN_CHAINS["mangle"] and not any(map(_is_own, chain.rules))


def _decides_route(base: BaseChain) -> bool:
    """Return whether a packet can meet this chain after meshnet's, and before its route is looked up."""
    if base.devices or base.priority < MANGLE_PRIORITY:
        return False
    return base.hook == "PREROUTING" or (base.hook, base.kind) == ("OUTPUT", "route")


def _overwrites_mark(rule: Rule) -> bool:
    copies_socket_mark = any(isinstance(match, HasSocket) and match.restore_mark for match in rule.matches)
    return copies_socket_mark or any(bits & MARK_MASK for bits in map(_written_bits, targets(rule)))


def _written_bits(target: Target) -> int:
    """Return the bits of the packet mark that a target may change."""
    match target:
        case SetMark(number=number, mask=mask) | Tproxy(mark=number, mask=mask, marks_first=True):
            return number | mask
        case RestoreMark(packet_mask=packet_mask, connection_mask=connection_mask):
            return packet_mask | connection_mask
        case ComputeMark():
            return target.packet_mask
        case UnknownTarget(tokens=tokens) if _sets_packet_mark(tokens):
            return FULL_MASK
    return 0


def _sets_packet_mark(tokens: tuple[str, ...]) -> bool:
    """Return whether a statement that meshnet can't evaluate assigns the mark, for example from a hash."""
    triples = zip(("", *tokens), tokens, tokens[1:], strict=False)
    assigns = any(owner != "ct" and (field, verb) == ("mark", "set") for owner, field, verb in triples)
    return assigns or tokens[0] == "HMARK"


def _is_own(rule: Rule) -> bool:
    return rule.comment.startswith(COMMENT_PREFIX)
