"""A summary names a rule's senders, its targets, and the earlier rules that take something away from it."""

import pytest

from meshnet.core.compiler.summary import container_notes, summarise
from meshnet.core.model.attached import AttachedNetwork
from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.facts import Facts
from tests.netns.rigging import specs
from tests.unit.core.compiler.short_hosts import LAN, host

FACTS = Facts(uids=(("alice", 1000),))
MAC = "02:00:00:00:00:01"
OTHER_MAC = "02:00:00:00:00:02"
REDIRECT = "action: redirect, port: 9"


def last_line(*rules):
    return summarise(host(*rules), FACTS)[-1]


@pytest.mark.parametrize(
    ("senders", "words"),
    [
        ("interfaces: [a, b, c, d, e]", "a, b, c, d or e"),
        ("interfaces: [a, b, c, d, e, f]", "a, b, c, d or 2 more"),
        (f"macs: ['{MAC}'], cidrs: [10.0.0.1], interfaces: [a]", f"{MAC} at 10.0.0.1 on a"),
        (f"macs: ['{MAC}', '{OTHER_MAC}']", "2 devices"),
        ("cidrs: [0.0.0.0/0]", "IPv4 clients"),
        ("cidrs: [10.0.0.0/8, 'fd00::/8']", "10.0.0.0/8 or fd00::/8"),
        ("cidrs: [10.0.0.1, 10.0.0.3, 10.0.0.5]", "3 networks"),
        ("users: [998-999]", "user 998-999"),
        ("users: [999-1000], groups: [7]", "user 999 or alice in group 7"),
        ("users: [1000-1005]", "user 1000-1005"),
    ],
)
def test_senders(senders, words):
    assert last_line(f"from: {{{senders}}}, {REDIRECT}") == f"TCP from {words} is redirected to port 9"


@pytest.mark.parametrize(
    ("targets", "words"),
    [
        ("ports: [80-90]", "ports 80-90"),
        ("cidrs: [any, host], ports: [80]", "port 80 of any host or this host"),
        ("cidrs: [host], ports: [22]", "port 22 of this host, including SSH,"),
        ("cidrs: [private, 1.1.1.1, 1.1.1.2]", "7 networks"),
        ("cidrs: ['::/0', 1.1.1.1, 1.1.1.3]", "any IPv6 host or 1.1.1.1 or 1.1.1.3"),
    ],
)
def test_targets(targets, words):
    assert last_line(f"{LAN}, to: {{{targets}}}, {REDIRECT}") == f"TCP from lan0 to {words} is redirected to port 9"


@pytest.mark.parametrize(("count", "words"), [(5, "a3.test or a4.test"), (6, "6 domains")])
def test_many_domains_are_counted(count, words):
    domains = [f"a{number}.test" for number in range(count)]
    assert last_line(f"{LAN}, to: {{domains: {domains}}}, action: reject").endswith(f"{words} is blocked")


@pytest.mark.parametrize(
    ("exemptions", "words"),
    [
        (["to: {ports: [22]}", "to: {ports: [25]}"], "ports 22, 25"),
        (["from: {cidrs: [10.0.0.1, 10.1.0.0/16]}"], "1 device and clients in 10.1.0.0/16"),
        (["to: {cidrs: [1.1.1.1]}", "to: {cidrs: [8.8.8.8]}"], "1.1.1.1 or 8.8.8.8"),
        (["to: {cidrs: [1.1.1.1], ports: [53]}"], "traffic to port 53 of 1.1.1.1"),
        (["to: {cidrs: [1.1.1.1], ports: [53]}", "to: {cidrs: [1.1.1.1]}"], "1.1.1.1"),
        (["to: {cidrs: [1.1.1.1]}", "to: {cidrs: [1.1.1.1], ports: [53]}"], "1.1.1.1"),
        (["from: {cidrs: [10.0.0.1]}, to: {ports: [53]}"], "traffic from 10.0.0.1 to port 53"),
        (["from: {interfaces: [lan0]}", "from: {interfaces: [lan1]}"], "traffic from lan0 and traffic from lan1"),
        (["transport: udp, to: {cidrs: [any]}"], "UDP"),
        (["from: {interfaces: [lan+]}"], "all of it"),
    ],
)
def test_exemptions(exemptions, words):
    rules = [f"{exemption}, action: direct" for exemption in exemptions]
    line = last_line(*rules, "from: {interfaces: [lan+]}, action: tproxy, port: 9")
    assert line == f"TCP and UDP from lan+ are sent by TPROXY to port 9, except for {words}"


