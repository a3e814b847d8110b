"""What is decided, undecided and equal in other programs' rules.

tests/netns/simulate/test_language.py asks the kernel.
"""

import json
import random
from fractions import Fraction

import pytest

from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.errors import RulesError, RuleSyntaxError
from meshnet.core.model.routing import unicast_route
from meshnet.core.model.value import replace
from meshnet.core.rules.iptables import iptables_rule
from meshnet.core.rules.iptables.parse import parse_iptables
from meshnet.core.rules.nftables.nft_ruleset import parse_nftables
from meshnet.simulate.choices import outcomes
from meshnet.simulate.client_lists import QUIET_HOST
from meshnet.simulate.readers.paste import read_pasted
from meshnet.simulate.search.same_packets import Side, compare
from meshnet.simulate.walk import SimulatedNamespace
from tests.netns.simulate import language_cases
from tests.seed import SEED
from tests.unit.simulate.nft_text import chain, tables
from tests.unit.simulate.pods import REMOTE, host, inbound_flow, link, outbound_flow, pod, table

MANGLE, NAT = "filter hook prerouting priority -150", "nat hook prerouting priority -100"
HELPERS = "chain logs { limit rate 3/minute return; log; }\nset recent { type ipv4_addr; flags dynamic; }"
PAIRS = [(f"10.1.0.{n}", 1000 + n) for n in range(2, 22)]
BIG_MAP = "ip daddr . tcp dport vmap { " + ", ".join(f"{address} . {port} : drop" for address, port in PAIRS) + " }"
MANY_RULES = "\n".join(f"ip daddr {address} tcp dport {port} drop" for address, port in PAIRS)


def rules(text, hook=MANGLE, extra=HELPERS):
    return parse_nftables(tables(extra, chain("c", hook, text)))[0]


def end(rule_set):
    return SimulatedNamespace([rule_set], host()).walk(inbound_flow()).end


def compared(left, right):
    return compare(Side(left, host()), Side(right, host()))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("limit rate 1/second log flags all; drop", "dropped"),
        ("limit rate 1/second jump logs; drop", "dropped"),
        ("limit rate 1/second goto logs; drop", "undecided"),
        ("limit rate 1/second return; drop", "undecided"),
        ("limit rate 1/second tcp dport 22 drop", "delivered"),
        ("ip ttl 1 tcp dport 22 drop", "delivered"),
        ("ip ttl 1 meta mark set 1 jump logs", "undecided"),
        ("ip ttl set 1 log", "undecided"),
        ("udp length 9 drop", "delivered"),
        ("ct status assured,dnat drop", "undecided"),
        ("tcp dport vmap { 22:accept, 80: drop }", "dropped"),
        ("tcp dport { 22, # 80,\n 23 } drop", "delivered"),
        ("tcp dport @missing drop", "undecided"),
        ("update @recent { ip saddr }; ip saddr @recent drop", "dropped"),
        ("ip saddr @recent drop; update @recent { ip saddr }", "delivered"),
        ("update @recent { ip saddr & 255.0.0.0 }; ip saddr @recent drop", "undecided"),
        ("update @recent { ip saddr limit rate over 9 bytes/second } drop", "undecided"),
        ("ip ttl 1 add @recent { ip saddr } counter; ip saddr @recent drop", "undecided"),
        ("add @recent { socket mark } drop", "undecided"),
        ("udp dport set 5", "delivered"),
        ("meta mark set jhash ip6 saddr . udp dport mod 2", "delivered"),
        ("ip ttl set 1 ip6 saddr ::1 drop", "undecided"),
        ("flow add @f drop", "undecided"),
        ("flow add @f counter; ip6 ecn set ce drop", "delivered"),
        ("jhash ip saddr mod 2 vmap { 0 : drop }", "undecided"),
        ("numgen random mod 1 vmap { 0 : drop }", "dropped"),
        ("numgen random mod 2 vmap { 0 : drop }", "undecided"),
        ("meta mark set 1 ip6 saddr ::1 accept; meta mark 1 drop", "dropped"),
        ('xt match "recent" tcp dport 22 drop', "delivered"),
        ("xt match comment drop", "dropped"),
        ('xt target "DNAT"', "undecided"),
        ("tcp dport 80 # xt_recent counter packets 0 bytes 0 drop", "undecided"),
        ("# match-set a src counter packets 0 bytes 0 drop", "undecided"),
        ("counter packets 0 bytes 0 # TPROXY redirect 0.0.0.0:1 mark 0x0/0x0", "undecided"),
        ("# tcp dport 80 counter packets 0 bytes 0 drop", "delivered"),
    ],
)
def test_undecided_only_if_the_packet_depends_on_it(text, expected):
    assert end(rules(text)) == expected


