"""Says when a network policy has denied a packet. Calico's chains are named after hashes, which tell a user nothing."""

from __future__ import annotations

import re
from collections.abc import Iterator

from meshnet.core.model.text import printable
from meshnet.core.rules.trace import Trace

CALICO_CHAIN = re.compile(r"(?:filter-)?cali-(tw|fw|pi|po)-(.+)")
DIRECTIONS = {"tw": "ingress", "pi": "ingress", "fw": "egress", "po": "egress"}
DEFAULT_DENY = ("no policies passed packet", "no profiles matched")
"""In the comments of an endpoint's last rules. Its other rules drop invalid or encapsulated packets."""

LIST_POLICIES = "`kubectl get networkpolicy -A` lists those of Kubernetes, and calicoctl Calico's own"


def network_policy_notes(trace: Trace) -> Iterator[str]:
    """Yield a note if Calico dropped the packet for a policy, with either of its netfilter dataplanes."""
    if trace.end in ("delivered", "undecided") or not trace.hops:
        return
    hop = trace.hops[-1]
    match = CALICO_CHAIN.fullmatch(hop.chain)
    if match is None or hop.rule is None:
        return
    kind, name = match.groups()
    if kind in ("pi", "po"):
        yield f"a NetworkPolicy denies this request with one of its {DIRECTIONS[kind]} rules; {LIST_POLICIES}"
    elif any(text in hop.rule.comment for text in DEFAULT_DENY):
        yield (
            f"a NetworkPolicy denies this request: none allows it as {DIRECTIONS[kind]} of the pod on "
            f"{printable(name)}; {LIST_POLICIES}"
        )
