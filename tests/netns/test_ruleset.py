"""What the tools print of a rule set that they loaded is read as the rule set that they were given."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from meshnet.model.hooks import BUILT_IN_CHAINS
from meshnet.rules.extensions.unknown import UnknownMatch
from meshnet.rules.iptables import parse_iptables
from tests import conformance
from tests.netns.snapshot import run
from tests.saved import format_rule_set

if TYPE_CHECKING:
    from meshnet.kernel.netns import Namespace
    from meshnet.rules.ruleset import RuleSet

pytestmark = pytest.mark.conformance


def plain(held: RuleSet) -> dict[tuple[str, str], list[tuple[frozenset[object], object]]]:
    """Chains by table and name, without empty built-in ones; the tools print matches in an order of their own."""
    found = {}
    for table in held.tables:
        for chain in table.chains:
            if chain.rules or chain.name not in BUILT_IN_CHAINS.get(table.name, ()):
                found[table.name, chain.name] = [(frozenset(rule.matches), rule.target) for rule in chain.rules]
    return found


def loadable(held: RuleSet) -> bool:
    return not any(isinstance(item, UnknownMatch) for rule in held.rules() for item in rule.matches)


@pytest.mark.parametrize("variant", ["nft", "legacy"])
def test_the_tools_print_what_was_read(namespace: Namespace, variant: str) -> None:
    tried = 0
    for name, family, text in conformance.saved():
        held = parse_iptables(text, family, name)  # type: ignore[arg-type]
        if not loadable(held):
            continue
        tried += 1
        tool = f"{'ip6tables' if family == 6 else 'iptables'}-{variant}"
        here = {table.name for table in held.tables}
        emptied = "".join(f"*{table}\nCOMMIT\n" for table in ("raw", "mangle", "nat", "filter") if table not in here)
        run(namespace, f"{tool}-restore", text=emptied + format_rule_set(held))
        again = parse_iptables(run(namespace, f"{tool}-save", "-c"), family, name)  # type: ignore[arg-type]
        assert plain(again) == plain(held), name
    assert tried > 80
