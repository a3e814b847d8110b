"""A rule set that was read, as a text for iptables-restore."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from meshnet.rules.ruleset import RuleSet


def format_rule_set(held: RuleSet) -> str:
    lines = []
    for table in held.tables:
        lines += [f"*{table.name}", *(f":{chain.name} {chain.policy or '-'} [0:0]" for chain in table.chains)]
        # One line may be several rules, one for each address that it lists.
        rules = dict.fromkeys((chain.name, rule.line, rule.text) for chain in table.chains for rule in chain.rules)
        lines += [f"-A {chain} {words}" for chain, _, words in rules]
        lines.append("COMMIT")
    return "".join(f"{line}\n" for line in lines)
