"""meshnet names each rule of another firewall that its proxy passes, and the remedy in the warning works."""

import contextlib
import re
import signal
import tempfile
from pathlib import Path

import pytest

import meshnet
from tests.netns.rigging.egress import OTHER, Office
from tests.netns.rigging.home import SERVER, WAN
from tests.netns.rigging.shell import sh

pytestmark = [pytest.mark.root, pytest.mark.slow]

TOPIC, USER = "another program's firewall", 4242
FROM_LAN, FROM_USER = "from: {interfaces: [br-lan]}", f"from: {{users: [{USER}]}}"
NAMES = "to: {domains: ['*.test']}, action: proxy"
RELAYED = f"rules: [{{{FROM_LAN}, {NAMES}}}, {{{FROM_USER}, {NAMES}}}]"
VPN = """ip link add wg0 up type veth peer name wg1; ip link set wg1 up; ip address add 10.8.0.2/24 dev wg0
ip route add default via 10.8.0.1 table 42
"""
MARKED = VPN + "ip rule add fwmark 7 table 42; iptables-nft -t mangle -A"


def nft(hook, rules):
    return f"nft 'table inet fw {{ chain c {{ type filter hook {hook} priority 0; {rules}; }}; }}'"


@pytest.fixture
def office():
    with tempfile.TemporaryDirectory(prefix="meshnet-fw-") as folder, contextlib.ExitStack() as stack:
        Path(folder).chmod(0o755)
        office = Office(stack, Path(folder))
        with office.router.entered():
            yield office
            meshnet.remove()


def passed(result):
    return [warning for warning in result.warnings if TOPIC in warning]


def follow_remedy(office, warning):
    remedy = re.findall("`(.*?)`", warning)[-1]
    print(warning)
    if remedy.startswith("ip "):
        sh(office.router, remedy)
    else:
        meshnet.apply(office.write("keep.yaml", f"apiVersion: meshnet/v1\nkind: Host\nname: keep\n{remedy}\n"))


PASSED = {
    "address": (nft("forward", f"iifname br-lan ip daddr {OTHER[4]} drop"), f"{OTHER[4]} drop` in inet fw c"),
    "legacy": (f"ip6tables-legacy -A FORWARD -d {OTHER[6]} -p udp -j REJECT", "transport: udp"),
    "policy": (
        "iptables-nft -P FORWARD DROP; iptables-nft -A FORWARD -p tcp --dport 443 -j ACCEPT",
        "the drop policy in",
    ),
    "source": (nft("forward", "ip saddr 192.168.1.77 ip daddr 192.168.0.0/16 drop"), "cidrs: [192.168.1.77]"),
    "known devices": (nft("forward", "ether saddr != { 02:00:00:00:00:07, 02:00:00:00:00:08 } drop"), "direct"),
    "all but one": (nft("forward", "ip6 saddr != fd00:1::5 tcp dport 22 drop"), 'cidrs: ["fd00:1::5"]'),
    "one family": (f"iptables-nft -A OUTPUT -m owner --uid-owner {USER} -j REJECT", f"user {USER}"),
    "dns": (nft("forward", "udp dport 53 reject"), "UDP port 53"),
    "own resolver": (nft("input", "iifname br-lan udp dport 53 drop"), "cidrs: [host], ports: [53]"),
    "user": (nft("output", f"meta skuid {USER} tcp dport 25 reject"), f"user {USER}"),
    "group": (f"iptables-nft -A OUTPUT -m owner --gid-owner 77 -d {OTHER[4]} -j DROP", "group 77"),
    "VPN down": (nft("forward", "oifname != wg0 drop"), "to: {interfaces: [wg0]}"),
    "two rules": (nft("forward", "ether saddr 02:00:00:00:00:07 tcp dport 80 drop; tcp dport 25 drop"), "25 drop` and"),
    "kill switch": (
        f"{VPN}ip rule add iif br-lan table 42; {nft('forward', 'meta nfproto ipv4 oifname != wg0 drop')}",
        "while wg0 is down",
    ),
    "user's mark": (
        f"{MARKED} OUTPUT -m owner --uid-owner {USER} -j MARK --set-mark 7",
        f"uidrange {USER}-{USER} table 42",
    ),
    "port's mark": (f"{MARKED} PREROUTING -i br-lan -p tcp --dport 443 -j MARK --set-mark 7", "dport 443 table 42"),
}


