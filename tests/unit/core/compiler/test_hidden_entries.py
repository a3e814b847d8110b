"""Single entries that an earlier rule hides."""

import pytest

from meshnet.core.compiler.hidden_entries import hidden_entries
from meshnet.core.model.captures import Addresses
from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.facts import Facts
from tests.netns.rigging.specs import host

LAN = "from: {interfaces: [lan]}"
LATER = f"{{{LAN}, to: {{cidrs: [198.18.0.0/15, 'fc00::/18'], ports: [80, 443]}}, action: reject}}"


def warnings(*rules):
    return hidden_entries(host(f"rules: [{', '.join(rules)}]"), Facts())


@pytest.mark.parametrize(
    ("earlier", "later", "expected"),
    [
        ("to: {cidrs: [private]}", LATER, "rules[1].to.cidrs: fc00::/18 can never match"),
        ("to: {cidrs: [0.0.0.0/0, host]}, from: {cidrs: [0.0.0.0/0]}", LATER, "to.cidrs: 198.18.0.0/15"),
        ("to: {cidrs: [198.18.0.0/15, private], ports: [400-500]}", LATER, "rules[1].to.ports: 443"),
        ("from: {cidrs: [10.0.0.0/8]}", "{from: {cidrs: [10.1.0.0/16, 'fd00::/8']}, action: reject}", "10.1.0.0/16"),
        ("from: {interfaces: [lan+]}", "{from: {interfaces: [lan0, wg0]}, action: reject}", "from.interfaces: lan0"),
    ],
)
def test_hidden(earlier, later, expected):
    (warning,) = warnings(f"{{{earlier}, action: direct}}", later)
    assert expected in warning and "rules[0]" in warning


@pytest.mark.parametrize(
    "earlier",
    [
        "{to: {cidrs: ['fc00::/19']}, action: direct}",
        "{to: {cidrs: [private]}, transport: udp, action: direct}",
        "{from: {interfaces: [wan]}, to: {cidrs: [private]}, action: direct}",
        f"{{{LAN}, to: {{cidrs: [private]}}, action: reject}}",
        "{to: {cidrs: [private, 198.18.0.0/15]}, action: direct}",
    ],
    ids=["part", "transport", "sender", "same result", "whole rule"],
)
def test_not_hidden(earlier):
    assert not warnings(earlier, LATER)


def test_a_warning_names_exactly_the_rules_that_share_the_entry():
    exemptions = [
        "to: {ports: [22]}",
        "to: {ports: [80]}, transport: tcp",
        "to: {ports: [80]}, transport: udp",
        "to: {ports: [1, 3]}",
    ]
    later = f"{{{LAN}, to: {{ports: [80, 443]}}, action: reject}}"
    (warning,) = warnings(*(f"{{{rule}, action: direct}}" for rule in exemptions), later)
    assert [f"rules[{index}]" in warning for index in range(4)] == [False, True, True, False]


def test_an_entry_that_may_be_the_hosts_address_is_judged_only_on_a_live_host():
    spec = host(f"rules: [{{{LAN}, to: {{cidrs: [0.0.0.0/0]}}, action: tproxy, port: 1}}, {LATER}]")
    assert hidden_entries(spec, Facts()) == []
    assert len(hidden_entries(spec, Facts(), Addresses.of([parse_cidr("10.0.0.1")]))) == 1
