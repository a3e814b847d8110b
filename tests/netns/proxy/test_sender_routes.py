"""The proxy's policy rules also route what the kernel sends for a socket that is already closed."""

import pytest

from meshnet.core.kernel.netlink import sender_routes
from meshnet.core.kernel.netlink.client import ROUTE, Netlink
from meshnet.core.model.cidr import parse_address
from meshnet.core.model.own_proxy import PROXY_ID
from meshnet.lab.testbed.network import Network
from tests.netns.rigging.shell import sh

pytestmark = pytest.mark.root
SERVER = "2001:db8::9"


def test_the_last_ack_of_an_ipv6_connection_stays_in_the_vpn():
    with Network((6,)) as network:
        host, peer = network.add_host(), network.add_host()
        for name, prefix, table in (("wan0", "fd01", "main"), ("wg0", "fd02", 42)):
            network.connect(name, (host, {6: f"{prefix}::1"}), (peer, {6: f"{prefix}::2"}))
            sh(host, f"ip -6 route add default via {prefix}::2 table {table}")
        sh(host, "ip -6 rule add uidrange 7-7 table 42")
        with host.entered(), Netlink(ROUTE, "routes") as netlink:
            route = sender_routes.find_route(netlink, sender_routes.Origin(7), *parse_address(SERVER), 6, 53)
            mark = sender_routes.mark_for(6, route)
            for _ in range(2):  # the second call must not delete a rule
                sender_routes.add_proxy_rule(netlink, 6, route, mark)
        for uid in (PROXY_ID, 0):  # a socket in TIME-WAIT has no owner
            assert "dev wg0" in sh(host, f"ip -6 route get {SERVER} from fd02::1 oif wg0 mark {mark} uid {uid}")
