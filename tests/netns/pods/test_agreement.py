"""Law 8: all commands agree on whether a pod follows its spec, and real packets say who is right.

The table has each pod of ``judged_pods.py`` untouched, without each of its rules and routes, and with each kind of
other program's rule. CI runs a sample with every kind of change. ``-s`` prints a line for each cell.
"""

import re

import pytest

import meshnet
from meshnet.core.model.rule_id import find_rule_ids
from tests.netns.pods.judged_pods import BACKENDS, EXCLUDED, WITH_FILE, WITHOUT_FILE, JudgedPod
from tests.netns.rigging import foreign
from tests.netns.rigging.pods import CLIENT, REMOTE
from tests.netns.rigging.shell import run, sh

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.law(8)]

KINDS = list(BACKENDS)
DAMAGED_RECORD = "ignoring the pod's record"


def nft_chain(hook, rule):
    return f"nft 'table {{nft}} other {{{{ chain c {{{{ type {hook}; {rule}; }}}}; }}}}'"


TO_PROXY = "-d {excluded} -p tcp -j REDIRECT --to-ports 15001"
NOTRACK = (
    "{same} -t raw -A OUTPUT -p tcp --dport 443 -j NOTRACK; {same} -t raw -A PREROUTING -p tcp --sport 443 -j NOTRACK"
)
IDLE = "{own_chain} -m comment --comment idle"

OTHER_RULES = {
    "appended redirect": (
        "REDIRECT",
        f"{{same}} -t nat -N X; {{same}} -t nat -A OUTPUT -j X; {{same}} -t nat -A X {TO_PROXY}",
    ),
    "redirect in the other iptables": ("REDIRECT", f"{{other}} -t nat -A OUTPUT {TO_PROXY}"),
    "redirect in nftables": (
        "redirect",
        nft_chain("nat hook output priority 0", "{nft} daddr {excluded} tcp dport 443 redirect to 15001"),
    ),
    "inbound redirect": ("15006", "{same} -t nat -A PREROUTING -p tcp --dport 15020 -j REDIRECT --to-ports 15006"),
    "proxy's traffic redirected": ("15001", "{same} -t nat -A OUTPUT -p tcp --dport 443 -j REDIRECT --to-ports 15001"),
    "earlier dnat": ("dnat", nft_chain("nat hook output priority -150", "tcp dport 443 dnat to {server}:5432")),
    "later dnat": ("dnat", nft_chain("nat hook output priority -50", "tcp dport 443 dnat to {server}:5432")),
    "dnat in the other iptables": ("DNAT", "{other} -t nat -A OUTPUT -p tcp --dport 443 -j DNAT --to {server}:5432"),
    "accept first": ("ACCEPT", "{same} -t nat -I OUTPUT -p tcp --dport 443 -j ACCEPT"),
    "inbound accept first": ("ACCEPT", "{same} -t mangle -I PREROUTING -i eth0 -p tcp --dport 80 -j ACCEPT"),
    "notrack": ("NOTRACK|notrack", NOTRACK),
    "notrack and an idle rule": ("NOTRACK|notrack", f"{NOTRACK}; {IDLE}"),
    "notrack in nftables": ("notrack", nft_chain("filter hook output priority -310", "tcp dport 443 notrack")),
    "notrack for UDP": ("NOTRACK|notrack", "{same} -t raw -A OUTPUT -p udp --dport 123 -j NOTRACK"),
    "proxy's mark": ("MARK", "{same} -t raw -A PREROUTING -i eth0 -p tcp --dport 80 -j MARK --set-mark 1337"),
    "mark cleared": ("mark", nft_chain("route hook output priority -140", "tcp sport 80 meta mark set 0")),
    "mark in other bits": ("MARK", "{same} -t mangle -A OUTPUT -j MARK --set-mark 0x10000/0x10000"),
    "policy rule for main": ("lookup (254|main)", "{ip} rule add pref 50 lookup main"),
    "policy rule for a local route": (
        "lookup 77|table 77",
        "{ip} route add local default dev lo table 77; {ip} rule add pref 50 to {client} lookup 77",
    ),
    "policy rule for an empty table": ("lookup 77", "{ip} rule add pref 50 lookup 77"),
    "firewall": (
        "DROP",
        "{same} -A INPUT -p tcp --dport 7777 -j DROP; {same} -t raw -I OUTPUT -p udp --dport 7 -j DROP",
    ),
    "source nat": ("MASQUERADE", "{same} -t nat -I POSTROUTING -o eth0 -j MASQUERADE"),
    "idle rule": ("idle", IDLE),
    "exemption in meshnet's chain": ("443", "{own_chain} -p tcp --dport 443 -j RETURN"),
}
"""Each has a pattern that names it, and its commands. Whether it changes anything depends on the pod."""


@pytest.fixture
def judged(pod, kind, tmp_path, monkeypatch):
    return JudgedPod(pod, kind, tmp_path, monkeypatch)


