"""Open connections get conntrack entries before the first seal, unless a proxy may have them."""

import contextlib
from types import SimpleNamespace

import pytest

from meshnet.core.compiler.pipeline import compile_spec
from meshnet.core.model.facts import Facts
from meshnet.core.reconciler.apply import apply, pending_changes
from meshnet.core.reconciler.conntrack import first_seal
from meshnet.core.render.plan import render
from tests.unit.core.compiler.short_hosts import LAN, host
from tests.unit.core.reconciler.memory import MemoryHost

HOST, PEER, LOCALHOST = 0x0A000001, 0x0A000002, 0x7F000001
LOCAL = "from: {users: [1]}"


def sock(**changes):
    fields = {"family": 4, "transport": "tcp", "state": "established", "transparent": False}
    fields |= {"address": HOST, "port": 40000, "peer_address": PEER, "peer_port": 443}
    return SimpleNamespace(**fields | changes)


def sealing_plan(senders):
    return render(compile_spec(host(f"{senders}, action: reject"), Facts()), "iptables-nft", sets=False)


@pytest.fixture
def machine(monkeypatch):
    state = SimpleNamespace(sockets=[], tracked=[], pauses=[], forwarded=(0, 0))

    def statistics(name):
        ipv4, ipv6 = state.forwarded
        return f"Ip: ForwDatagrams\nIp: {ipv4}\n" if name == "snmp" else f"Ip6OutForwDatagrams {ipv6}\n"

    monkeypatch.setattr(first_seal, "open_namespace", contextlib.nullcontext)
    monkeypatch.setattr(first_seal, "_statistics", statistics)
    monkeypatch.setattr(first_seal, "sleep", state.pauses.append)
    monkeypatch.setattr(first_seal.sockets, "read_listeners", lambda _: {0: sock(port=22)})
    monkeypatch.setattr(first_seal.sockets, "read_connections", lambda *_: dict(enumerate(state.sockets)))
    monkeypatch.setattr(first_seal.conntrack_create, "track", state.tracked.extend)
    return state


@pytest.mark.parametrize(
    ("sockets", "clients"),
    [
        ([sock()], [(HOST, 40000)]),
        ([sock(port=22)], [(PEER, 443)]),
        ([sock(port=22, state="close-wait")], [(PEER, 443)]),
        ([sock(state="close-wait")], []),
        ([sock(transport="udp")], []),
        ([sock(transparent=True)], []),
        ([sock(), sock(address=LOCALHOST, port=22, peer_address=HOST, peer_port=40000)], []),
    ],
    ids=["outgoing", "incoming", "incoming closing", "outgoing closing", "udp", "transparent", "redirected"],
)
def test_which_connections_get_an_entry(machine, sockets, clients):
    machine.sockets = sockets
    apply(MemoryHost(), sealing_plan(LOCAL))
    assert [client for _, (client, _) in machine.tracked] == clients


@pytest.mark.parametrize(
    ("senders", "forwarded", "pauses"), [(LAN, (5, 0), 1), (LAN, (0, 5), 1), (LAN, (0, 0), 0), (LOCAL, (5, 5), 0)]
)
def test_only_a_router_without_conntrack_pauses_to_learn(machine, senders, forwarded, pauses):
    machine.forwarded = forwarded
    kernel = MemoryHost()
    plan = sealing_plan(senders)
    apply(kernel, plan)
    assert len(machine.pauses) == len(kernel.notices) == pauses
    assert pending_changes(kernel, plan).empty


def test_a_router_learns_under_rules_that_reject_nothing_yet(machine, monkeypatch):
    machine.forwarded = (5, 0)
    kernel = MemoryHost()
    dumps = []
    monkeypatch.setattr(first_seal, "sleep", lambda _: dumps.append(kernel.fakes["iptables-nft"].save(4)))
    apply(kernel, sealing_plan(LAN))
    assert "-m conntrack" in dumps[0]
    assert "-j REJECT" not in dumps[0]


@pytest.mark.usefixtures("machine")
def test_only_the_first_seal_warns_if_entries_cannot_be_made(monkeypatch):
    def refuse(_connections):
        raise OSError("no room")

    monkeypatch.setattr(first_seal.conntrack_create, "track", refuse)
    kernel = MemoryHost()
    for _ in range(2):
        apply(kernel, sealing_plan(LOCAL), rewrite=True)
    (notice,) = kernel.notices
    assert notice.is_warning
    assert "may hang" in notice.text
