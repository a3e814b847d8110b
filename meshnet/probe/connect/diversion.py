"""Let a made-up server get what a proxy sends out for our request, and keep it from every real link.

The packets meet the pod's real routes and firewall. Only after the last OUTPUT rule does a mark turn them to the
temporary link, and the server's replies arrive on the real interface. A last rule drops whatever would still leave.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

from meshnet.core.kernel import links
from meshnet.core.kernel.netlink import flow_routes
from meshnet.core.model.cidr import Family
from meshnet.probe.cases.flows import MAIN_LINK
from meshnet.probe.connect.client import REPLY_MARK, UNMARK
from meshnet.probe.legs.checkpoints import LAST_PRIORITY
from meshnet.probe.traffic import sink
from meshnet.probe.traffic.network import ProbeTestbed

IP = {4: "ip", 6: "ip6"}
EVERY_ADDRESS = {4: "0.0.0.0/0", 6: "::/0"}
HELD = "held"
"""The chain that counts and drops the packets which could not be turned to the made-up server."""

LOOPED = "looped"


def attach_servers(testbed: ProbeTestbed, interface: str) -> None:
    """Let the testbed's temporary peer answer for every address, and make its replies arrive on an interface."""
    link = testbed.layout.main
    if interface != link.interface:
        links.pass_on_ingress(testbed.pod, link.interface, interface)
    links.bring_up(testbed.peer, "lo")
    for family in testbed.families:
        links.add_route(testbed.peer, EVERY_ADDRESS[family], via=link.format_address(family, "pod"))


@contextmanager
def diverting(
    testbed: ProbeTestbed,
    family: Family,
    ours: str,
    *,
    leaving: str,
    looping: str,
    loop_priority: int = LAST_PRIORITY,
    held: str = "",
    extra: str = "",
) -> Iterator[None]:
    """Of the packets that match ``ours``, divert the ``leaving`` ones, and drop the ``looping`` and ``held`` ones.

    These are nft matches, and ``extra`` has further sets or chains. They see a packet after NAT, unless
    ``loop_priority`` says otherwise. Call this in the pod.
    """
    outlet = testbed.layout.main.interface
    hold = f"{ours} {held} goto {HELD}" if held else ""
    rules = f"""
        {extra}
        {UNMARK}
        chain {HELD} {{ counter drop; }}
        chain {LOOPED} {{ counter drop; }}
        chain loops {{ type filter hook output priority {loop_priority}; {ours} {looping} goto {LOOPED}; }}
        chain output {{
            type route hook output priority {LAST_PRIORITY};
            {hold}
            {ours} {leaving} meta mark set {REPLY_MARK}
        }}
        chain postrouting {{
            type filter hook postrouting priority {LAST_PRIORITY};
            {ours} oifname != {{ "lo", "{outlet}" }} goto {HELD}
        }}
    """
    route = flow_routes.first_rule_for_mark(family, flow_routes.TABLES[MAIN_LINK], REPLY_MARK)
    with route, sink.probe_table(family, rules):
        yield


def has_counted(family: Family, chain: str) -> bool:
    """Return whether a chain such as ``HELD`` or ``LOOPED`` has counted a packet."""
    listing = sink.run_nft("", "list", "chain", IP[family], sink.TABLE_NAME, chain)
    return re.search(r"packets [1-9]", listing) is not None