def test_inexact_listing_of_iptables_rule():
    body = chain("INPUT", "filter hook input priority 0", "ct status dnat counter packets 0 bytes 0 drop")
    assert end(parse_nftables(f"table ip filter {{ {body} }}")[0]) == "undecided"
    assert end(parse_nftables(f"table ip native {{ {body} }}")[0]) == "delivered"


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ((MANGLE, "accept"), (MANGLE, "drop"), "dropped"),
        ((MANGLE, "reject"), (MANGLE, "drop"), "undecided"),
        ((MANGLE, "mark set 1"), (MANGLE, "mark 1 drop"), "undecided"),
        ((MANGLE, "mark set mark | 1"), (MANGLE, "mark set mark | 2"), "delivered"),
        ((NAT, "tcp dport 80 redirect to :1"), (NAT, "tcp dport 81 redirect to :2"), "delivered"),
        ((NAT, "tcp dport 80 redirect to :1"), (NAT, "tcp dport 80 redirect to :2"), "undecided"),
        (
            (NAT, "tcp dport 80 redirect to :1"),
            ("filter hook prerouting priority -100", "tcp dport 1 drop"),
            "undecided",
        ),
        ((MANGLE, "accept"), ("filter hook prerouting priority -200", "ct state new drop"), "undecided"),
    ],
)
def test_equal_priorities(first, second, expected):
    assert end(parse_nftables(tables(chain("a", *first), chain("b", *second)))[0]) == expected


def test_owner_of_an_incoming_packet():
    simulated = SimulatedNamespace([rules("meta skuid 1000 drop", "filter hook input priority 0")], host())
    assert simulated.walk(inbound_flow()).end == "delivered"
    assert simulated.walk(inbound_flow(state="ESTABLISHED")).end == "undecided"


def test_other_families():
    text = f"table bridge b {{ {chain('c', 'filter hook input priority 0', 'drop')} }}\n"
    text += f"table netdev n {{ {chain('c', 'filter hook egress devices = { eth0 } priority 0', 'drop')} }}"
    rule_sets = parse_nftables(text)
    assert end(rule_sets[0]) == "delivered"
    assert SimulatedNamespace(rule_sets, host()).walk(outbound_flow()).end == "dropped"
    assert SimulatedNamespace(rule_sets, host(link(is_bridge=True))).walk(inbound_flow()).end == "undecided"


def test_random_shares_are_the_same_in_both_syntaxes():
    lines = [
        f"-A PREROUTING -p tcp -m statistic --mode random --probability {share} -j REDIRECT --to-ports {port}"
        for port, share in enumerate(("0.33333333349", "0.5", "1"), 1)
    ]
    text = "meta l4proto tcp redirect to :numgen random mod 3 map { 0 : 1, 1 : 2, 2 : 3 }"
    assert compared(parse_iptables(table("nat", *lines), 4), rules(text, NAT)).equal
    tied = SimulatedNamespace([rules(text, NAT, chain("other", NAT, "accept"))], host())
    shares = {outcome.result.port: outcome.share for outcome in outcomes(lambda: tied.walk(inbound_flow()))}
    assert shares == dict.fromkeys((1, 2, 3), Fraction(1, 3))


@pytest.mark.parametrize(("mode", "count"), [("inc", 2), ("random", 11)])
def test_correlated_or_countless_choices_are_undecided(mode, count):
    simulated = SimulatedNamespace([rules(f"numgen {mode} mod 2 0 mark set 1\n" * count)], host())
    assert [outcome.result.end for outcome in outcomes(lambda: simulated.walk(inbound_flow()))] == ["undecided"]


