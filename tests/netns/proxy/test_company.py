"""``up`` works with what a company already has: proxy settings, local names, search lists and logrotate."""

import ipaddress
import signal

import pytest

from meshnet.proxy.wire.dns_message import PTR, ptr_record
from tests.netns.rigging.egress import OTHER, SOCKS
from tests.netns.rigging.egress import office as office
from tests.netns.rigging.home import LAN, RELAY, SERVER, TV, WAN
from tests.netns.rigging.sockets import UDP
from tests.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

LAN_FLAGS = ("--from-interface", "br-lan", "--workers", 1)
SQUID = f"http://bob:secret@{RELAY[4]}:3128"


@pytest.mark.parametrize("proxy", [SQUID, SOCKS], ids=["http", "socks"])
def test_a_program_that_is_set_to_use_the_upstream_works_within_the_rules(office, proxy):
    if proxy == SQUID:
        office.squid("secret")
    else:
        office.socks()
    policy = office.folder / "policy"

    def works(url, *options):
        reply = office.curl(url, "--noproxy", "", "-x", proxy.replace("socks5", "socks5h"), *options)
        return reply.partition(" ")[0] in RELAY.values()

    def start(*flags):
        up = office.up(*LAN_FLAGS, "--proxy", proxy, *flags)
        assert works("a.test") and works("a.test:443", "-p"), up.output
        return up

    up = start()
    assert works("b.test") and works("b.test:443", "-p") and works(OTHER[4])
    up.stop()
    start("--learn", policy).stop()
    for flags in (("--policy", policy), ("--deny", f"b.test,{OTHER[4]}")):
        up = start(*flags)
        assert not (works("b.test") or works("b.test:443", "-p") or works(OTHER[4]))
        up.stop()


@pytest.mark.parametrize("flags", ["--allow a.test", pytest.param("--deny b.test", marks=pytest.mark.long)])
def test_an_upstream_on_localhost_is_no_way_around_the_rules(office, flags):
    office.start(office.router, office.with_files(["microsocks", "-i", "::"], hosts="hosts"), 1080)
    up = office.up("--from-user", 54321, "--workers", 1, "--proxy", "socks5://127.0.0.1:1080", *flags.split())
    for host in ("127.0.0.1", "[::1]", LAN[4]):
        options = ("--noproxy", "", "-x", f"socks5h://{host}:1080")
        assert office.curl("a.test", *options, uid=54321) in WAN.values(), up.output
        assert office.curl("b.test", *options, uid=54321).startswith("curl:")


def test_a_program_that_is_set_to_use_a_dead_upstream_gets_the_spare(office):
    office.socks()
    dead = f"http://{RELAY[4]}:3128"
    upstreams = f"upstreams: {{main: {{url: '{dead}'}}, spare: {{url: '{SOCKS}'}}}}"
    office.up(office.spec(upstreams + "\nrules: [{from: {interfaces: [br-lan]}, action: proxy, via: [main, spare]}]"))
    assert office.curl("a.test", "--noproxy", "", "-x", dead) in RELAY.values()


def test_a_policy_that_was_learned_with_local_names_and_a_search_list_works(office):
    policy = office.folder / "policy"
    refused = office.folder / "refused"
    office.write("lan.conf", f"nameserver {LAN[4]}\nsearch corp.example lan\noptions ndots:5\n")
    reverse_name = ipaddress.ip_address(TV[4]).reverse_pointer

    def work():
        assert office.curl("a.test", "-4").strip() == WAN[4]
        assert office.resolve("nas.lan") == TV[4]
        assert ptr_record("nas.lan") in office.query(reverse_name, PTR)

    up = office.up(*LAN_FLAGS, "--learn", policy)
    work()
    up.stop()
    assert policy.read_text() == f"allow {reverse_name}:53\nallow a.test:80\nallow nas.lan:53\n"

    up = office.up(*LAN_FLAGS, "--policy", policy, "--learn", refused)
    work()
    assert "Could not resolve" in office.curl("b.test")
    up.stop()
    assert refused.read_text() == "allow b.test\n"
    assert "corp.example" not in up.output


def test_an_allowlist_of_addresses_lets_no_name_out_and_sighup_reopens_its_log(office):
    log = office.folder / "log"
    up = office.up(*LAN_FLAGS, "--allow", SERVER[4], "--log", log)
    assert office.fetch(SERVER[4]) == WAN[4]
    log.unlink()
    up.process.send_signal(signal.SIGHUP)
    wait_until(lambda: office.resolve("other.test") is None and log.exists() and "other.test" in log.read_text())
    assert not office.names_at_isp()


@pytest.mark.parametrize("rejects_cidrs", [True, False])
def test_fake_ips_of_an_upstream_open_nothing_and_block_nothing(office, rejects_cidrs):
    office.socks_with_udp()
    fake_resolver = ["dnsmasq", "-k", "-C", "/dev/null", "-R", "-h", "--pid-file=", "-u", "root"]
    office.start(office.relay, [*fake_resolver, "--address=/#/198.18.0.2", "--address=/#/fc00::2"], 53)
    denial = ("--deny", f"{OTHER[4]},{OTHER[6]}") if rejects_cidrs else ()
    up = office.up(*LAN_FLAGS, "--proxy", SOCKS, "--resolver", RELAY[4], *denial)
    for family in (4, 6):
        assert office.visit("a.test", family=family) in RELAY.values()
        assert (office.visit("other.test", family=family) == "refused") == rejects_cidrs
    assert office.visit("b.test", kind=UDP) in RELAY.values()
    assert bool(office.names_at_isp()) == ("answers lookups with fake IPs" in up.output) == rejects_cidrs
