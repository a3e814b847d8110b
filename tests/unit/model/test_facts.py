from __future__ import annotations

from meshnet.model.cidr import parse_cidr
from meshnet.model.facts import Facts


def test_the_notice_names_what_node_stands_for_and_why() -> None:
    facts = Facts(node=(parse_cidr("10.9.0.1"), parse_cidr("fd00::1")), node_from="as told")
    assert facts.node_notice == "inbound.excludeSources: node is 10.9.0.1, fd00::1 (as told)"
