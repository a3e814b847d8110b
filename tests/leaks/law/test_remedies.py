"""Beside random firewalls, the specs in the warnings end those warnings, and close nothing that was open."""

import contextlib
import re
from random import Random

import pytest

from meshnet.core.compiler.meaning import predict_intent
from meshnet.core.compiler.pipeline import compile_policy, translate
from meshnet.core.model.cidr import parse_address
from meshnet.core.model.facts import Facts
from meshnet.core.model.flow import Flow
from meshnet.core.model.host_spec import ListFile
from meshnet.core.spec.load import load_any
from meshnet.diagnosis.observe.namespace import read_namespace
from meshnet.diagnosis.relaying.messages import REJECT_THE_SAME
from meshnet.diagnosis.relaying.search import Services, find_passed_rules
from tests.leaks.commands import THIS_CHECKOUT
from tests.leaks.law.site import PolicySite
from tests.leaks.law.surroundings import RULE_PRIORITIES, VPN_TABLE, random_surroundings
from tests.leaks.law.world import SENDERS, random_attempt
from tests.seed import SEED

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.needs("cgroup v2")]

RELAYED = "rules: [{from: {interfaces: [br-+, guest0]}, action: proxy}, {from: {users: [4001-4004]}, action: proxy}]"
FLUSHES = [f"rule flush pref {priority}" for priority in RULE_PRIORITIES] + [f"route flush table {VPN_TABLE}"]
RESET = ["nft flush ruleset"] + [f"ip -{family} {flush} || true" for family in (4, 6) for flush in FLUSHES]


def spec(name, text):
    return load_any(f"apiVersion: meshnet/v1\nkind: Host\nname: {name}\n{text}", name, ListFile)


def as_packet(site, flow, interface):
    sender, target = flow.sender, (parse_address(flow.address)[1], flow.port)
    if sender.is_local:
        owner = {"uid": sender.uid, "gid": sender.gid, "cgroup": site.localise(sender.cgroup)}
        return Flow("out", flow.family, flow.transport, 0, *target, interface, **owner)
    source = parse_address(sender.addresses[flow.family])[1]
    return Flow(
        "in",
        flow.family,
        flow.transport,
        source,
        *target,
        sender.interface,
        forwarded=True,
        mac=sender.mac,
        exit=interface,
    )


@pytest.mark.parametrize("count", [12, pytest.param(200, marks=pytest.mark.long)])
def test_random_firewalls(count):
    random, relayed, warned, in_words = Random(SEED), spec("relayed", RELAYED), 0, 0
    with contextlib.ExitStack() as stack:
        site = PolicySite(stack, THIS_CHECKOUT)
        for _ in range(count):
            senders = random.sample(SENDERS, 2)
            surroundings = random_surroundings(random, senders, "iptables-nft")
            site.configure(RESET + surroundings.commands())
            loaded, _ = read_namespace(site.host)
            passed = find_passed_rules(compile_policy([relayed], Facts()), loaded, Services())
            context, warned = "\n".join([*surroundings.commands(), *map(str, passed)]), warned + len(passed)
            if any(one.remedy == REJECT_THE_SAME for one in passed):  # the spec would be too long for a message
                in_words += 1
                continue
            remedies = [spec(f"keep{n}", re.search("`(.*)`", one.remedy)[1]) for n, one in enumerate(passed)]
            assert not find_passed_rules(compile_policy([relayed, *remedies], Facts()), loaded, Services()), context
            intent = translate([spec("none", ""), *remedies], Facts())
            flows = (random_attempt(random, 9, [*SENDERS, *senders * 4]).flow() for _ in range(200))
            for flow in filter(surroundings.lets_out, flows):
                prediction = predict_intent(intent, as_packet(site, flow, surroundings.exit_of(flow)))
                assert prediction.disposition == "direct", f"{flow}\n{context}"
    assert warned > 4 * in_words