def wrong_answers(cell, answers, expected, mentions=""):
    """Print the cell's line, and return the answers that aren't as expected, or lack a pattern."""
    wrong = {
        f"{cell}: {command}": answer
        for command, answer in answers.items()
        if answer.follows is not expected[command] or not re.search(mentions, answer.text)
    }
    print(f"\ncell {'WRONG' if wrong else 'right'} ({len(wrong)} of {len(answers)}): {cell}", *wrong.items())
    return wrong


def all_say(follows):
    return dict.fromkeys((*WITH_FILE, *WITHOUT_FILE), follows)


def in_sample(*values, is_sampled):
    return pytest.param(*values, marks=[] if is_sampled else [pytest.mark.long])


@pytest.mark.parametrize("kind", [in_sample(kind, is_sampled=kind in ("long", "0.8.0", "0.9.0")) for kind in KINDS])
def test_an_untouched_pod_follows(judged):
    connections = judged.where_connections_go()
    for family in (4, 6):
        assert (connections[f"inbound {family}"], connections[f"outbound {family}"]) == (15006, 15001)
    assert connections["excluded outbound 4"] == "direct" and None not in connections.values()
    assert not wrong_answers(f"{judged.kind}: untouched", judged.answers(), all_say(True))


def rule_deletions(judged):
    """Yield the text of each rule, and the scripts that delete and restore it."""
    if judged.backend == "nftables":
        listings = [("nft -f -", "flush ruleset\n" + run(judged.namespace, "nft", "-s", "list", "ruleset"))]
    else:
        tools = (foreign.tool(judged.backend, family, "save") for family in (4, 6))
        listings = [(tool.replace("save", "restore"), run(judged.namespace, tool)) for tool in tools]
    for command, listing in listings:
        lines = listing.splitlines(keepends=True)
        for index, line in enumerate(lines):
            if "comment" in line and not line.startswith("\tcomment"):
                rest = "".join((*lines[:index], *lines[index + 1 :]))
                yield (
                    f"{command.split()[0]} {line.strip()}",
                    *(f"{command} <<'END'\n{text}END" for text in (rest, listing)),
                )


def route_deletions(judged):
    for ip in ("ip -4", "ip -6"):
        entries = [
            f"route {line} proto 109"
            for line in sh(judged.namespace, f"{ip} route ls table all proto 109").splitlines()
        ]
        for priority, rule in re.findall(r"(\d+):\s+(.* proto 109)", sh(judged.namespace, f"{ip} -d rule")):
            entries.append(f"rule pref {priority} {rule}")
        if "::6/128" in sh(judged.namespace, f"{ip} addr"):
            entries.append("addr ::6/128 dev lo nodad")
        for entry in entries:
            kind, _, rest = entry.partition(" ")
            yield f"{ip} {entry}", f"{ip} {kind} del {rest}", f"{ip} {kind} add {rest}"


def judge_deletion(judged, text, has_changed):
    answers = judged.answers()
    cell = f"{judged.kind}: without {text}"
    is_record = not text.startswith("ip -") and not find_rule_ids(text)
    is_marker = re.match(r"ip -\d route local (?!default)", text)  # it only notes what meshnet has set
    if is_record or is_marker:
        assert not has_changed, cell
        return wrong_answers(cell, answers, all_say(True), DAMAGED_RECORD if is_record else "")
    expected = all_say(False)
    if not judged.has_record and answers["diff"].follows and not meshnet.diff(netns=judged.pod.name).differences:
        expected |= dict.fromkeys(WITHOUT_FILE, True)  # what is left is exactly what another spec would write
    return wrong_answers(cell, answers, expected)


SAMPLED_DELETIONS = {
    "default": "record=1|rule pref.*fwmark",
    "long": "nat.out.exclude.cidrs|record=1",
    "0.8.0": "^iptables.*-A PREROUTING.*nat.in.entry",
}


@pytest.mark.timeout(3000)
@pytest.mark.parametrize(
    ("kind", "pattern"), [*SAMPLED_DELETIONS.items(), *(in_sample(kind, "", is_sampled=False) for kind in KINDS)]
)
def test_each_rule_and_route_is_deleted(judged, pattern):
    before = judged.where_connections_go()
    deletions = [one for one in (*rule_deletions(judged), *route_deletions(judged)) if re.search(pattern, one[0])]
    assert deletions
    wrong = {}
    for text, delete, restore in deletions:
        sh(judged.namespace, delete)
        wrong |= judge_deletion(judged, text, judged.where_connections_go() != before)
        sh(judged.namespace, restore)
    assert not wrong