def test_idle_host_states_its_assumption():
    simulated = pod(table("filter", "-A INPUT -m limit --limit 6/min -j DROP"))
    (outcome,) = outcomes(lambda: simulated.walk(inbound_flow()), idle=True)
    assert outcome.result.end == "dropped"
    assert outcome.assumptions == ("'-m limit --limit 6/min' matches",)


@pytest.mark.parametrize(
    ("left", "right", "equal"),
    [
        pytest.param(BIG_MAP, MANY_RULES, True, id="map"),
        pytest.param(BIG_MAP, BIG_MAP.replace("1017 : drop", "1017 : accept"), False, id="one element"),
        ("limit rate 1/second log; limit rate 1/second drop", "limit rate 1/second drop", True),
        ("numgen random mod 2 0 drop", "numgen random mod 3 0 drop", False),
        ("mark set mark | 1", "mark set 1", False),
        ("mark set mark | 1 accept", "mark set mark ^ 1 accept", False),
        ("mark set 1 accept; drop", "mark set 1", True),
        ("mark set mark << 1", "mark set mark << 2", False),
        ("mark 4-7 drop", "mark { 4, 5, 6, 7 } drop", True),
        ("mark 4-7 drop", "mark { 4, 5, 7 } drop", False),
        ("mark set 1 tproxy to :1 accept", "tproxy to :1 mark set 1 accept", False),
        ("tproxy ip to 127.0.0.1:1", "tproxy to :1", False),
        ("queue to 1", "queue to 2", False),
    ],
)
def test_compare(left, right, equal):
    assert compared(rules(left), rules(right)).equal == equal


@pytest.mark.parametrize(
    ("name", "left", "right"),
    [
        ("filter", "-p udp -m policy --dir in --pol ipsec --proto esp -j DROP", ""),
        ("filter", "-m policy --dir in --proto esp -j DROP", "-m policy --dir in --proto ah -j DROP"),
        ("filter", "-m recent --set", "-m recent --set --name other"),
        ("filter", "-p tcp -j REJECT", "-p tcp -j REJECT --reject-with tcp-reset"),
        ("filter", '-m future --a "1 --b" -j DROP', "-m future --a 1 --b -j DROP"),
        ("mangle", "-m length --length 5 -j DSCP --set-dscp 1", "-m length --length 6 -j DSCP --set-dscp 1"),
        ("nat", "-p tcp -j SNAT --to :1000-2000", "-p tcp -j SNAT --to :1000-3000"),
        ("nat", "-j MASQUERADE", "-j MASQUERADE --random-fully"),
        ("nat", "-p tcp --dport 71:72 -j DNAT --to :60-69/70", "-p tcp --dport 71:72 -j DNAT --to :61"),
    ],
)
def test_different_rules_are_never_the_same(name, left, right):
    hook = "POSTROUTING" if "SNAT" in left or "MASQ" in left else "OUTPUT"
    first, second = (parse_iptables(table(name, f"-A {hook} {rule}"), 4) for rule in (left, right))
    different, same = compared(first, second), compared(first, first)
    assert different.difference or different.undecided
    assert same.equal and not same.undecided


@pytest.mark.parametrize(("port", "expected"), [(80, "undecided"), (22, "delivered")])
def test_json_without_the_device_of_a_chain(port, expected):
    chain_ = {"family": "netdev", "table": "t", "name": "c", "type": "filter", "hook": "ingress", "prio": 0}
    match = {"op": "==", "left": {"payload": {"protocol": "tcp", "field": "dport"}}, "right": port}
    rule = {"family": "netdev", "table": "t", "chain": "c", "expr": [{"match": match}, {"drop": None}]}

    def read(**more):
        entries = [{"table": {"family": "netdev", "name": "t"}}, {"chain": chain_ | more}, {"rule": rule}]
        return end(read_pasted(json.dumps({"nftables": entries}), "rules").rules[0])

    assert read() == expected
    assert read(policy="drop") == "undecided"
    assert read(policy="drop", dev=["eth0", "eth1"]) == "dropped"
    assert read(policy="drop", dev="eth1") == "delivered"


