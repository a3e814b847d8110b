"""Check that no NAT rule replaces the client's address on a real interface.

A rule such as ``oifname wan0 masquerade`` misses the probes on the temporary interface. These probes take the real
routes instead, and a temporary table records and drops them after NAT, so that nothing is sent.
"""

import json
from collections.abc import Iterator

from meshnet.core.kernel import links
from meshnet.core.kernel.netlink import rtnetlink
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import Family, format_address, parse_address
from meshnet.core.model.flow import Flow
from meshnet.core.model.intent import Intent
from meshnet.core.model.text import printable
from meshnet.core.model.value import replace
from meshnet.probe.cases.flows import TRANSPORTS
from meshnet.probe.cases.samples import FIRST_APP_ID, return_path_senders
from meshnet.probe.checks.replies import is_left_alone
from meshnet.probe.traffic.client import ProbeClient
from meshnet.probe.traffic.network import first_outside_address
from meshnet.probe.traffic.sink import TABLE_NAME, probe_table, run_nft
from meshnet.probe.verify import ProbeResult

CLIENTS = {4: "198.18.109.254", 6: "fd6d:6573:686e:6574::fe"}
"""Only these probes use these addresses."""

PROTOCOL_NAMES = {6: "tcp", 17: "udp"}
"""nft prints protocol numbers if /etc/protocols is missing."""

REMEDY = "a NAT rule replaces the client's address; apply the spec with --backend nftables, whose rules come first"


def check_source_nat(pod: Namespace, intent: Intent, families: tuple[Family, ...]) -> Iterator[tuple[ProbeResult, str]]:
    """Yield a failed result and a remedy for each interface on which the proxy loses the client's address."""
    path = intent.return_path
    if path is None:
        return
    identity = next(iter(return_path_senders(intent).values()))
    for family in families:
        if family not in path.families:
            continue
        with pod.entered():
            flows = [replace(flow, **identity) for flow in _proxy_flows(pod, family)]
            translated = _translated_sources(family, [flow for flow in flows if is_left_alone(intent, flow)])
        for flow in flows:
            if seen := translated.get((format_address(family, flow.destination), flow.transport)):
                name = f"return path: proxy via {flow.interface}, over {flow.transport.upper()}"
                yield ProbeResult(name, flow, "direct", path.origin, f"the server sees {seen}"), REMEDY


def _proxy_flows(pod: Namespace, family: Family) -> Iterator[Flow]:
    """Yield a flow from a made-up client's address through each interface, for each transport."""
    _, client = parse_address(CLIENTS[family])
    for device, server in _servers(pod, family).items():
        for transport in TRANSPORTS:
            flow = Flow("out", family, transport, client, server, port=80, interface=printable(device))
            yield replace(flow, uid=FIRST_APP_ID, gid=FIRST_APP_ID, transparent=True)


def _servers(pod: Namespace, family: Family) -> dict[str, int]:
    """Return an address that is routed through each interface: a neighbour, or else a distant host."""
    own = [address for address in links.addresses(pod) if address.family == family and address.is_reachable]
    neighbours = [address.subnet.network + offset for address in own for offset in (1, 2)]
    servers: dict[str, int] = {}
    for address in (*neighbours, first_outside_address(family)):
        route = rtnetlink.route_to(family, address)
        if route and route.device != "lo":
            servers.setdefault(route.device, address)
    return servers


def _translated_sources(family: Family, flows: list[Flow]) -> dict[tuple[str, str], str]:
    """Send the flows, and return the new source of each translated one, by (destination, transport)."""
    ip = "ip" if family == 4 else "ip6"
    client = CLIENTS[family]
    rules = f"""
        set seen {{ type ipv{family}_addr . inet_proto . ipv{family}_addr; flags dynamic; }}
        chain last {{
            type filter hook postrouting priority 1000;
            {ip} saddr {client} drop
            ct original {ip} saddr {client} add @seen {{ {ip} daddr . meta l4proto . {ip} saddr }} drop
        }}
    """
    with probe_table(family, rules):
        for flow in flows:
            ProbeClient(flow, source_port=0).close()
        listing = json.loads(run_nft("", "-j", "list", "set", ip, TABLE_NAME, "seen"))
    sources = {}
    for entry in listing["nftables"]:
        for element in entry.get("set", {}).get("elem", ()):
            server, protocol, source = element["concat"]
            transport = PROTOCOL_NAMES.get(protocol, protocol)
            sources[server, transport] = source
    return sources
