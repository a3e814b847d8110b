"""A pod's rules add up to a spec that compiles to the same rules."""

import pytest
from hypothesis import Phase, given, settings

import meshnet
from meshnet.core.compiler.pipeline import compile_spec
from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.facts import Facts
from meshnet.core.model.observed.network import NetworkConfig
from meshnet.core.model.routing import PolicyRule, Route
from meshnet.core.model.rule_id import find_rule_ids
from meshnet.core.model.value import replace
from meshnet.core.render.plan import render
from meshnet.core.spec.recover.fields import recover_spec
from meshnet.diagnosis.subject import rules_from_spec
from tests.netns.rigging.specs import host, spec
from tests.strategies import specs

FACTS = Facts(resolvers=(parse_cidr("10.0.0.10"), parse_cidr("fd00::10")), node=(parse_cidr("10.9.9.9"),))
ISTIO = "profile: istio\nmarks: {mask: 0xffffffff}\n"
PODS = [
    "",
    "inbound: {mode: redirect, originalSource: false, ports: [80, 9000-9100]}\ndns: {capture: resolvers}",
    "inbound: {mode: redirect, originalSource: true, validationPort: 15002}\noutbound: {excludeCidrs: [0.0.0.0/0]}",
    "inbound: {connectTo: loopback, ports: [80], validationPort: 15002}\ndropInvalid: true",
    "inbound: {udpPort: 15007, excludeSources: [node]}\noutbound: {udpPort: 15001, otherwise: reject}",
    "outbound: {mode: tproxy, udpPort: 15001, users: [1000]}\ndns: {capture: all}",
    "outbound: {mode: none}\ninterfaces: {exclude: [eth1]}",
    ISTIO + "inbound: {mode: tproxy}\ndns: {capture: all}",
    ISTIO + "inbound: {mode: redirect, originalSource: false}\noutbound: {cidrs: [10.0.0.0/8], excludePorts: [25]}",
]


SOLE_HOLDERS = (
    "mangle.in.tproxy.mid-stream",
    "nat.in.tunnel",
    "nat.out.capture.cidr",
    "mangle.in.guard.invalid",
    "mangle.self.own-pod.",
)


def installed(desired, backend="iptables-nft"):
    loaded = rules_from_spec(desired, backend=backend, facts=FACTS)
    plan = render(loaded.program, backend)
    routes = tuple(entry for entry in plan.routing if isinstance(entry, Route))
    policy_rules = tuple(entry for entry in plan.routing if isinstance(entry, PolicyRule))
    return plan, loaded.rules, NetworkConfig((), routes, policy_rules)


def recompiled(rules, network, backend="iptables-nft"):
    return render(compile_spec(recover_spec(rules, network), FACTS), backend)


def with_rules(rule_sets, convert):
    def in_table(table):
        return replace(table, chains=tuple(replace(chain, rules=convert(chain.rules)) for chain in table.chains))

    return [replace(rule_set, tables=tuple(map(in_table, rule_set.tables))) for rule_set in rule_sets]


@pytest.mark.parametrize("backend", ["iptables-nft", "nftables"])
@pytest.mark.parametrize("text", PODS)
def test_usual_pods(text, backend):
    plan, rules, network = installed(spec(text), backend)
    assert recompiled(rules, network, backend) == plan


@pytest.mark.parametrize("backend", ["iptables-nft", "nftables"])
def test_a_udp_sidecar_that_no_rule_names(backend):
    inbound = "{mode: redirect, originalSource: false, ownPod: false, udpPort: 15007}"
    plan, rules, network = installed(
        spec(f"sidecar: {{uids: [7]}}\ninbound: {inbound}\noutbound: {{mode: none}}"), backend
    )
    assert recompiled(rules, network, backend) == plan


@pytest.mark.slow
@settings(max_examples=30, phases=[Phase.generate])
@given(specs())
def test_any_sidecar(drawn):
    outbound = replace(drawn.outbound, mode="redirect", users="*", original_source=False, original_port=False)
    outbound = replace(outbound, groups=outbound.groups or "*")  # settings for nobody leave no rule to read them from
    sidecar = replace(drawn.sidecar, uids=drawn.sidecar.uids or (1337,))
    desired = replace(drawn, sidecar=sidecar, outbound=outbound, routing=replace(drawn.routing, return_path=False))
    desired = replace(desired, inbound=replace(desired.inbound, refuse_closed_ports=False))  # only a record has it
    plan, rules, network = installed(desired)
    assert sorted(recompiled(rules, network).rules()) == sorted(plan.rules())


@pytest.mark.slow
@pytest.mark.parametrize("text", PODS)
def test_a_lost_rule_is_still_asked_for(text):
    """A value that only the lost rule held, such as an excluded port, is gone with it."""
    _, rules, network = installed(spec(f"families: [ipv4]\n{text}"))
    forgotten = []
    for lost in rules[0].rules():
        remaining = with_rules(rules, lambda chain, lost=lost: tuple(rule for rule in chain if rule is not lost))
        asked_for = find_rule_ids("".join(recompiled(remaining, network).rules()))
        is_noticed = lost.id in asked_for
        if not is_noticed and not lost.id.has_pass("exclude") and not lost.id.startswith(SOLE_HOLDERS):
            forgotten.append(lost.id)
    # Istio's rules look the same with `-i ""`, so only past traffic shows the loss of this one.
    assert set(forgotten) <= ({"nat.out.capture.all"} if ISTIO in text else set())


@pytest.mark.parametrize(
    "text",
    [
        *PODS[-2:],
        ISTIO + "dns: {capture: all}\noutbound: {excludeCidrs: [0.0.0.0/0]}",
        ISTIO + "dns: {capture: all}\noutbound: {excludeCidrs: [10.0.0.0/8, '::/0']}",
        ISTIO + "dns: {capture: all}\noutbound: {groups: []}",
    ],
)
def test_istios_own_rules_have_no_ids(text):
    _, rules, network = installed(spec(text))
    untagged = with_rules(rules, lambda chain: tuple(replace(rule, comment="") for rule in chain))
    recovered = recover_spec(untagged, network)
    tagged = recover_spec(rules, network)
    assert (recovered.profile, recovered.inbound.mode) == ("istio", tagged.inbound.mode)
    assert (recovered.sidecar, recovered.outbound, recovered.dns) == (tagged.sidecar, tagged.outbound, tagged.dns)


def test_a_hosts_rules_are_refused():
    _, rules, network = installed(host("rules: [{from: {users: [1000]}, action: reject}]"))
    with pytest.raises(meshnet.UsageError):
        recover_spec(rules, network)
    assert recover_spec([], network) is None
