"""Which conntrack entries go when the rules of a Host change."""

import pytest

from meshnet.core.compiler.pipeline import compile_spec
from meshnet.core.kernel.netlink.conntrack import TCP, UDP, Entry
from meshnet.core.model import labels
from meshnet.core.model.facts import Facts
from meshnet.core.model.names import FORWARD_MARK
from meshnet.core.model.plan import Plan
from meshnet.core.model.value import replace
from meshnet.core.reconciler.apply import delete_stale_entries
from meshnet.core.reconciler.conntrack.affected import SEEN_REPLY, stale_forwarded_flows
from meshnet.core.render.plan import render
from tests.unit.core.compiler.compiling import program
from tests.unit.core.compiler.short_hosts import LAN, host
from tests.unit.core.reconciler.memory import MemoryHost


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


SYN_SENT = 1
ESTABLISHED = 3
TIME_WAIT = 7


def lan_plan(rule):
    return render(compile_spec(host(f"{LAN}, {rule}"), Facts(rule_families=(4,))), "iptables-nft")


def deleted(old, new, *entries):
    kernel = MemoryHost()
    kernel.conntrack_entries = entries
    delete_stale_entries(kernel, old, new)
    return kernel.deleted_connections


def test_forwarding_every_port_takes_every_unanswered_flow():
    new = lan_plan("to: {cidrs: [host]}, action: forward, address: 10.0.0.1")
    assert deleted(Plan(), new, flow(1), flow(65535), flow(1, SEEN_REPLY)) == [flow(1), flow(65535)]


@pytest.mark.parametrize(
    ("action", "states"), [("tproxy", [SYN_SENT, TIME_WAIT]), ("redirect", [SYN_SENT, ESTABLISHED, TIME_WAIT])]
)
def test_an_old_tproxy_port_keeps_only_open_connections_that_are_still_routed(action, states):
    labelled = flow(80, label_bits=labels.label_bits(labels.TPROXY, *labels.port_labels(1)))
    entries = [replace(labelled, protocol=TCP, tcp_state=state) for state in (SYN_SENT, ESTABLISHED, TIME_WAIT)]
    stale = deleted(lan_plan("action: tproxy, port: 1"), lan_plan(f"action: {action}, port: 2"), *entries)
    assert [entry.tcp_state for entry in stale] == states


def test_marked_flows_are_judged_again_when_a_pod_leaves_tproxy():
    old, new = (
        render(program(f"families: [ipv4]\ninbound: {{mode: none}}\noutbound: {{{fields}}}"), "iptables-nft")
        for fields in ("mode: tproxy, udpPort: 15001", "mode: redirect")
    )
    datagrams = flow(80, mark=0x53B)
    connection = replace(datagrams, protocol=TCP)
    assert deleted(old, new, connection, datagrams, flow(80)) == [connection, datagrams]
