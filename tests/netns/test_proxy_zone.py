"""The conntrack zone of a proxy's datagrams leaves another program's NOTRACK in force."""

import pytest

import meshnet
from tests.netns.home import SERVER, UDP, WAN
from tests.netns.specs import host
from tests.netns.test_up import office as office
from tests.netns.tunnels import sh

SPEC = "proxy: {users: [1337]}\nrules: [{from: {users: [1001]}, transport: udp, action: redirect, port: 7000}]"


@pytest.mark.root
@pytest.mark.slow
@pytest.mark.parametrize("is_loaded_first", [True, False])
def test_untracked_datagrams_of_a_proxy_get_their_replies(office, is_loaded_first):
    def load():
        sh(office.router, "for chain in PREROUTING OUTPUT; do iptables-nft -t raw -A $chain -p udp -j NOTRACK; done")
        sh(office.router, "iptables-nft -t nat -A POSTROUTING -p udp -j MASQUERADE --to-ports 2000")

    steps = [load, lambda: meshnet.apply(host(SPEC), backend="nftables")]
    with office.router.entered():
        for step in steps if is_loaded_first else reversed(steps):
            step()
    assert office.fetch(SERVER[4], kind=UDP, host=office.router, uid=1337) == WAN[4]
