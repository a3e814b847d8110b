"""A domain gets a warning only if an earlier rule with another result matches all of its traffic."""

import pytest

from meshnet.core.compiler.hidden_domains import hidden_domains
from tests.unit.core.compiler.short_hosts import LAN, host

WILDCARD = 'to: {domains: ["*.a.test"]}'
NAME = "to: {domains: [www.a.test]}"


@pytest.mark.parametrize(
    ("earlier", "later", "is_hidden"),
    [
        (WILDCARD, NAME, True),
        (NAME, WILDCARD, False),
        ("to: {domains: [b.test]}", NAME, False),
        ("to: {domains: [www.a.test], ports: [2-65535]}", NAME, False),
        ("to: {domains: [www.a.test], ports: [443]}", NAME, False),
        ("to: {domains: [www.a.test], ports: [443]}", 'to: {domains: ["www.a.test:443"]}', True),
        ('to: {domains: ["*.a.test:443"]}', 'to: {domains: ["www.a.test:443"]}', True),
        ('to: {domains: ["*.a.test:443"]}', 'to: {domains: ["www.a.test:80"]}', False),
        (f"{WILDCARD}, transport: udp", NAME, False),
        (f"{WILDCARD}, transport: udp", f"{NAME}, transport: udp", True),
    ],
)
def test_destinations(earlier, later, is_hidden):
    spec = host(f"{LAN}, {earlier}, action: direct", f"{LAN}, {later}, action: reject")
    assert bool(hidden_domains(spec)) == is_hidden


@pytest.mark.parametrize(
    ("earlier", "later", "is_hidden"),
    [
        ("users: [1, 2]", "users: [1]", True),
        ("users: [1]", "users: [1, 2]", False),
        ("users: [1]", "groups: [1]", False),
        ('users: ["*"]', "groups: [1]", True),
        ('users: ["*"]', "interfaces: [lan0]", False),
        ("cidrs: [any]", "interfaces: [lan0]", True),
        ("cidrs: [any]", "users: [1]", False),
        ("interfaces: [lan1]", "interfaces: [lan0]", False),
    ],
)
def test_senders(earlier, later, is_hidden):
    spec = host(f"from: {{{earlier}}}, {NAME}, action: direct", f"from: {{{later}}}, {NAME}, action: reject")
    assert bool(hidden_domains(spec)) == is_hidden


def test_only_the_first_rule_that_matches_counts():
    actions = ("reject", "direct", "reject")
    (warning,) = hidden_domains(host(*(f"{LAN}, {NAME}, action: {action}" for action in actions)))
    assert "rules[1].to.domains[0]: www.a.test can never match: rules[0]" in warning
