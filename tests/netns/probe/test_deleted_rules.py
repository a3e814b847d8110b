"""Delete each rule of a spec in turn: verify fails, and a probe notices unless the summary said that none would."""

import pytest

import meshnet
from meshnet.core.kernel import links
from meshnet.probe.listen import Listeners, listener_configs
from tests.netns.probe.pod_faults import deletions
from tests.netns.rigging import foreign
from tests.netns.rigging.shell import run
from tests.netns.rigging.sites import BACKENDS
from tests.netns.rigging.snapshot import snapshot
from tests.netns.rigging.specs import host, spec

PODS = {
    "tproxy": "inbound: {mode: tproxy}",
    "redirect": "inbound: {mode: redirect, validationPort: 15002}\ndropInvalid: true",
    "dns": "inbound: {mode: redirect, originalSource: true}\ndns: {capture: all}\noutbound: {excludePorts: [25]}",
}
ROUTER = """\
rules:
- {from: {interfaces: [lan0]}, to: {ports: [443]}, transport: tcp, action: tproxy, port: 12345}
- {from: {users: [1000]}, action: reject}
"""
UNNOTICEABLE = {
    "mangle.in.early.capture": "without this shortcut, the rule for open sockets delivers the same segments",
    "mangle.in.early.capture.no-listener": "it matches only while nothing listens",
    "mangle.in.tproxy.established": "the shortcut comes first, except for connections from before an upgrade",
    "mangle.in.tproxy.mark": "likewise",
    "mangle.in.tproxy.accept": "likewise",
    "mangle.out.early.application": "it only saves time",
    "mangle.out.early.leaving": "likewise",
    "mangle.in.clash.forgotten": "it matches only after conntrack has lost a connection",
    "mangle.in.tproxy.reply": "the rule for older connections also passes replies, after their SYN",
    "mangle.in.guard.from-localhost": "the kernel drops such a packet too, unless route_localnet is set",
    "mangle.in.clash.proxy": "on nftables, a socket in TIME-WAIT doesn't lead to its chain",
    "nat.out.validation.uid-1337": "in IPv6 REDIRECT mode, the rule for the proxy's own pod redirects ::6 too",
    "nat.out.validation.gid-1337": "likewise",
    "mangle.in.clash.unanswered": "it only shortens a wait, after one port has clashed twice in a minute",
    "mangle.in.tproxy.capture.no-listener": "it matches only while nothing listens, and verify provides a listener",
    "nat.out.passthrough.bypass": "in TPROXY mode, the rules for the proxy's ids and for lo exempt the same packets",
    "nat.out.original-source.done": "likewise, in TPROXY mode",
    "mangle.out.original-source.done": "in REDIRECT mode, no later rule of its chain matches the proxy's packets",
    "raw.out.dns.uid-1337": "the proxy's query still leaves. Only the entry of another query could capture it",
    "raw.out.dns.gid-1337": "likewise",
    "raw.out.dns.direct-udp": "the query isn't translated, so without a firewall its answer arrives in any zone",
}
"""Why no probe can miss a rule."""

UNNOTICED_IN_IPV4 = {
    "tproxy": {
        "mangle.in.clash.forgotten",
        "mangle.in.clash.unanswered",
        "mangle.in.early.capture",
        "mangle.in.tproxy.accept",
        "mangle.in.tproxy.established",
        "mangle.in.tproxy.mark",
        "mangle.in.tproxy.reply",
        "mangle.out.early.application",
        "mangle.out.early.leaving",
        "nat.out.original-source.done",
        "nat.out.passthrough.bypass",
    },
    "redirect": {"mangle.in.guard.from-localhost", "mangle.out.original-source.done"},
}
"""The exact rules whose loss only the comparison with the spec shows, on iptables-legacy."""


def unnoticed_by_probes(namespace, desired, backend, family, choose=list):
    """Return the ids of the chosen rules that no probe misses, and how many rules were deleted."""
    meshnet.apply(desired, netns=namespace.ref.text, backend=backend)
    complete = meshnet.verify(desired, netns=namespace.ref.text)
    assert complete.ok and not complete.not_probed, str(complete)
    chosen, unnoticed = choose(deletions(namespace, backend, family)), []
    for rule_id, command, text in chosen:
        run(namespace, *command, text=text)
        result = meshnet.verify(desired, netns=namespace.ref.text)
        assert not result.ok and result.rules_missing == (rule_id,), rule_id
        if all(probe.ok for probe in result.probes):
            unnoticed.append(rule_id)
    unproven = {rule.id for rule in complete.rules_unproven if rule.family in (family, "inet")}
    print(f"{len(unnoticed)} of {len(chosen)} unnoticed: {unnoticed}; also unproven: {unproven - set(unnoticed)}")
    assert set(unnoticed) <= unproven, "the summary claims too much"
    return unnoticed, len(chosen)