@pytest.mark.parametrize(
    ("exemption", "targets", "words"),
    [
        ("to: {ports: [53]}", "any", "port 53, this host and link-local addresses"),
        ("to: {cidrs: [any]}", "any, host, link", "traffic to remote hosts"),
        ("to: {cidrs: [host], ports: [22]}", "host", "port 22"),
        ("to: {domains: [a.test], cidrs: [1.1.1.1]}", "any, host, link", "1.1.1.1 and a.test"),
        ("to: {domains: [a.test]}", "1.1.1.0/24", "a.test"),
        ("to: {domains: [a.test]}", "host, link", ""),
    ],
)
def test_exemptions_from_a_rejection(exemption, targets, words):
    line = last_line(f"{LAN}, {exemption}, action: direct", f"{LAN}, to: {{cidrs: [{targets}]}}, action: reject")
    assert line.partition(", except for ")[2] == words


@pytest.mark.parametrize(
    ("rule", "first", "overlapping", "apart"),
    [
        ("from: {users: [%s]}", "1-5", "5-9", "6-9"),
        ("from: {interfaces: [%s]}", "lan0", "lan+", "lan1"),
        ("from: {cidrs: [%s]}", "10.0.0.0/8", "10.1.0.0/16", "11.0.0.0/8"),
        (LAN + ", transport: %s", "tcp", "all", "udp"),
        (LAN + ", to: {cidrs: [%s]}", "10.0.0.0/8", "10.1.0.0/16", "11.0.0.0/8"),
        (LAN + ", to: {cidrs: [%s]}", "10.0.0.0/8", "0.0.0.0/0", "'::/0'"),
        (LAN + ", to: {cidrs: [%s]}", "host", "any, host", "any"),
    ],
)
def test_a_rule_gets_the_other_traffic_only_after_one_that_overlaps(rule, first, overlapping, apart):
    earlier = f"{rule % first}, action: redirect, port: 8"
    assert last_line(earlier, f"{rule % overlapping}, {REDIRECT}").startswith("other ")
    assert not last_line(earlier, f"{rule % apart}, {REDIRECT}").startswith("other ")


@pytest.mark.parametrize(("count", "ending"), [(20, "user 20 is redirected to port 9"), (21, "and 2 more rules")])
def test_a_long_summary_is_cut_off(count, ending):
    lines = summarise(host(*(f"from: {{users: [{uid + 1}]}}, {REDIRECT}" for uid in range(count))), FACTS)
    assert len(lines) == 20
    assert lines[-1].endswith(ending)


@pytest.mark.parametrize(("families", "ending"), [("ipv6", "15006 (only IPv6)"), ("ipv4, ipv6", "15006")])
def test_a_single_family_is_named(families, ending):
    pod = specs.spec(f"families: [{families}]\ninbound: {{ports: [80]}}\noutbound: {{mode: none}}")
    (line,) = summarise(pod, FACTS)
    assert line.endswith(ending)


def test_attached_networks_are_known_only_on_a_live_host():
    spec = host(f"{LAN}, to: {{cidrs: [attached]}}, {REDIRECT}")
    live = Facts(attached=(AttachedNetwork("lan0", parse_cidr("10.1.0.0/24")),))
    assert "to 10.1.0.0/24 is redirected" in summarise(spec, live)[0]
    assert summarise(spec, live)[-1].startswith("attached is now 10.1.0.0/24;")
    assert summarise(spec, Facts(attached=()))[-1].startswith("attached is now empty;")
    assert "only a live host knows" in container_notes(spec, FACTS)[0]
    assert container_notes(spec, live) == ()


@pytest.mark.parametrize(
    ("transport", "start"), [("udp", "UDP to 127.0.0.1:1 is"), ("all", "TCP and UDP to 127.0.0.1:1 are")]
)
def test_unwrap(transport, start):
    spec = specs.host(
        f"unwrap: [{{listen: '127.0.0.1:1', to: '127.0.0.1:2', trust: 127.0.0.1, transport: {transport}}}]"
    )
    assert summarise(spec, FACTS)[0] == f"{start} unwrapped and sent to 127.0.0.1:2"
