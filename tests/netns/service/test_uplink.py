"""Real upstreams that answer, but reach no site. v2ray reports success before it connects."""

import pytest

from tests.netns.rigging.egress import OTHER, SOCKS
from tests.netns.rigging.egress import office as office
from tests.netns.rigging.home import RELAY, SERVER
from tests.netns.rigging.shell import sh
from tests.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]
CUT = "nft 'table inet cut { chain o { type filter hook output priority 0; tcp dport {53, 80, 443} %s; }; }'"


def start_upstream(office, program):
    if program == "squid":
        office.squid("secret")
        return f"http://bob:secret@{RELAY[4]}:3128"
    start = office.socks_with_udp if program == "v2ray" else office.socks
    start()
    return SOCKS


@pytest.mark.parametrize(
    ("program", "verdict"),
    [
        ("microsocks", "reject with tcp reset"),
        pytest.param("microsocks", "drop", marks=pytest.mark.long),
        pytest.param("v2ray", "reject with tcp reset", marks=pytest.mark.long),
        pytest.param("squid", "reject with tcp reset", marks=pytest.mark.long),
    ],
)
def test_a_lost_uplink_is_an_outage_and_dead_sites_are_not(office, program, verdict):
    def state():
        return office.status()["counts"][0]["upstreams"][0]["state"]

    up = office.up("--from-interface", "br-lan", "--proxy", start_upstream(office, program), "--workers", 2)
    assert state() == "untested"
    assert "untested until a client needs it" in office.meshnet("status").out
    sites = SERVER[4], OTHER[4]
    for address in sites:
        assert RELAY[4] in office.curl(address)
    for name in ("a.test", "b.test", "other.test"):
        office.curl(f"{name}:81")
    assert state() == "working" and "reached none" not in up.output
    sh(office.relay, CUT % verdict)
    for address in sites:
        office.curl(address, "-m", "4")
    up.expect("reached none")
    result = office.meshnet("status", "--strict")
    assert result.code == 1 and "reaches no site" in result.out
    sh(office.relay, "nft delete table inet cut")
    wait_until(lambda: state() == "working", explain=lambda: office.meshnet("status").out + up.output)