@pytest.mark.parametrize(("script", "expected"), PASSED.values(), ids=PASSED)
def test_the_rule_is_named_until_the_remedy_is_followed(office, script, expected):
    sh(office.router, script)
    (warning,) = passed(meshnet.apply(office.spec(RELAYED)))
    assert expected in warning
    follow_remedy(office, warning)
    assert not passed(meshnet.status())


@pytest.mark.parametrize("hook", ["prerouting", "input"])
def test_a_rule_against_spoofing_hides_no_passed_rule(office, hook):
    sh(office.router, nft(hook, f"iifname lo ip saddr {WAN[4]} drop"))
    sh(office.router, f"iptables-nft -A OUTPUT -m owner --uid-owner {USER} -d {OTHER[4]} -j REJECT")
    spec = office.spec(f"rules: [{{{FROM_USER}, to: {{cidrs: [{OTHER[4]}]}}, action: proxy}}]")
    (warning,) = passed(meshnet.apply(spec, dry_run=True))
    assert f"user {USER}" in warning


def test_no_false_alarm(office):
    blocked = nft("forward", f"ip daddr {OTHER[4]} tcp dport 80 drop")
    cases = [
        (
            nft(
                "forward",
                "policy drop; ct state established accept; ip saddr 192.168.1.0/24 oifname != br-lan accept; "
                "ip6 saddr fd00:1::/64 accept",
            ),
            RELAYED,
        ),
        (nft("forward", "ct state invalid drop; iifname != br-lan drop"), RELAYED),
        (nft("output", f"meta skuid 77 drop; ip daddr {OTHER[4]} drop"), RELAYED),
        (nft("prerouting", "meta mark set 7"), RELAYED),
        (blocked, f"rules: [{{{FROM_USER}, action: proxy}}]"),
        (blocked, f"rules: [{{{FROM_LAN}, to: {{domains: [ads.test]}}, action: reject}}]"),
        (blocked, f"rules: [{{{FROM_LAN}, to: {{cidrs: [{SERVER[4]}]}}, action: proxy}}]"),
        (blocked, f"rules: [{{{FROM_LAN}, to: {{cidrs: [{OTHER[4]}]}}, action: reject}}, {{{FROM_LAN}, {NAMES}}}]"),
    ]
    for script, spec in cases:
        sh(office.router, f"nft flush ruleset; {script}")
        assert not passed(meshnet.apply(office.spec(spec), dry_run=True)), (script, spec)


def test_a_rule_that_cannot_be_simulated_is_not_called_harmless(office):
    sh(office.router, nft("forward", 'meta hour "22:00"-"23:00" drop'))
    (warning,) = passed(meshnet.apply(office.spec(RELAYED), dry_run=True))
    assert "meta hour" in warning and "may be stopped" in warning


def test_every_way_of_applying_warns(office):
    sh(office.router, PASSED["address"][0])
    spec = office.spec(RELAYED)
    for arguments in (("apply", spec), ("watch", "--once", "--dir", office.folder)):
        meshnet.remove()
        assert TOPIC in " ".join(office.meshnet(*map(str, arguments)).err.split()), arguments
    meshnet.remove()
    up = office.up(spec)
    up.expect("passes")
    office.spec(RELAYED.replace("*.test", "a.test"))
    up.process.send_signal(signal.SIGHUP)
    up.expect("passes", 2)


def test_a_later_rule_is_noticed_and_the_remedy_holds_on_the_wire(office):
    office.up(office.spec(RELAYED))
    assert not passed(meshnet.status())
    sh(office.router, nft("forward", f"policy drop; ct state established accept; ip daddr {SERVER[4]} accept"))
    assert office.visit("other.test") == WAN[4]
    (warning,) = passed(meshnet.status())
    (finding,) = (one for one in meshnet.doctor().findings if one.kind == "firewall-passed")
    assert finding.summary in warning and finding.fix in warning
    office.meshnet("doctor", "--save", str(office.folder / "saved.json"))
    assert finding in meshnet.doctor(office.folder / "saved.json").findings
    follow_remedy(office, warning)
    assert [office.visit("other.test", family=family) for family in (4, 6)] == ["refused"] * 2
    assert office.visit("a.test") == WAN[4]
    assert not passed(meshnet.status())