def pod_spec(name, family):
    return spec(f"families: [ipv{family}]\n{PODS[name]}")


@pytest.mark.regression
@pytest.mark.slow
@pytest.mark.timeout(1200)  # one verify for each of 48 rules
@pytest.mark.parametrize(
    ("backend", "family"),
    [("iptables-legacy", 4), *(pytest.param(one, 6, marks=pytest.mark.long) for one in ("iptables-nft", "nftables"))],
)
@pytest.mark.parametrize("name", [pytest.param(one, marks=[] if one == "tproxy" else pytest.mark.long) for one in PODS])
def test_each_rule_of_a_pod(namespace, name, backend, family):
    unnoticed, total = unnoticed_by_probes(namespace, pod_spec(name, family), backend, family)
    assert set(unnoticed) <= set(UNNOTICEABLE)
    if family == 4 and name in UNNOTICED_IN_IPV4:
        assert set(unnoticed) == UNNOTICED_IN_IPV4[name]
    shortcuts = [rule_id for rule_id in unnoticed if rule_id.has_pass("early")]  # they must change no result
    assert len(unnoticed) - len(shortcuts) <= total / 5


@pytest.mark.long
def test_each_rule_of_a_host(namespace):
    """Most of a Host's rules serve later packets, which would reach a real proxy. Its decisions must be probed."""
    for key in ("net/ipv4/ip_forward", "net/ipv6/conf/all/forwarding"):
        links.write_sysctl(namespace, key, 1)
    unnoticed, _ = unnoticed_by_probes(namespace, host(ROUTER), "iptables-legacy", 4)
    assert not [rule_id for rule_id in unnoticed if rule_id.is_host_rule and rule_id.table == "mangle"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "backend", "family", "steps"),
    [
        ("tproxy", "nftables", 6, ("translated", "mid-stream", "tag", "stale")),
        ("redirect", "iptables-nft", 6, ("invalid",)),
    ],
)
def test_rules_that_no_first_packet_needs(namespace, name, backend, family, steps):
    def choose(candidates):
        return [deletion for deletion in candidates if deletion[0].step in steps]

    unnoticed, total = unnoticed_by_probes(namespace, pod_spec(name, family), backend, family, choose)
    assert total >= len(steps) and set(unnoticed) <= set(UNNOTICEABLE)


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_a_running_proxy_gets_no_probe_and_fewer_rules_are_proven(namespace, backend):
    desired = spec(PODS["tproxy"] + "\ndropInvalid: true")
    meshnet.apply(desired, netns=namespace.ref.text, backend=backend)
    before = snapshot(namespace)
    idle = meshnet.verify(desired, netns=namespace.ref.text)
    assert {rule.id for rule in idle.rules_unproven} <= set(UNNOTICEABLE)
    assert f"{len(idle.rules_unproven)} rules were checked for presence" in str(idle)
    assert "presence" not in idle.text(verbose=False)
    with namespace.entered():
        servers = Listeners(one for family in (4, 6) for one in listener_configs(desired, family, [("tcp", 8080)]))
    with servers:
        busy = meshnet.verify(desired, netns=namespace.ref.text)
        for server in servers.servers:
            with pytest.raises(BlockingIOError):
                server.accept()
    assert busy.ok and sum("older" in probe.name for probe in busy.probes) == 4, str(busy)
    assert set(busy.rules_unproven) > set(idle.rules_unproven)
    assert snapshot(namespace) == before


@pytest.mark.slow
def test_an_older_connection_passes_a_firewall_that_demands_a_syn(namespace):
    desired = pod_spec("tproxy", 4)
    meshnet.apply(desired, netns=namespace.ref.text, backend="iptables-nft")
    foreign.firewall(namespace, "nft", "-A INPUT -p tcp ! --syn -m conntrack --ctstate NEW -j DROP")
    result = meshnet.verify(desired, netns=namespace.ref.text)
    assert result.ok and not result.not_probed, str(result)
    assert "mangle.in.tproxy.mid-stream" not in {rule.id for rule in result.rules_unproven}


@pytest.mark.slow
def test_applying_again_restores_a_rule_that_no_probe_needs(namespace):
    desired, name = pod_spec("tproxy", 4), namespace.ref.text
    meshnet.apply(desired, netns=name, backend="iptables-nft")
    run(namespace, "iptables-nft", "-t", "mangle", "-D", "MESHNET_DIVERT", "2")
    assert "lost the rule mangle.in.tproxy.accept; apply the spec again" in str(meshnet.verify(desired, netns=name))
    meshnet.apply(desired, netns=name)
    assert meshnet.verify(desired, netns=name).ok
