"""A temporary table that traces probes, and drops them once the rules have decided where they go.

So no probe reaches a running proxy, which would pass it on to a real server, and no reply reaches a real client.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from enum import Enum

from meshnet.core.kernel.netfilter import nft_table
from meshnet.core.kernel.netfilter.tracing import TRACE_PRIORITY, Event
from meshnet.core.kernel.process.run import run
from meshnet.core.model.cidr import Family, format_address
from meshnet.core.model.errors import ToolError
from meshnet.core.model.labels import PROBE

TABLE_NAME = "meshnet_probe"
AFTER_CONNTRACK = -199
BEFORE_SOURCE_NAT = 90
AFTER_FILTERS = 1000
LIFETIME_SECONDS = 600
"""After ``kill -9``, the table stops matching after this time."""


class Exit(Enum):
    """Where a probe would have gone. The values are the chains' names."""

    SOCKET = "input"
    LINK = "postrouting"


def run_nft(script: str, *arguments: str) -> str:
    result = run(["nft", *(arguments or ("-f", "-"))], text=script)
    if result.ok:
        return result.out
    problem = "the kernel has no nftables" if nft_table.is_missing() else "nft rejected the rules for the probes"
    raise ToolError(problem, detail=result.err)


@contextmanager
def probe_table(family: Family, body: str) -> Iterator[None]:
    """Keep a table in the current namespace, in place of any that a killed process left."""
    table = f"{'ip' if family == 4 else 'ip6'} {TABLE_NAME}"
    delete = f"add table {table}\ndelete table {table}\n"
    try:
        run_nft(f"{delete}table {table} {{\n{body}\n}}\n")
        yield
    finally:
        run_nft(delete)


def sink_rules(family: Family, senders: Iterable[tuple[int, int]], *, with_label: bool = False) -> str:
    """Return the body of a table for the packets from each (address, source port or ICMP id).

    ``with_label`` keeps them out of the reported refusals. Only a kernel that has such rules is sure to have labels.
    """
    ip = "ip" if family == 4 else "ip6"
    icmp = "icmp" if family == 4 else "icmpv6"
    icmp_protocol = socket.IPPROTO_ICMP if family == 4 else socket.IPPROTO_ICMPV6
    pairs = [(format_address(family, address), str(port)) for address, port in senders]
    addresses = ", ".join(dict.fromkeys(address for address, _ in pairs))
    ids = ", ".join(dict.fromkeys(port for _, port in pairs))
    ping = f"{ip} saddr {{ {addresses} }} {icmp} id @pings"  # nft 0.9.8 can't concatenate an id
    probes = (f"meta l4proto {{ tcp, udp }} {ip} saddr . th sport @probes", ping)
    # These find a probe whose source was translated, and the reset or ICMP error that rejects one.
    related = [
        f"ct original protocol {protocol} ct original {ip} saddr . ct original proto-src @probes"
        for protocol in (socket.IPPROTO_TCP, socket.IPPROTO_UDP, icmp_protocol)
    ]
    trace = "; ".join(f"{match} meta nftrace set 1" for match in probes)
    drop = "; ".join(f"{match} drop" for match in (*probes, *related))
    timeout = f"flags timeout; timeout {LIFETIME_SECONDS}s"
    elements = ", ".join(map(" . ".join, pairs))
    label = "; ".join(f"{match} ct label set {PROBE}" for match in probes)
    labelling = "\n".join(
        f"chain label_{hook} {{ type filter hook {hook} priority {AFTER_CONNTRACK}; {label}; }}"
        for hook in ("prerouting", "output")
    )
    return f"""
        set probes {{ type ipv{family}_addr . inet_service; {timeout}; elements = {{ {elements} }}; }}
        set pings {{ typeof {icmp} id; {timeout}; elements = {{ {ids} }}; }}
        chain prerouting {{ type filter hook prerouting priority {TRACE_PRIORITY}; {trace}; }}
        chain output {{ type filter hook output priority {TRACE_PRIORITY}; {trace}; }}
        chain input {{ type filter hook input priority {AFTER_FILTERS}; {drop}; }}
        chain postrouting {{ type filter hook postrouting priority {BEFORE_SOURCE_NAT}; oif lo accept; {drop}; }}
        chain translated {{ type filter hook postrouting priority {AFTER_FILTERS}; accept; }}
        {labelling if with_label else ""}
    """


def is_own(event: Event) -> bool:
    return event.table.rpartition(" ")[2] == TABLE_NAME


def find_exit(events: Iterable[Event]) -> Exit | None:
    """Return where the table stopped a probe, or None if it didn't get that far."""
    return next((Exit(event.chain) for event in events if is_own(event) and event.verdict == "DROP"), None)
