"""A restart or a change of ``meshnet up`` opens nothing."""

import signal

import pytest

from tests.netns.rigging.egress import office as office
from tests.netns.rigging.home import PHONE, SERVER, WAN
from tests.netns.rigging.processes import kill_all
from tests.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]
ALLOWLIST = ("--from-interface", "br-lan", "--allow", "a.test", "--workers", "1")


def test_sigquit_leaves_the_rules_for_a_late_successor(office):
    assert office.up(*ALLOWLIST).stop(signal.SIGQUIT) == 0
    assert office.fetch(SERVER[4]) == "refused"
    successor = office.up(*ALLOWLIST)
    assert office.visit("a.test") in WAN.values()
    assert office.fetch(SERVER[4]) == "refused"
    successor.expect("the allowlist (--allow) rejects")
    assert successor.stop(signal.SIGTERM) == 0
    assert office.fetch(SERVER[4]) == PHONE[4]


@pytest.mark.long
def test_a_port_that_passes_to_other_clients_never_gives_them_the_previous_rules(office):
    text = "proxy: {ports: 62000}\nrules: [{from: {interfaces: [%s]}, action: proxy%s}]\n"
    up = office.up(office.spec(text % ("other0", "")), "--workers", "1")
    closed_upstream = "upstreams: {out: {url: 'socks5://127.0.0.1:9'}}"
    spec = office.spec(text % ("br-lan", ", via: out") + closed_upstream)
    up.process.send_signal(signal.SIGSTOP)  # so its workers keep the previous plan
    try:
        assert office.meshnet("apply", spec).code == 0
        assert office.fetch(SERVER[4]) not in (WAN[4], PHONE[4])
    finally:
        up.process.send_signal(signal.SIGCONT)


def test_a_worker_that_keeps_dying_is_a_fault_until_one_stays(office):
    up = office.up(*ALLOWLIST)

    def is_reported():
        kill_all(up.workers())
        return "keeps ending" in up.output

    wait_until(is_reported)
    wait_until(lambda: office.meshnet("status", "--strict").code == 0)


def test_a_learned_policy_has_the_sites_that_clients_name(office, tmp_path):
    policy = tmp_path / "learned.policy"
    up = office.up("--from-interface", "br-lan", "--learn", policy, "--workers", "1")
    assert office.curl("http://a.test/", "-H", "Host: shop.test") in WAN.values()
    assert up.stop(signal.SIGINT) == 0
    assert policy.read_text().splitlines() == ["allow a.test:80", "allow shop.test:80"]
