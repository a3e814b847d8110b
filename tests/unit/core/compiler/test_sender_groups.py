"""A policy's kernel rules grow in proportion to it, and lead each sender to a listener that has its rules."""

import json
from itertools import product
from random import Random

import pytest

from meshnet.core.compiler.intent import sender_groups
from meshnet.core.compiler.intent.host import spec_policy
from meshnet.core.compiler.intent.listener_ports import assign_ports
from meshnet.core.compiler.intent.sender_overlap import spelled_out
from meshnet.core.compiler.meaning import predict_intent, selects
from meshnet.core.compiler.overlap import find_overlaps
from meshnet.core.compiler.pipeline import compile_policy, compile_specs, translate
from meshnet.core.model.cidr import format_address
from meshnet.core.model.facts import Facts
from meshnet.core.model.flow import Flow
from meshnet.core.model.host_spec import HostSpec
from meshnet.core.model.name_policy import uses_names
from meshnet.core.render.plan import render
from meshnet.host.user_files import parse_spec
from meshnet.service.supervisor.egress_plans import build_plan
from tests.router_policies import DEFAULTS, EFFECTS, SENDERS, Kind, mac, random_connection, random_kind
from tests.seed import SEED
from tests.unit.core.compiler.short_hosts import host
from tests.unit.core.compiler.simulated_hosts import simulated, simulated_router

FIRST_UID = 1000
BACKENDS = ("iptables-nft", "nftables")
DRAWS = [*range(4), *(pytest.param(number, marks=pytest.mark.long) for number in range(4, 100))]


def spec_for(name, action, user_ranges):
    lines = ["apiVersion: meshnet/v1", "kind: Host", f"name: {name}", "rules:"]
    for port, (first, last) in enumerate(user_ranges, 1):
        lines.append(f"- {{from: {{users: [{first}-{last}]}}, to: {{ports: [{port}]}}, action: {action}}}")
    return parse_spec("\n".join(lines), name)


def proxy_of(*specs):
    return compile_policy(specs, Facts()).proxies[specs[0].name]


def origins_for(uid, user_ranges):
    return [f"rules[{index}]" for index, (first, last) in enumerate(user_ranges) if first <= uid <= last]


@pytest.mark.parametrize("step", [1, -1])
def test_nested_clients_get_one_port_each(step):
    nested = [(FIRST_UID, FIRST_UID + size) for size in range(1, 13)][::step]
    assert len(proxy_of(spec_for("own", "proxy", nested)).ports()) == len(nested)
    everyone = spec_for("own", "proxy", [max(nested)])
    assert len(proxy_of(everyone, spec_for("other", "reject", nested)).ports()) == len(nested)


def test_the_group_of_a_user_has_exactly_its_rules():
    random = Random(SEED)
    uids = range(FIRST_UID, FIRST_UID + 8)
    for _ in range(15):
        own = [sorted(random.sample(uids, 2)) for _ in range(4)]
        other = [sorted(random.sample(uids, 2)) for _ in range(3)]
        proxy = proxy_of(spec_for("own", "proxy", own), spec_for("other", "reject", other))
        for uid in uids:
            group = proxy.group_of(Flow("out", 4, "tcp", 1, 2, 443, "eth0", uid=uid, gid=0))
            assert bool(group) == bool(origins_for(uid, own))
            if group:
                assert [rule.origin for rule in group.rules] == origins_for(uid, own)
                assert [rule.origin for rules in group.others for rule in rules] == origins_for(uid, other)


def test_exempt_devices_need_no_port():
    kind = Kind([("macs", "exempt"), ("addresses", "exempt")], [DEFAULTS[0]] * 3)
    assert proxy_of(*kind.specs(24)).ports() == proxy_of(*kind.specs(0)).ports()


@pytest.mark.parametrize(("device", "overlaps"), [(0, False), (1, True)])
def test_another_spec_may_take_the_dns_of_an_exempt_device(device, overlaps):
    (lan,) = Kind([("macs", "exempt")], [DEFAULTS[0]]).specs(1)
    other = host(f"from: {{macs: ['{mac(device)}']}}, to: {{cidrs: [host], ports: [53]}}, action: redirect, port: 9")
    assert any(find_overlaps(translate([lan, other], Facts()).captures)) == overlaps


def test_new_listeners_never_take_the_port_of_another():
    names = [f"device {number}" for number in range(600)]
    owners = {}
    for count in range(0, len(names) + 1, 50):
        for name, port in zip(names, assign_ports(HostSpec(), names[:count], ()), strict=False):
            assert owners.setdefault(port, name) == name


def kernel_rules(specs):
    program = compile_specs(specs, Facts())
    return [sum(1 for _ in render(program, backend).rules()) for backend in BACKENDS]


