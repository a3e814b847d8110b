"""``apply`` names another program's rule if its backend can't overrule that rule's mark."""

import pytest

import meshnet
from meshnet.diagnosis.observe.active_rules import read_active_rules
from tests.leaks.programs import Loaded
from tests.netns.rigging.shell import sh
from tests.netns.rigging.specs import host

TPROXY = "rules: [{from: {interfaces: [lan0]}, action: tproxy, port: 12345}]"


def conflicts(namespace, text, backend):
    changes = meshnet.apply(host(text), netns=namespace.ref.text, backend=backend)
    return [warning for warning in changes.warnings if "packet mark" in warning]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("backend", "program", "tool", "rule"),
    [
        ("iptables-nft", "wg-quick", "nft", "meta mark set ct mark"),
        ("iptables-nft", "restore-mark", "iptables-legacy", "CONNMARK --restore-mark"),
        ("iptables-legacy", "mwan3", "iptables-nft", "0x3f00"),
        ("iptables-legacy", "AWS CNI", "iptables-nft", "--nfmask 0x80"),
    ],
)
def test_a_rule_in_another_table_is_named(namespace, backend, program, tool, rule):
    Loaded(program, tool, is_first=True).load(namespace)
    warnings = conflicts(namespace, TPROXY, backend)
    assert warnings and all(rule in warning and "--backend nftables" in warning for warning in warnings)
    assert not conflicts(namespace, TPROXY.replace("tproxy", "redirect"), backend)
    assert not conflicts(namespace, TPROXY, "nftables")


@pytest.mark.parametrize(("program", "tool"), [("mwan3", "iptables-nft"), ("Tailscale", "iptables-legacy")])
def test_a_rule_that_meshnet_overrules_or_that_has_other_bits_is_no_conflict(namespace, program, tool):
    Loaded(program, tool, is_first=True).load(namespace)
    assert not conflicts(namespace, TPROXY, "iptables-nft")


@pytest.mark.slow
@pytest.mark.parametrize("ip", ["ip", "ip6"])
def test_own_rules_are_recognised_beside_a_rule_that_iptables_cannot_list(namespace, ip):
    def own_rules():
        rule_sets = read_active_rules(namespace).rules
        return {(rules.family, rule) for rules in rule_sets for rule in rules.rules() if rule.id}

    assert not conflicts(namespace, TPROXY, "iptables-nft")
    before = own_rules()
    sh(namespace, f"nft 'add chain {ip} mangle other; add rule {ip} mangle FORWARD counter jump other'")
    sh(namespace, f"nft 'insert rule {ip} mangle PREROUTING tcp dport {{ 1, 2 }} ct state new accept'")
    assert own_rules() == before
    assert not conflicts(namespace, TPROXY, "iptables-nft")
    sh(namespace, f"nft 'add chain {ip} mangle later {{ type filter hook prerouting priority 0; }}'")
    sh(namespace, f"nft 'add rule {ip} mangle later meta mark set 0'")
    assert len(conflicts(namespace, TPROXY, "iptables-nft")) == 1
