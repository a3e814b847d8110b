"""What nft prints of a table is read as the table that it was given; and what nft takes though it never matches."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from meshnet.kernel import nft
from meshnet.model.cidr import parse_cidr
from meshnet.model.ports import PortRange
from meshnet.render.nft_text import render_transaction
from meshnet.render.nftables import render
from meshnet.rules.extensions.addresses import destination
from meshnet.rules.extensions.interfaces import Interface
from meshnet.rules.extensions.ports import destination_ports
from meshnet.rules.extensions.protocol import TCP
from meshnet.rules.extensions.verdicts import Accept
from meshnet.rules.nft_ruleset import parse_nftables, table_rule_sets
from meshnet.rules.program import Program, SpecChain, SpecRule
from tests.netns.landing import call
from tests.netns.pods import POD, REMOTE
from tests.netns.snapshot import run

if TYPE_CHECKING:
    from meshnet.kernel.netns import Namespace
    from meshnet.model.nft import NftTable
    from tests.netns.landing import Listeners
    from tests.netns.pods import Pod

LENGTHS4, LENGTHS6 = range(33), range(129)


def there_and_back(namespace: Namespace, table: NftTable) -> None:
    with namespace.entered():
        nft.begin_apply(render_transaction((table,))).finish()
    found = parse_nftables(run(namespace, "nft", "list table inet t"))
    for printed, written in zip(found, table_rule_sets(table), strict=True):
        for chain, expected in zip(printed.tables[0].chains, written.tables[0].chains, strict=True):
            assert chain.name == expected.name
            assert [(set(rule.matches), rule.target, rule.comment) for rule in chain.rules] == [
                (set(rule.matches), rule.target, rule.comment) for rule in expected.rules
            ]


def test_blocks_of_every_length(namespace: Namespace) -> None:
    """A prefix of whole bytes and any other one are different expressions, and so is none at all."""
    rules = []
    for word, lengths in (("170.85.170.85", LENGTHS4), ("aaaa:5555:aaaa:5555:aaaa:5555:aaaa:5555", LENGTHS6)):
        for length in lengths:
            address = parse_cidr(word)
            bits = 32 if address.family == 4 else 128
            network = address.network >> (bits - length) << (bits - length)
            block = type(address)(address.family, network, length)
            for negated in (False, True):
                match = destination((block,), negated=negated)
                rules.append(SpecRule(f"mangle.b{address.family}-{length}", (match,), Accept(), "", address.family))
    there_and_back(namespace, render(Program("p", (4, 6), (SpecChain("mangle", "MESHNET_X", tuple(rules)),)), "t"))


def test_a_thousand_interfaces(namespace: Namespace) -> None:
    names = tuple(f"tap{number:x}" for number in range(1000))
    rules = tuple(SpecRule(f"mangle.{way}", (Interface(way, names),), Accept(), "names") for way in ("in", "out"))
    there_and_back(namespace, render(Program("p", (4, 6), (SpecChain("mangle", "MESHNET_X", rules),)), "t"))


def test_ten_thousand_entries(namespace: Namespace) -> None:
    many = tuple(parse_cidr(f"10.{n >> 8}.{n & 255}.{2 * (n % 128)}/32") for n in range(10000))
    odd = tuple(PortRange(2 * n + 1, 2 * n + 1) for n in range(10000))
    rules = (
        SpecRule("nat.a", (destination(many),), Accept(), "a", 4),
        SpecRule("nat.b", (TCP, destination_ports(odd)), Accept(), "b"),
    )
    there_and_back(namespace, render(Program("p", (4, 6), (SpecChain("nat", "MESHNET_X", rules),)), "t"))


NEVER = {
    "an owner in prerouting": ("filter hook prerouting priority -150", "meta skuid 0-4294967294"),
    "an output interface in prerouting": ("filter hook prerouting priority -150", 'oifname "eth*"'),
    "an input interface in output": ("filter hook output priority -150", 'iifname "eth*"'),
    "a connection's direction at raw's priority": ("filter hook prerouting priority -300", "ct direction original"),
    "a connection's mark at raw's priority": ("filter hook output priority -300", "ct mark 0"),
}


@pytest.mark.parametrize("why", NEVER)
def test_what_is_refused_would_never_match(pod: Pod, listeners: Listeners, why: str) -> None:
    """nft takes it; the rule beside it sees packets, and it sees none."""
    hook, words = NEVER[why]
    text = (
        "table inet t {\nchain track { type filter hook input priority 0; ct state new counter\n}\n"
        f"chain c {{ type {hook};\nmeta l4proto tcp counter\nmeta l4proto tcp {words} counter\n}}\n}}\n"
    )
    run(pod.pod, "nft", "-f", "-", text=text)
    assert call(pod.client, 4, POD[4], 80)[0] == "application"
    assert call(pod.pod, 4, REMOTE[4], 80)[0] == "remote"
    printed = run(pod.pod, "nft", "list chain inet t c").splitlines()
    counted = [int(line.partition(" packets ")[2].partition(" ")[0]) for line in printed if " packets " in line]
    assert counted[0] > 0 and counted[1] == 0


def test_a_zone_at_mangle_s_priority_does_nothing(pod: Pod, listeners: Listeners) -> None:
    run(
        pod.pod,
        "nft",
        "-f",
        "-",
        text="table inet t { chain c { type filter hook output priority -150; "
        "ct state new counter\nct zone set 7 counter\n}\n}\n",
    )
    assert call(pod.pod, 4, REMOTE[4], 80)[0] == "remote"
    assert "zone" not in run(pod.pod, "conntrack", "-L")


@pytest.mark.parametrize(("kind", "arrives"), [("filter", False), ("route", True)])
def test_a_mark_re_routes_in_a_chain_of_type_route_alone(
    pod: Pod, listeners: Listeners, kind: str, arrives: bool
) -> None:
    """The marked call would be delivered on lo, and the application has the port too."""
    run(pod.pod, "ip", "rule", "add", "fwmark", "5", "lookup", "55")
    run(pod.pod, "ip", "route", "add", "local", "default", "dev", "lo", "table", "55")
    run(
        pod.pod,
        "nft",
        "-f",
        "-",
        text=f"table inet t {{ chain c {{ type {kind} hook output priority -150; "
        "ip daddr 203.0.113.9 meta mark set 5\n}\n}\n",
    )
    landed = call(pod.pod, 4, REMOTE[4], 80)[0]
    assert (landed != "remote") is arrives