def add_other_rule(judged, script, family):
    same = "iptables-legacy" if judged.backend == "iptables-legacy" else "iptables-nft"
    other = "iptables-nft" if same == "iptables-legacy" else "iptables-legacy"
    same, other = (name.replace("iptables", "ip6tables") if family == 6 else name for name in (same, other))
    own_chain = f"{same} -t nat -I {'ISTIO_OUTPUT' if judged.kind == 'istio' else 'MESHNET_OUT'}"
    if judged.backend == "nftables":
        own_chain = f"nft insert rule inet meshnet nat_out meta nfproto ipv{family}"
        script = script.replace(IDLE, "{own_chain} counter")
        script = script.replace("{own_chain} -p tcp --dport 443 -j RETURN", "{own_chain} tcp dport 443 return")
    words = {"same": same, "other": other, "own_chain": own_chain, "ip": f"ip -{family}", "client": CLIENT[family]}
    words |= {"nft": "ip", "server": REMOTE[4]} if family == 4 else {"nft": "ip6", "server": f"[{REMOTE[6]}]"}
    sh(judged.namespace, script.format(**words, excluded=EXCLUDED[family == 6]))


SAMPLED_RULES = {
    ("default", "appended redirect"),
    ("default", "mark cleared"),
    ("0.9.0", "policy rule for main"),
    ("istio", "notrack"),
    ("redirect", "dnat in the other iptables"),
    ("istio", "idle rule"),
    ("redirect", "firewall"),
}


@pytest.mark.parametrize(
    ("kind", "name", "family"),
    [
        in_sample(kind, name, 4 if (row + column) % 2 == 0 else 6, is_sampled=(kind, name) in SAMPLED_RULES)
        for row, kind in enumerate(KINDS)
        for column, name in enumerate(OTHER_RULES)
    ],
)
def test_another_program_adds_a_rule(judged, name, family):
    pattern, script = OTHER_RULES[name]
    before = judged.where_connections_go()
    add_other_rule(judged, script, family)
    after = judged.where_connections_go()
    follows = after == before
    changes = {
        connection: (before[connection], goes) for connection, goes in after.items() if goes != before[connection]
    }
    cell = f"{judged.kind}: {name}, IPv{family} {changes}"
    assert not wrong_answers(cell, judged.answers(), all_say(follows), "" if follows else pattern)


@pytest.mark.parametrize("kind", ["default"])
@pytest.mark.parametrize("family", [4, in_sample(6, is_sampled=False)])
def test_a_policy_rule_takes_only_the_replies_away(judged, family):
    before = judged.where_connections_go()
    add_other_rule(judged, "{ip} rule add pref 50 iif lo lookup main", family)
    assert judged.where_connections_go() == before | {f"proxy to application {family}": None}
    assert not wrong_answers(f"{judged.kind}: replies, IPv{family}", judged.answers(), all_say(False))
    assert "does not get back to the proxy" in meshnet.diff(netns=judged.pod.name).mismatch


@pytest.mark.parametrize("kind", ["redirect"])
@pytest.mark.parametrize(
    "command", ["addr add 10.77.0.1/32", in_sample("route add local 10.77.0.0/24", is_sampled=False)]
)
def test_an_address_on_lo_is_the_pods_own(judged, command):
    script = f"{{ip}} {command} dev lo; {{same}} -t nat -I PREROUTING -d 10.77.0.1 -j ACCEPT"
    add_other_rule(judged, script, 4)
    assert "> 10.77.0.1:80/tcp" in meshnet.diff(netns=judged.pod.name).mismatch


STRAY_RULES = {
    "excluded port translated": "{same} -t nat -A PREROUTING -p tcp --dport 15021 -j REDIRECT --to-ports 15020",
    "policy rule for arriving packets": "{ip} rule add pref 50 iif eth0 lookup main",
    "published port": (
        "{same} -t nat -A PREROUTING -m addrtype --dst-type LOCAL -p tcp --dport 8080 -j DNAT --to {server}:80"
    ),
}
"""Each matters only to packets that arrive for another host or for localhost."""


@pytest.mark.parametrize("kind", ["default"])
@pytest.mark.parametrize(
    ("name", "family"),
    [
        in_sample(name, family, is_sampled=(name, family) == ("excluded port translated", 4))
        for name in STRAY_RULES
        for family in (4, 6)
    ],
)
def test_packets_that_a_pod_never_gets_do_not_count(judged, name, family):
    before = judged.where_connections_go()
    add_other_rule(judged, STRAY_RULES[name], family)
    assert judged.where_connections_go() == before
    assert not wrong_answers(f"{judged.kind}: {name}, IPv{family}", judged.answers(), all_say(True))


@pytest.mark.parametrize(
    "kind", [in_sample(kind, is_sampled=kind == "redirect") for kind in KINDS if BACKENDS[kind] != "nftables"]
)
def test_the_rules_move_to_the_other_iptables(judged):
    """Only IPv6 moves, so that the pod has rules in both."""
    before = judged.where_connections_go()
    old, new = ("nft", "legacy") if judged.backend == "iptables-nft" else ("legacy", "nft")
    sh(judged.namespace, f"ip6tables-{old}-save | ip6tables-{new}-restore")
    sh(judged.namespace, f"ip6tables-{old}-save | grep -E '^([*]|COMMIT)' | ip6tables-{old}-restore")
    assert judged.where_connections_go() == before
    assert not wrong_answers(f"{judged.kind}: moved", judged.answers(), all_say(True))