def test_later_packets_of_a_connection_are_not_from_a_new_client():
    simulated = pod(table("filter", "-A INPUT -m recent --rcheck -j DROP"))
    assert simulated.walk(inbound_flow()).assumptions == (QUIET_HOST,)
    assert simulated.walk(inbound_flow(state="ESTABLISHED")).end == "undecided"


def test_compare_does_not_trust_names():
    template = "set s {{ type ether_addr; elements = {{ 2:0:0:0:0:{} }}; }}"
    assert not compared(*(rules("ether saddr @s drop", extra=template.format(n)) for n in (1, 2))).equal
    assert "iptables-save" in compared(*[rules("xt match recent drop")] * 2).undecided


@pytest.mark.slow
def test_damaged_rules_give_an_answer_or_a_refusal():
    rng = random.Random(SEED)
    text = "".join(language_cases.table(case, 4) for case in language_cases.CASES.values())
    lines = [line.rpartition(" comment")[0].split() for line in text.split("\n") if line.endswith('"')]
    answered = 0
    for _ in range(1500):
        words = [*rng.choice(lines), "drop"]
        index = rng.randrange(len(words))
        words[index : index + rng.randrange(3)] = rng.choices(rng.choice(lines), k=rng.randrange(3))
        try:
            answered += bool(end(rules(" ".join(words), extra="")))
        except RulesError:
            continue
    assert answered > 1000


def test_iptables_shortcut_agrees_with_the_full_parser():
    def parsed(parser, text):
        try:
            return parser(text, 4, 0)
        except RuleSyntaxError as error:
            return str(error)

    clauses = '!|-s 10.0.0.1|-d 10.0.0.1,10.0.0.2|-p tcp|-m tcp|--dport 80|-m comment --comment "a -j b"|-j LOG|-g A|-f'
    clauses += "|-m recent --set|-j DNAT --to-destination 10.0.0.1:1|-i lo|--log-prefix|--jump DROP|-j|-m mark --mark 1"
    rng = random.Random(SEED)
    for _ in range(3000):
        text = " ".join(rng.choices(clauses.split("|"), k=rng.randrange(5)))
        assert parsed(iptables_rule.parse_rules, text) == parsed(iptables_rule._parse_any_rule, text), text


@pytest.mark.parametrize(
    ("text", "for_icmp", "for_port_80"),
    [
        ("th dport 80 drop", "delivered", "dropped"),
        ("th dport != 80 drop", "dropped", "delivered"),
        ("th dport 1-9000 drop", "undecided", "dropped"),
        ("th dport != 1-9000 drop", "undecided", "delivered"),
        ("th dport > 1023 drop", "undecided", "delivered"),
        ("th dport vmap { 1-9000 : drop }", "undecided", "dropped"),
        ("meta mark set 1 th dport 1-9000 drop", "undecided", "dropped"),
        ("iifname . th dport { eth0 . 1-9000, lo . 1 } drop", "undecided", "dropped"),
        ("meta l4proto . th dport { tcp . 1-9000, udp . 1 } drop", "delivered", "dropped"),
        ("meta l4proto { tcp, udp } th dport != 22 drop", "delivered", "dropped"),
    ],
)
def test_a_port_match_without_a_protocol_also_reads_icmp(text, for_icmp, for_port_80):
    ping = inbound_flow(port=8, transport="icmp")
    assert SimulatedNamespace([rules(text)], host()).walk(ping).end == for_icmp
    assert end(rules(text)) == for_port_80


@pytest.mark.parametrize(
    ("in_nft", "in_iptables", "expected"),
    [
        ("fib saddr . iif oif missing", "--invert", "undecided"),
        ("fib saddr oif missing", "--invert --loose", "delivered"),
    ],
)
def test_a_reverse_path_with_several_next_hops(in_nft, in_iptables, expected):
    network = replace(host(), routes=(unicast_route(parse_cidr("0.0.0.0/0"), ""),))
    iptables = parse_iptables(table("raw", f"-A PREROUTING -m rpfilter {in_iptables} -j DROP"), 4)
    for rule_set in (rules(f"{in_nft} drop"), iptables):
        assert SimulatedNamespace([rule_set], network).walk(inbound_flow(source=REMOTE)).end == expected
