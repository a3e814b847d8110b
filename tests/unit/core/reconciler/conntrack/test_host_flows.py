"""Which conntrack entries go when the rules of a Host change."""

import pytest

from meshnet.core.compiler.pipeline import compile_spec
from meshnet.core.kernel.netlink.conntrack import UDP, Entry
from meshnet.core.model import labels
from meshnet.core.model.facts import Facts
from meshnet.core.model.names import FORWARD_MARK
from meshnet.core.reconciler.conntrack.affected import SEEN_REPLY, stale_forwarded_flows
from meshnet.core.render.plan import render
from tests.unit.core.compiler.short_hosts import LAN, host


def flow(port, status=0, mark=0, label_bits=0):
    return Entry(4, UDP, port, port, status, mark, 0, 0, b"", b"", label_bits)


@pytest.mark.parametrize("backend", ["iptables-nft", "nftables"])
def test_a_new_server_gets_the_forwarded_and_the_unanswered_flows(backend):
    def forwarding_to(address):
        spec = host(f"{LAN}, to: {{cidrs: [host], ports: [100-200]}}, action: forward, address: {address}")
        return render(compile_spec(spec, Facts()), backend)

    labelled = flow(7, SEEN_REPLY, label_bits=labels.label_bits(labels.FORWARDED))
    stale = [flow(100), flow(200), flow(7, SEEN_REPLY, FORWARD_MARK), labelled]
    entries = [*stale, flow(99), flow(201), flow(100, SEEN_REPLY)]
    old = forwarding_to("10.0.0.1")
    assert stale_forwarded_flows(old, forwarding_to("10.0.0.2"), entries) == stale
    assert stale_forwarded_flows(old, old, entries) == []
