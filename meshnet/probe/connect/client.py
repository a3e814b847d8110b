"""A made-up client: a real socket in a temporary namespace, whose packets arrive on the pod's real interface.

The pod routes its replies as it would for any client, so they meet the real routes, rp_filter and firewall. Only after
the last OUTPUT rule does a mark turn them to the temporary link.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

from meshnet.core.kernel import links
from meshnet.core.kernel.netfilter import nft_table
from meshnet.core.kernel.netlink import flow_routes
from meshnet.core.model.cidr import LOOPBACK, format_address
from meshnet.core.model.flow import Flow
from meshnet.probe.cases.flows import MAIN_LINK
from meshnet.probe.legs.checkpoints import LAST_PRIORITY
from meshnet.probe.listen import make_transparent
from meshnet.probe.traffic import sink
from meshnet.probe.traffic.connections import open_socket
from meshnet.probe.traffic.network import ProbeTestbed

EVERY_PORT = (1, 65535)
REPLY_MARK = 0x6D000000
UNMARK = f"""chain unmark {{
    type filter hook postrouting priority {-LAST_PRIORITY}; meta mark {REPLY_MARK} meta mark set 0;
}}"""
"""Once the mark has chosen the route, it is removed, so that other programs' POSTROUTING rules don't see it."""


def attach_client(testbed: ProbeTestbed, flows: Sequence[Flow]) -> None:
    """Give the testbed's temporary peer the sources of flows to one address, and a way to its interface."""
    link = testbed.layout.main
    flow = flows[0]
    if flow.interface == link.interface:
        return
    links.pass_on_ingress(testbed.pod, link.interface, flow.interface)
    links.bring_up(testbed.peer, "lo")
    for source in {flow.source for flow in flows}:
        links.add_local_route(testbed.peer, format_address(flow.family, source))
    pod_address = format_address(flow.family, flow.destination)
    links.add_route(testbed.peer, pod_address, via=link.format_address(flow.family, "pod"))


@contextmanager
def client_socket(testbed: ProbeTestbed, flow: Flow) -> Iterator[socket.socket]:
    """Yield a bound socket for an attached client, and reset its connection afterwards. Call this in the pod."""
    port = testbed.reserve(flow, testbed.client_ports())
    with ExitStack() as stack:
        stack.enter_context(_turning_replies(flow, port))
        sock = open_socket(testbed.peer, flow.family, stack)
        make_transparent(sock, flow.family)
        sock.bind((format_address(flow.family, flow.source), port))
        yield sock


@contextmanager
def _turning_replies(flow: Flow, port: int) -> Iterator[None]:
    """Send the pod's replies to a client over the temporary link."""
    table = flow_routes.TABLES[MAIN_LINK]
    if nft_table.is_missing():  # a policy rule does it too, but skips the pod's own routes
        to_client = flow_routes.transport_selector(flow.family, "tcp", EVERY_PORT, port)
        with flow_routes.first_rule(flow.family, table, flow.destination, flow.source, to_client):
            yield
        return
    route = flow_routes.first_rule_for_mark(flow.family, table, REPLY_MARK)
    with route, sink.probe_table(flow.family, _reply_rules(flow, port)):
        yield


def _reply_rules(flow: Flow, port: int) -> str:
    ip = "ip" if flow.family == 4 else "ip6"
    client = f"{format_address(flow.family, flow.source)} . {port}"
    timeout = f"flags timeout; timeout {sink.LIFETIME_SECONDS}s"
    # Towards localhost, the proxy may use the client's port too. Those replies are the proxy's.
    replies = f"{ip} saddr != {LOOPBACK[flow.family]} {ip} daddr . tcp dport @client"
    return f"""
        set client {{ type ipv{flow.family}_addr . inet_service; {timeout}; elements = {{ {client} }}; }}
        chain output {{ type route hook output priority {LAST_PRIORITY}; {replies} meta mark set {REPLY_MARK}; }}
        {UNMARK}
    """
