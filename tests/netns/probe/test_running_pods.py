"""verify agrees with real requests, whoever wrote the rules, and the pod's programs don't notice it."""

import itertools
import random
import re
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

import meshnet
from tests.netns.probe.pod_faults import draw_fault, nothing, script
from tests.netns.probe.program_faults import draw_program_fault
from tests.netns.probe.running_pods import APP_PORT, RunningPod, Setup
from tests.netns.rigging.commands import meshnet as command
from tests.netns.rigging.shell import run
from tests.netns.rigging.snapshot import snapshot
from tests.seed import SEED
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.needs("envoy", "dnsmasq", "openssl")]

DRAWS_PER_POD = 3
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 20))]


@pytest.mark.law(7)
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("mode", ["tproxy", "redirect"])
@pytest.mark.parametrize("installer", ["apply", "init", "cni"])
def test_verify_agrees_with_real_requests(pod, tmp_path, installer, mode, seed):
    rng = random.Random(f"{SEED}/{installer}/{mode}/{seed}")
    setup = Setup.draw(rng, installer, mode)
    mistakes = []
    with RunningPod(pod, setup, tmp_path) as running:
        running.start()
        for index in range(DRAWS_PER_POD):
            draw = rng.choice([draw_fault, draw_program_fault]) if index else nothing
            with draw(rng, running) as fault:
                # This runs all stages of the plain form first, so that form passes whenever this one does.
                result = meshnet.verify(netns=pod.name, connect=APP_PORT)
                # Rules for rare cases can be missing without harm to these requests.
                has_losses = bool(result.rules_missing or result.routes_missing)
                passes = replace(result, rules_missing=(), routes_missing=()).ok
                seconds = 10 if passes else 1
                wrong = running.wrong_requests(seconds)
                if not (wrong or passes) and draw is draw_fault:  # the probes stand for every protocol
                    wrong = running.wrong_greeting(seconds)
                if wrong:
                    agrees = not passes
                else:
                    is_complete = result.answer.startswith("traffic gets through") and not result.has_untested_legs
                    agrees = (has_losses and draw is draw_fault) or is_complete
            print(f"draw: {'agrees' if agrees else 'DISAGREES'}, requests {'fail' if wrong else 'pass'}: {fault}")
            print(f"  {result.answer}")
            if not agrees:
                mistakes.append(f"{fault}: {wrong}\n{result.text(verbose=False)}")
            if wrong and draw is draw_fault:
                running.start_proxy()  # its stuck connections would count against the next draw
    assert not mistakes, "\n".join([str(setup), *mistakes])


def proxy_count(running):
    """Return the connections that Envoy has accepted, or the lines of the embedded proxy's log."""
    if running.setup.proxy == "embedded":
        return len(running.log.read_text().splitlines())
    stats = run(running.pod.pod, "curl", "-s", "--noproxy", "*", "http://127.0.0.1:15000/stats")
    return sum(map(int, re.findall(r"^listener\.(?:in|out)bound\.downstream_cx_total: (\d+)", stats, re.MULTILINE)))


@pytest.mark.regression
@pytest.mark.parametrize("count", [300, pytest.param(10_000, marks=pytest.mark.long)])
@pytest.mark.parametrize(
    "setup", [Setup(), Setup("init", "envoy", mode="redirect", keeps_source=False)], ids=["embedded", "envoy"]
)
def test_real_connections_are_undisturbed(pod, tmp_path, setup, count):
    with RunningPod(pod, setup, tmp_path) as running, ThreadPoolExecutor(4) as pool:
        running.start()
        assert meshnet.verify(netns=pod.name)
        served = running.served
        logged = proxy_count(running)
        requests = itertools.cycle(running.requests().values())
        sent = 0

        def send_until(verified):
            total = 0
            while not verified.done():
                ask, answer = next(requests)
                assert ask(20) == answer
                total += 1
            return total

        while sent < count:
            verified = pool.submit(command, "verify", "--netns", pod.name)
            sent += sum(pool.map(send_until, [verified] * 3))
            assert verified.result().code == 0, verified.result().out + verified.result().err
            print(f"verified beside {sent} connections")
        assert running.served == served + sent
        wait_until(lambda: proxy_count(running) >= logged + sent)
        assert proxy_count(running) == logged + sent


@pytest.mark.parametrize("mode", ["tproxy", "redirect"])
def test_no_datagram_reaches_a_program_and_nothing_stays(pod, tmp_path, mode):
    with RunningPod(pod, Setup("cni", mode=mode, has_dns=True, has_udp=True), tmp_path) as running:
        running.start()
        before = running.served, snapshot(pod.pod)
        result = meshnet.verify(netns=pod.name)
        assert result.answer == "the rules are right, and let the application see the client's address"
        legs = {(probe.leg, probe.flow.transport, probe.family) for probe in result.probes}
        names = ["client to proxy", "proxy to application", "application to proxy", "proxy to server"]
        assert legs >= set(itertools.product([*names, "application to DNS proxy"], ["tcp", "udp"], [4, 6]))
        assert (running.served, snapshot(pod.pod)) == before
        assert "SYN-RECV" not in run(pod.pod, "ss", "-tan")


def test_no_handshake_stays_open_behind_nat(pod, tmp_path):
    setup = Setup("init", "envoy", profile="istio", mode="redirect", families=(4,), keeps_source=False)
    with RunningPod(pod, setup, tmp_path) as running:
        running.start()
        assert meshnet.verify(netns=pod.name)
        assert "SYN-RECV" not in run(pod.pod, "ss", "-tan")


def test_every_command_notices_a_lost_policy_rule(pod, tmp_path):
    target = {"netns": pod.name}
    with RunningPod(pod, Setup("init", families=(4,)), tmp_path) as running:
        running.start()
        assert meshnet.verify(**target) and meshnet.status(**target).ok and not meshnet.diff(**target)
        with script(pod.pod, "ip rule del fwmark 0x539/0xfff", "true"):
            result = meshnet.verify(**target)
            assert not result and result.spec_origin == "record"
            assert result.answer == (
                "traffic does not get through: from proxy to application, "
                "the SYN-ACK leaves by eth0 instead of going back to the proxy"
            )
            assert ["fwmark 0x539" in route for route in result.routes_missing] == [True]
            assert not meshnet.status(**target).ok
            assert [difference.missing for difference in meshnet.diff(**target)] == [True]


def test_syn_cookies(pod, tmp_path):
    with RunningPod(pod, Setup(families=(4,)), tmp_path) as running:
        running.start()
        run(pod.pod, "sysctl", "net.ipv4.tcp_syncookies=2")
        assert bool(meshnet.verify(netns=pod.name)) == (not running.wrong_requests(10))


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["iptables-nft", "nftables"])
def test_syn_cookies_reach_the_proxy_if_older_connections_are_not_exempt(pod, tmp_path, backend):
    setup = Setup(backend=backend)
    with RunningPod(pod, setup, tmp_path) as running:
        running.start()
        spec = {"apiVersion": "meshnet/v1", "kind": "Interception", "enrol": "any-segment"} | setup.fields()
        meshnet.apply(spec, netns=pod.name)
        run(pod.pod, "sysctl", "net.ipv4.tcp_syncookies=2")
        assert not running.wrong_requests(10)
