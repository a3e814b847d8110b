from __future__ import annotations

import pytest

from meshnet.rules.saved import parse
from meshnet.rules.terminating import terminating_rules
from tests.sections import with_counters

CHAINS = "*nat\n:OUTPUT ACCEPT [0:0]\n:A - [0:0]\n:B - [0:0]\n:LOG - [0:0]\n"


def places(*rules: str) -> list[int]:
    (table,) = parse(with_counters(CHAINS + "".join(f"-A {rule}\n" for rule in rules) + "COMMIT\n"))
    return [place for place, _ in terminating_rules(table, "OUTPUT")]


@pytest.mark.parametrize(
    ("rule", "ends"),
    [
        ("-p tcp -j ACCEPT", True),
        ("-j RETURN", True),
        ("-j REDIRECT --to-ports 1", True),
        ("-j DNAT --to-destination 10.0.0.1", True),
        ("-j SOMETHING_NEW", True),
        ("-g A", True),
        ("-j MARK --set-xmark 0x1/0x1", False),
        ("-p tcp", False),
        ("-j A", False),
        ('-m comment --comment "-j ACCEPT" -j CONNMARK --save-mark', False),
    ],
)
def test_a_rule(rule: str, ends: bool) -> None:
    assert places("OUTPUT -j MARK --set-xmark 0x2/0x2", f"OUTPUT {rule}") == ([2] if ends else [])


def test_a_chain_ends_it_if_anything_in_it_does() -> None:
    """As kube-proxy's and Docker's do once there is a service or a published port."""
    assert places("OUTPUT -j A", "A -j B", "B -p udp -j RETURN") == []
    assert places("OUTPUT -j A", "A -j B", "B -p udp -j DNAT --to-destination 10.0.0.1") == [1]
    assert places("OUTPUT -j A", "A -g B", "B -j REJECT") == [1]
    assert places("OUTPUT -j A", "A -j B", "B -j A") == [], "a loop that the kernel refuses"


def test_a_chain_may_have_the_name_of_a_target() -> None:
    assert places("OUTPUT -j LOG", "LOG -j ACCEPT") == [1]


def test_a_rule_that_goes_on_in_another_line_may_do_anything() -> None:
    assert places("OUTPUT -i x\n# -j MARK") == [1]
