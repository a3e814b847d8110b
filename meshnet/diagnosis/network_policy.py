"""Says when a network policy has denied a packet. Calico's chains are named after hashes, which tell a user nothing."""

from __future__ import annotations

import re

from meshnet.core.model.text import printable
from meshnet.core.rules.trace import Trace

CALICO_CHAIN = re.compile(r"(?:filter-)?cali-(tw|fw|pi|po)-(.+)")
DIRECTIONS = {"tw": "ingress", "pi": "ingress", "fw": "egress", "po": "egress"}
DEFAULT_DENY = ("no policies passed packet", "no profiles matched")
"""In the comments of an endpoint's last rules. Its other rules drop invalid or encapsulated packets."""


def reason_with_policy(trace: Trace) -> str:
    """Return why a trace ended, and the cause if Calico dropped the packet for a policy, with iptables or nftables."""
    if trace.end in ("delivered", "undecided") or not trace.hops:
        return trace.reason
    hop = trace.hops[-1]
    match = CALICO_CHAIN.fullmatch(hop.chain)
    if match is None or hop.rule is None:
        return trace.reason
    kind, name = match.groups()
    if kind in ("pi", "po"):
        return f"{trace.reason}, because an {DIRECTIONS[kind]} rule of a NetworkPolicy denies it"
    comments = f"{hop.rule.comment} {hop.rule.text}"  # with iptables, a rule has several
    if any(text in comments for text in DEFAULT_DENY):
        traffic = f"{DIRECTIONS[kind]} of the pod on {printable(name)}"
        return f"{trace.reason}, because a NetworkPolicy denies it: none allows it as {traffic}"
    return trace.reason
