"""Check maps, concatenations and other constructs of foreign rules against the kernel, counter by counter."""

import random
from collections import Counter

import pytest

from meshnet.core.model.cidr import parse_address
from meshnet.core.model.flow import Flow
from meshnet.core.model.value import replace
from meshnet.simulate.choices import outcomes
from meshnet.simulate.walk import SimulatedNamespace
from tests.netns.rigging.shell import run
from tests.netns.simulate.fuzz import MAX_ATTEMPTS, FuzzNetwork, Settings, disagreement, predicted_outcome, random_flow
from tests.netns.simulate.fuzztables import NftablesNetwork
from tests.netns.simulate.language_cases import CASES, NAT, table
from tests.netns.simulate.randomrules import CLIENT, POD, REMOTE, SPECIAL_ADDRESSES
from tests.seed import SEED

SETTINGS = Settings(False, False, 0, False, True)


class CountedPod(SimulatedNamespace):
    def trace(self, result):
        """Leave out rules without a counter. None can follow a verdict map."""
        trace = super().trace(result)
        hops = (hop for hop in trace.hops if hop.rule and ("counter" in hop.rule.text or hop.rule.text[0] == "-"))
        return replace(trace, hops=tuple(hops))


def with_new_port(network, flow):
    network.port += 1
    return replace(flow, source_port=network.port)


def check(network, texts, count):
    rng = random.Random(SEED)
    for text in texts:
        pod = CountedPod([network.parse_rules(text)], network.host(SETTINGS))
        for _ in range(count):
            check_flow(network, pod, random_flow(rng, network.family, 0))


def check_flow(network, pod, flow):
    for _ in range(MAX_ATTEMPTS):
        if not (problem := disagreement(network, pod, with_new_port(network, flow))):
            break
    assert not problem, f"{flow}\n{problem}"


def check_each_kind_of_source(network, text):
    family = network.family
    pod = CountedPod([network.parse_rules(text)], network.host(SETTINGS))
    _, destination = parse_address(POD[family][0])
    for address in (*SPECIAL_ADDRESSES[family], POD[family][0], CLIENT[family][0], REMOTE[family][0]):
        _, source = parse_address(address)
        for interface in ("eth0", "eth1"):
            check_flow(network, pod, Flow("in", family, "udp", source, destination, 80, interface))


@pytest.fixture(scope="module", params=[4, pytest.param(6, marks=pytest.mark.long)])
def network(request):
    network = NftablesNetwork(request.param, "nftables")
    yield network
    network.close()


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("count", [10, pytest.param(60, marks=pytest.mark.long)])
@pytest.mark.parametrize("case", CASES)
def test_rules_as_written_and_as_listed(network, case, count):
    text = table(CASES[case], network.family)
    network.setup(SETTINGS, text)
    check(network, [text, run(network.pod, "nft", "list table inet fuzz")], count)


@pytest.mark.slow
def test_the_reverse_path_of_each_kind_of_source(network):
    rules = ["fib saddr oif exists counter", "fib saddr . iif oif missing counter"]
    text = table({"filter hook prerouting priority raw": rules}, network.family)
    network.setup(SETTINGS, text)
    check_each_kind_of_source(network, text)


def check_shares(network, text):
    network.setup(SETTINGS, text)
    family = network.family
    source, destination = (parse_address(hosts[family][0])[1] for hosts in (CLIENT, POD))
    flow = Flow("in", family, "udp", source, destination, 80, "eth0")
    pod = SimulatedNamespace([network.parse_rules(text)], network.host(SETTINGS))
    predicted = Counter()
    for outcome in outcomes(lambda: pod.walk(flow)):
        predicted[predicted_outcome(outcome.result, family).location] += outcome.share * 12
    assert len(predicted) > 1
    assert Counter(network.send(with_new_port(network, flow)).location for _ in range(12)) == predicted


def test_numgen_shares(network):
    rule = "udp dport 80 redirect to :numgen inc mod 6 offset 1 map { 0-1 : 15001, 2-4 : 15006 }"
    check_shares(network, table({NAT: [rule]}, network.family))


@pytest.mark.slow
@pytest.mark.parametrize("family", [4, pytest.param(6, marks=pytest.mark.long)])
def test_iptables_extensions(family):
    network = FuzzNetwork(family, "nft")
    try:
        rule = "-A PREROUTING -p udp -m statistic --mode nth {} --packet 0 -j REDIRECT --to-ports {}\n"
        check_shares(network, f"*nat\n{rule.format('--every 3', 15001)}{rule.format('! --every 4', 15006)}COMMIT\n")
        matches = ["rpfilter", "rpfilter --loose --validmark", "rpfilter --invert", "recent --set"]
        matches += ["rt --rt-type 0"] if family == 6 else []
        text = "*nat\nCOMMIT\n*raw\n" + "".join(f"-A PREROUTING -m {match}\n" for match in matches) + "COMMIT\n"
        network.setup(SETTINGS, text)
        check(network, [text], 40)
        check_each_kind_of_source(network, text)
    finally:
        network.close()


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("ports", ["1000-2000/1000", "50-9000/40", "8000-8100/443 --random"])
def test_shifted_port_ranges(ports):
    network = FuzzNetwork(4, "legacy")
    try:
        rules = (f"-A OUTPUT -p {name} -j DNAT --to-destination {CLIENT[4][0]}:{ports}\n" for name in ("tcp", "udp"))
        text = f"*nat\n{''.join(rules)}COMMIT\n"
        network.setup(SETTINGS, text)
        check(network, [text], 20)
    finally:
        network.close()