@pytest.mark.slow
@pytest.mark.parametrize("number", DRAWS)
def test_ten_times_the_rules_or_devices_give_at_most_twelve_times_the_kernel_rules(number):
    random = Random(f"{SEED} {number}")
    kind = random_kind(random)
    repeats = random.randint(1, 2)
    devices = random.randint(1, 5)
    small = kernel_rules(kind.specs(repeats, devices))
    for specs in (kind.specs(10 * repeats, devices), kind.specs(repeats, 10 * devices)):
        for before, after in zip(small, kernel_rules(specs), strict=True):
            assert after <= 12 * before, (kind, repeats, devices)


@pytest.mark.slow
@pytest.mark.parametrize(("effect", "others"), [("exempt names", "blocked ports"), ("exempt", "exempt")])
def test_a_device_with_two_addresses_doesnt_repeat_those_of_the_others(effect, others):
    kind = Kind([("macs with addresses", effect), ("both families", others)], [DEFAULTS[0]] * 3)
    for before, after in zip(kernel_rules(kind.specs(2, 5)), kernel_rules(kind.specs(20, 5)), strict=True):
        assert after <= 12 * before


@pytest.mark.slow
@pytest.mark.parametrize("number", DRAWS[:12])
def test_chains_that_continue_in_others_agree_with_the_spec(number):
    """Each device's own rule overrides a rule for its address, or adds one."""
    random = Random(f"{SEED} {number}")
    effects = [EFFECTS[name]([0]) for name in ("exempt", "blocked", "own upstream", "exempt names")]
    rules = [
        {"from": SENDERS["macs with addresses"]([device]), **random.choice([*effects, DEFAULTS[0]])}
        for device in range(5)
    ]
    rules += [{"from": SENDERS["both families"]([device]), **random.choice(effects)} for device in range(2, 9)]
    (document,) = Kind([], [DEFAULTS[0]]).documents(0)
    specs = [parse_spec(json.dumps(document | {"rules": [*rules, *document["rules"]]}), "spec")]
    intent = translate(specs, Facts())
    routers = [simulated_router(compile_specs(specs, Facts()), backend) for backend in BACKENDS]
    for flow in (random_connection(random, 9) for _ in range(500)):
        prediction = predict_intent(intent, flow)
        assert {simulated(router, flow) for router in routers} == {prediction.port or prediction.disposition}, flow


def rules_for(policy, flow):
    return [rule for key, rule in policy.rules if any(selects(senders, flow) for senders in policy.selectors[key])]


def deciding(rules):
    """Return the origins of the rules up to the first one for everything."""
    end = next((index + 1 for index, rule in enumerate(rules) if rule.takes_every_name), None)
    return [rule.origin for rule in rules[:end]]


@pytest.mark.slow
@pytest.mark.parametrize("number", DRAWS)
def test_each_connection_reaches_a_listener_with_its_senders_rules(number, monkeypatch, tmp_path):
    random = Random(f"{SEED} {number}")
    if number % 2:
        monkeypatch.setattr(sender_groups, "MAX_GROUPS", 0)
    kind = random_kind(random)
    repeats = 30 // len(kind.pattern) if number % 4 > 1 else 2  # long chains are split
    specs = kind.specs(repeats)
    intent = translate(specs, Facts())
    policy = compile_policy(specs, Facts())
    plans = {name: build_plan(policy, name, dict.fromkeys(policy.hosts, tmp_path), {}) for name in policy.proxies}
    written = [spec_policy(spec, Facts()) for spec in specs]
    routers = [simulated_router(compile_specs(specs, Facts()), backend) for backend in BACKENDS]
    flows = [random_connection(random, repeats * len(kind.pattern)) for _ in range(150)]
    for flow in flows:
        prediction = predict_intent(intent, flow)
        assert {simulated(router, flow) for router in routers} == {prediction.port or prediction.disposition}, flow
        rules = {spec.name: rules_for(spec, flow) for spec in written}
        if flow.port == 53 and any(map(uses_names, rules.values())):
            assert prediction.disposition != "direct", flow
        if prediction.port:
            group = plans[prediction.spec].group_of(prediction.port, format_address(flow.family, flow.source))
            assert deciding(group.rules) == deciding(rules.pop(prediction.spec)), flow
            foreign = {rule.origin for others in group.others for rule in others}
            for others in rules.values():
                acting = {rule.origin for rule in others if rule.action != "direct"}
                assert acting & set(deciding(others)) <= foreign <= {rule.origin for rule in others}, flow
            assert flow.port != 53 or group.uses_names == (prediction.reason == "proxy.dns"), flow
    with_tree = [capture for spec in intent.captures for capture in spec.captures if capture.selector.among]
    for capture, flow in product(with_tree, flows[:10]):
        assert sum(selects(part.selector, flow) for part in spelled_out([capture])) == selects(capture.selector, flow)
