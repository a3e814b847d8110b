"""The conntrack zone of a proxy's datagrams leaves another program's NOTRACK in force."""

import pytest

import meshnet
from tests.netns.home import SERVER, UDP, WAN
from tests.netns.specs import host
from tests.netns.test_up import office as office
from tests.netns.tunnels import sh
from tests.netns.watching import Watch

SPEC = "proxy: {users: [1337]}\nrules: [{from: {users: [1001]}, transport: udp, action: redirect, port: 7000}]"
NOTRACK = {
    "appended": "$tool -t raw -A OUTPUT -p udp -j NOTRACK",
    "inserted": "$tool -t raw -I OUTPUT -p udp -j CT --notrack",
    "in-a-chain": "$tool -t raw -N DNS; $tool -t raw -A OUTPUT -j DNS; $tool -t raw -A DNS -p udp -j CT --notrack",
}

pytestmark = [pytest.mark.root, pytest.mark.slow]


def load(office, backend, place):
    variant = "legacy" if backend == "iptables-legacy" else "nft"
    replies = "$tool -t raw -A PREROUTING -p udp -j NOTRACK"
    nat = "$tool -t nat -A POSTROUTING -p udp -j MASQUERADE --to-ports 2000"
    tools = f"'iptables-{variant} -w' 'ip6tables-{variant} -w'"
    sh(office.router, f"for tool in {tools}; do {replies}; {nat}; {NOTRACK[place]}; done")


def gets_replies(office):
    return all(office.fetch(SERVER[one], kind=UDP, host=office.router, uid=1337) == WAN[one] for one in (4, 6))


@pytest.mark.parametrize("is_loaded_first", [True, False])
@pytest.mark.parametrize("place", NOTRACK)
@pytest.mark.parametrize("backend", ["nftables", "iptables-nft", "iptables-legacy"])
def test_untracked_datagrams_of_a_proxy_get_their_replies(office, backend, place, is_loaded_first):
    with office.router.entered():
        if is_loaded_first:
            load(office, backend, place)
        meshnet.apply(host(SPEC), backend=backend)
        if not is_loaded_first:
            load(office, backend, place)
        is_displaced = backend != "nftables" and place != "inserted" and not is_loaded_first
        assert bool(meshnet.apply(host(SPEC), backend=backend)) == is_displaced
        assert not meshnet.apply(host(SPEC), backend=backend)
    assert gets_replies(office)


@pytest.mark.parametrize("backend", ["iptables-nft", "iptables-legacy"])
def test_watch_moves_the_zone_behind_a_new_rule(office, backend):
    with office.router.entered():
        meshnet.apply(host(SPEC), backend=backend)
        watch = Watch()
    try:
        watch.expect("watching")
        load(office, backend, "appended")
        watch.expect("repaired")
        if not gets_replies(office):  # the first repair came between the two families
            watch.expect("repaired")
        assert gets_replies(office)
    finally:
        watch.stop()
