from __future__ import annotations

import pytest

from meshnet.rules.extensions.addresses import Address
from meshnet.rules.extensions.mark import SetMark
from meshnet.rules.extensions.nat import Translate
from meshnet.rules.extensions.owner import user
from meshnet.rules.extensions.ports import Port
from meshnet.rules.extensions.protocol import TCP
from meshnet.rules.extensions.tcp_flags import INITIAL_SYN
from meshnet.rules.extensions.track import Track
from meshnet.rules.extensions.unknown import UnknownMatch, UnknownTarget
from meshnet.rules.extensions.verdicts import Continue, Jump
from meshnet.rules.iptables_rule import group_options, parse_rule, parse_rules, without_comment
from meshnet.rules.parsing import Option, RuleSyntaxError


def apart(text):
    own, blocks = group_options(text.split())
    return own, [(item.flag, item.name, item.options) for item in blocks]


def test_the_rule_s_own_options_each_match_and_the_target():
    own, blocks = apart("-s 10.0.0.0/8 -p tcp -m owner ! --uid-owner 7 -m comment --comment x -j REDIRECT --to-ports 1")
    assert own == [Option("-s", ("10.0.0.0/8",)), Option("-p", ("tcp",))]
    assert blocks == [
        ("-p", "tcp", []),
        ("-m", "owner", [Option("--uid-owner", ("7",), True)]),
        ("-m", "comment", [Option("--comment", ("x",))]),
        ("-j", "REDIRECT", [Option("--to-ports", ("1",))]),
    ]


def test_long_names_are_the_short_ones():
    assert apart("--protocol tcp --source a --jump X") == apart("-p tcp -s a -j X")


@pytest.mark.parametrize("text", ["! -s 10.0.0.1", "-s ! 10.0.0.1"])
def test_both_ways_to_negate(text):
    assert apart(text)[0] == [Option("-s", ("10.0.0.1",), True)]


def test_an_option_behind_another_match_goes_to_its_own():
    _, blocks = apart("-p tcp -m owner --uid-owner 5 --dport 80")
    assert blocks[0] == ("-p", "tcp", [Option("--dport", ("80",))])
    _, blocks = apart("-p tcp -m tcp -m owner --dport 80")
    assert blocks[1] == ("-m", "tcp", [Option("--dport", ("80",))]), "the nearest that knows it"


def test_a_value_may_begin_with_a_dash_where_it_is_a_text():
    assert apart("-j LOG --log-prefix -x")[1][0][2] == [Option("--log-prefix", ("-x",))]
    assert apart("-j X --priority -150")[1][0][2] == [Option("--priority", ("-150",))]


def test_options_without_a_value_and_with_several():
    assert apart("-m socket --transparent --nowildcard")[1][0][2] == [Option("--transparent"), Option("--nowildcard")]
    assert apart("-p tcp --tcp-flags SYN,ACK SYN")[1][0][2] == [Option("--tcp-flags", ("SYN,ACK", "SYN"))]
    assert apart("-c 1 2 -f")[0] == [Option("-c", ("1", "2")), Option("-f")]


def test_words_come_back():
    _, (block,) = group_options(["-m", "x", "!", "--a", "1", "2", "--b"])
    assert block.tokens() == ("x", "!", "--a", "1", "2", "--b")
    _, (block,) = group_options(["-p", "tcp", "--dport", "1"])
    assert block.tokens() == ("tcp", "--dport", "1")


def test_nothing_at_all():
    assert group_options([]) == ([], [])


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("! ! -s a", "one !"),
        ("tcp", "an option such as"),
        ("-", "an option such as"),
        ("-s", "a value after -s"),
        ("-c 1", "a value after -c"),
        ("-m x --comment", "a value after --comment"),
        ("-s a !", "after !"),
        ("! -j X", "no ! before -j"),
        ("-j ! X", "no ! before -j"),
        ("--dport 80", "before --dport"),
        ("-z", "an option of iptables, not -z"),
    ],
)
def test_what_can_t_be_taken_apart(text, said):
    with pytest.raises(RuleSyntaxError, match=said):
        group_options(text.split())


@pytest.mark.parametrize(
    ("words", "match"),
    [
        ("-p 6", TCP),
        ("-p tcp --syn", INITIAL_SYN),
        ("-p tcp --dport ! 80", Port("destination", ((80, 80),), negated=True)),
        ("-p tcp --destination-port http", Port("destination", ((80, 80),))),
        ("-p tcp -m owner --uid-owner 5 --dport :80", user(5)),
        ("-s 10.1.2.3/255.0.0.0", Address("source", ((10 << 24, (11 << 24) - 1),))),
        ("-s example.org", UnknownMatch(("-s", "example.org"))),
        ("-d 10.0.0.0/255.0.255.0", UnknownMatch(("-d", "10.0.0.0/255.0.255.0"))),
        ("-m owner --gid-owner java", UnknownMatch(("-m", "owner", "--gid-owner", "java"))),
        ("-m conntrack --ctproto 6", UnknownMatch(("-m", "conntrack", "--ctproto", "6"))),
    ],
)
def test_other_spellings_of_a_match(words, match):
    assert match in parse_rule(f"{words} -j RETURN", 4).matches


@pytest.mark.parametrize(
    ("words", "target"),
    [
        ("", Continue()),
        ("-j MISSING", Jump("MISSING")),
        ("-j MARK --set-mark 0x10/0x1", SetMark(0x10, 0x11)),
        ("-j MARK --and-mark 0xff", SetMark(0, 0xFFFFFF00)),
        ("-j MARK --or-mark 0x4", SetMark(4, 4)),
        ("-j NOTRACK", Track(notrack=True)),
        ("-j CT --zone-reply 3", Track(reply_zone=3)),
        ("-j REDIRECT --to-port 15053", Translate("REDIRECT", ports=(15053, 15053))),
        ("-j MASQUERADE --random", Translate("MASQUERADE", flags=("--random",))),
        ("-j SNAT --to-source 10.0.0.1-10.0.0.9", Translate("SNAT", (10 << 24 | 1, 10 << 24 | 9))),
        ("-j NFQUEUE --queue-num 1", UnknownTarget(("NFQUEUE", "--queue-num", "1"))),
        ("-j MARK --set-mark 1 --set-xmark 2", UnknownTarget(("MARK", "--set-mark", "1", "--set-xmark", "2"))),
    ],
)
def test_other_spellings_of_a_target(words, target):
    assert parse_rule(words, 4).target == target


def test_dnat_writes_ipv6_in_brackets():
    ends = (0xFD << 120 | 1,) * 2
    assert parse_rule("-j DNAT --to-destination [fd00::1]:80", 6).target == Translate("DNAT", ends, (80, 80))


def test_several_addresses_are_several_rules():
    found = parse_rules("-s 10.0.0.1,10.0.0.2 -j RETURN", 4)
    assert [item.matches for item in found] == [(Address("source", ((10 << 24 | n,) * 2,)),) for n in (1, 2)]


@pytest.mark.parametrize(
    ("words", "comment", "shown"),
    [
        ('-p tcp -m comment --comment "a \\"b\\" c" -j DROP', 'a "b" c', "-p tcp -j DROP"),
        ("-m comment --comment -x -j DROP", "-x", "-j DROP"),
        ('-m comment --comment x -j LOG --log-prefix "-> "', "x", '-j LOG --log-prefix "-> "'),
    ],
)
def test_a_comment_is_no_match(words, comment, shown):
    rule = parse_rule(words, 4)
    assert (rule.comment, rule.matches, rule.display_text) == (comment, rule.matches, shown)
    assert without_comment(shown) == shown
