"""Name other programs' NOTRACK rules that the proxy's conntrack zone can cancel on an iptables backend.

Of a zone and a NOTRACK, the first decides, and iptables can't place meshnet's rule after another table. In meshnet's
own raw table, a ``Host``'s rule is the last one, but an ``Interception``'s is among the first.

If the zone comes first, the proxy's datagrams are tracked but their replies aren't, so a flow that NAT changes loses
its replies. The nftables backend avoids that by setting the zone right before conntrack, at priority -201.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import dropwhile

from meshnet.checks.mark_conflicts import MAX_WARNINGS, rules_in_other_tables
from meshnet.core.model.hooks import CONNTRACK_PRIORITY, PRIORITIES, BaseChain
from meshnet.core.model.text import printable
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.protocol import UDP, Protocol
from meshnet.core.rules.extensions.track import Track
from meshnet.core.rules.ruleset import Chain, Rule, RuleSet, Table
from meshnet.core.rules.walk import ChainWalker, Conditions, branches, jump_targets
from meshnet.diagnosis.subject import LoadedRules


def notrack_conflicts(loaded: LoadedRules) -> list[str]:
    """Return a warning for each such rule."""
    conflicts = dict.fromkeys(conflict for rules in loaded.rules for conflict in _conflicts(rules))
    return [
        f"the rule `{printable(text, 300)}` in the table {printable(table)} may come too late for the proxy's own UDP, "
        "which this backend then tracks anyway. A flow that NAT changes would lose its replies. Use --backend nftables"
        for table, text in list(conflicts)[:MAX_WARNINGS]
    ]


def _conflicts(rules: RuleSet) -> Iterator[tuple[str, str]]:
    zoning = [table for table in rules.tables if any(map(_sets_proxy_zone, table.chains))]
    later = [(table.name, rule) for table in zoning for rule in _rules_after_the_zone(table)]
    if zoning:
        for name, rule in (*later, *rules_in_other_tables(rules, _may_follow_the_zone, _may_be_udp)):
            if _may_untrack_udp(rule):
                yield name, rule.display_text


def _sets_proxy_zone(chain: Chain) -> bool:
    return any(rule.id and isinstance(rule.target, Track) and rule.target.is_proxy_zone for rule in chain.rules)


def _rules_after_the_zone(table: Table) -> Iterator[Rule]:
    """Yield the rules of meshnet's raw table that a datagram can meet after the jump that leads to its zone."""
    output = table.chain("OUTPUT")
    if output is None:
        return
    zones = {chain.name for chain in table.chains if _sets_proxy_zone(chain)}
    from_zone = tuple(dropwhile(lambda rule: zones.isdisjoint(jump_targets(rule)), output.rules))
    walker = ChainWalker(table, lambda conditions, _: _may_be_udp(conditions))
    for chain in walker.from_chains([replace(output, rules=from_zone)]):
        yield from chain.rules


def _may_follow_the_zone(base: BaseChain) -> bool:
    return base.hook == "OUTPUT" and PRIORITIES["raw"] <= base.priority <= CONNTRACK_PRIORITY


def _may_untrack_udp(rule: Rule) -> bool:
    untracked = (conditions for conditions, target in branches(rule) if isinstance(target, Track) and target.notrack)
    return any(map(_may_be_udp, untracked))


def _may_be_udp(conditions: Conditions) -> bool:
    (udp,) = UDP.numbers
    return all((udp in match.numbers) != match.negated for match in conditions if isinstance(match, Protocol))
