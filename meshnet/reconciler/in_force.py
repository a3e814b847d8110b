"""The rules that are in force in a namespace: iptables' of either variant, and meshnet's and Istio's of nftables.

Other tables of nftables are named and not looked at.
"""

from __future__ import annotations

from meshnet.kernel import detect, nft_table
from meshnet.model.names import COMMENT_PREFIX, ISTIO_TABLES
from meshnet.model.text import printable
from meshnet.model.value import value
from meshnet.reconciler.nft_observe import NOT_READ, list_tables
from meshnet.rules.iptables import hidden_tables, parse_iptables
from meshnet.rules.nft_ruleset import rule_numbers, to_rule_sets
from meshnet.rules.ruleset import RuleSet, merge_by_family
from meshnet.simulate.chains import find_priority_ties, validate_rules

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from meshnet.kernel.detect import FamilyState
    from meshnet.kernel.netns import Namespace
    from meshnet.model.cidr import Family
    from meshnet.rules.nftables import ListedTable


@value
class InForce:
    """``rules`` are those that can be followed. ``unordered`` says for each family where more are in force, since no
    text tells what comes first. ``intercepting`` is how many rules of a mesh each backend holds, by family; ``tables``
    are meshnet's and Istio's of nftables, ``unread`` the names of others' tables, and ``legacy`` is whether there are
    rules in iptables-legacy."""

    rules: tuple[RuleSet, ...]
    notes: tuple[str, ...]
    unordered: tuple[str, ...]
    intercepting: Mapping[Family, Mapping[str, int]]
    tables: tuple[ListedTable, ...]
    legacy: bool
    unread: tuple[str, ...] = ()

    def numbers(self, family: Family) -> dict[tuple[str, str, int], int]:
        """Return the number of each rule of our tables, by table, chain and handle."""
        return {key: number for table in self.tables for key, number in rule_numbers(table, family).items()}


def rules_in_force(namespace: Namespace) -> InForce:
    """Read the rules of a namespace. Needs CAP_NET_ADMIN there. ToolError, PermissionMissing."""
    with namespace.entered():
        seen = detect.inspect_iptables()
        there = nft_table.inet_tables()
        mine = [name for name, comment in there if comment.startswith(COMMENT_PREFIX)]
        known = [name for name, _ in there if name in mine or name in ISTIO_TABLES]
        tables = tuple(list_tables(known))
    rules: list[RuleSet] = []
    notes: list[str] = []
    unordered: list[str] = []
    for item in seen:
        held, several, hidden = _of_iptables(item)
        followed, tied = _of_family(held, tables)
        rules.append(followed)
        notes += [*hidden, *_problems(item)]
        unordered += [*several, *tied]
    notes += [f"table inet {printable(one.table.name)}: {NOT_READ}" for one in tables if NOT_READ in one.table.extras]
    others = tuple(printable(name) for name, _ in there if name not in known)
    notes += [f"table inet {name} is somebody else's and isn't looked at" for name in others]
    intercepting: dict[Family, dict[str, int]] = {
        item.family: {f"iptables-{one.variant}": one.managed_rules or _redirects(one.text) for one in item.variants}
        | {"nftables": len(known)}
        for item in seen
    }
    legacy = any(one.variant == "legacy" and "-A " in one.text for item in seen for one in item.variants)
    return InForce(tuple(rules), tuple(notes), tuple(unordered), intercepting, tables, legacy, others)


def _redirects(text: str) -> int:
    return sum(text.count(f" -j {target}") for target in ("REDIRECT", "TPROXY"))


def _of_family(iptables: RuleSet, tables: Sequence[ListedTable]) -> tuple[RuleSet, list[str]]:
    """All that is in force side by side; where no text tells what comes first, our table alone."""
    family = iptables.family
    ours = [held for held in to_rule_sets(tables, "rules in force") if held.family == family]
    (both,) = merge_by_family((iptables, *ours))
    tied = list(find_priority_ties(both)) if ours else []
    if not tied:
        return both, []
    (alone,) = merge_by_family((RuleSet(family), *ours))
    followed = " and ".join(printable(table.name) for table in alone.tables)
    return alone, [f"IPv{family}: {tied[0]}; both are in force, and followed is {followed}"]


def _of_iptables(seen: FamilyState) -> tuple[RuleSet, list[str], list[str]]:
    """Of the variant that has any rules, and of two the one with rules of ours, or with more of them."""
    full = [one for one in seen.variants if "-A " in one.text]
    full.sort(key=lambda one: (one.managed_rules, one.foreign_rules), reverse=True)
    text, name = full[0].text if full else "", f"IPv{seen.family} rules"
    held = parse_iptables(text, seen.family, name)
    validate_rules(held, name)
    hidden = [
        f"{name}: table {table} can't be printed by its tool: its rules are unknown" for table in hidden_tables(text)
    ]
    if len(full) < 2:
        return held, [], hidden
    return (
        held,
        [
            f"IPv{seen.family} rules are in iptables-{full[0].variant} and in iptables-{full[1].variant}, and both are "
            f"in force; followed are those of iptables-{full[0].variant}"
        ],
        hidden,
    )


def _problems(seen: FamilyState) -> Iterator[str]:
    for one in seen.variants:
        if one.problem and (one.installed or one.has_unreadable_tables):
            yield f"IPv{seen.family} with {one.variant}: {one.problem}"
