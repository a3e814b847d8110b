"""Open connections get conntrack entries before a pod's rules and the first seal, unless a proxy may have them."""

from types import SimpleNamespace

import pytest

from meshnet.core.compiler.pipeline import compile_spec
from meshnet.core.kernel.netlink.conntrack_create import TrackedState
from meshnet.core.kernel.netlink.sockets import SocketState, TcpSocket
from meshnet.core.model.facts import Facts
from meshnet.core.model.spec import Spec
from meshnet.core.reconciler.apply import apply, pending_changes
from meshnet.core.reconciler.conntrack import older
from meshnet.core.render.plan import render
from tests.unit.core.compiler.short_hosts import LAN, host
from tests.unit.core.reconciler.memory import MemoryHost

HOST, PEER, LOCALHOST = 0x0A000001, 0x0A000002, 0x7F000001
LOCAL = "from: {users: [1]}"


def sock(local=(HOST, 40000), peer=(PEER, 443), state="ESTABLISHED", is_transparent=False):
    return TcpSocket(4, local, peer, SocketState[state], is_transparent)


def busy_host():
    kernel = MemoryHost()
    kernel.is_in_use = True
    return kernel


def pod_plan(**fields):
    return render(compile_spec(Spec(**fields), Facts()), "iptables-nft")


def sealing_plan(senders):
    return render(compile_spec(host(f"{senders}, action: reject"), Facts()), "iptables-nft", sets=False)


@pytest.fixture
def machine(monkeypatch):
    state = SimpleNamespace(sockets=[], tracked={}, pauses=[], forwarded=(0, 0))

    def statistics(name):
        ipv4, ipv6 = state.forwarded
        return [b"Ip: ForwDatagrams", b"Ip: %d" % ipv4] if name == "snmp" else [b"Ip6OutForwDatagrams %d" % ipv6]

    monkeypatch.setattr(older.tcp_activity, "_read", statistics)
    monkeypatch.setattr(older, "sleep", state.pauses.append)
    monkeypatch.setattr(older.sockets, "read_tcp_sockets", lambda: [sock((0, 22), state="LISTEN"), *state.sockets])
    monkeypatch.setattr(older.conntrack_create, "unfollowed", list)
    monkeypatch.setattr(older.conntrack_create, "set_states", state.tracked.update)
    return state


CONNECTIONS = {
    # name: the sockets, the client that gets an entry, and whether it also does under a seal
    "outgoing": ([sock()], (HOST, 40000), True),
    "incoming": ([sock((HOST, 22))], (PEER, 443), True),
    "incoming closing": ([sock((HOST, 22), state="CLOSE_WAIT")], (PEER, 443), True),
    "outgoing closing": ([sock(state="CLOSE_WAIT")], (HOST, 40000), False),
    "handshake": ([sock(state="SYN_SENT")], (HOST, 40000), False),
    "within the host": ([sock(peer=(HOST, 22)), sock((HOST, 22), (HOST, 40000))], (HOST, 40000), True),
    "transparent": ([sock(), sock((PEER, 443), (HOST, 40000), is_transparent=True)], None, False),
    "redirected": ([sock(), sock((LOCALHOST, 22), (HOST, 40000))], None, False),
}


@pytest.mark.parametrize("name", CONNECTIONS)
def test_which_connections_get_an_entry(machine, name):
    machine.sockets, expected, passes_a_seal = CONNECTIONS[name]
    for plan, is_tracked in ((pod_plan(), expected), (sealing_plan(LOCAL), passes_a_seal)):
        machine.tracked.clear()
        apply(busy_host(), plan)
        assert [client for _, (client, _) in machine.tracked] == ([expected] if is_tracked else [])


def test_any_segment_spares_no_connection(machine):
    machine.sockets = [sock()]
    apply(busy_host(), pod_plan(enrol="any-segment"))
    assert not machine.tracked


def test_a_connection_that_closes_meanwhile_leaves_no_open_entry(machine, monkeypatch):
    machine.sockets = [sock()]
    monkeypatch.setattr(older.conntrack_create, "unfollowed", lambda keys: machine.sockets.clear() or keys)
    apply(busy_host(), pod_plan())
    assert list(machine.tracked.values()) == [TrackedState.CLOSED]


@pytest.mark.parametrize(
    ("senders", "forwarded", "pauses"), [(LAN, (5, 0), 1), (LAN, (0, 5), 1), (LAN, (0, 0), 0), (LOCAL, (5, 5), 0)]
)
def test_only_a_router_without_conntrack_pauses_to_learn(machine, senders, forwarded, pauses):
    machine.forwarded = forwarded
    kernel = busy_host()
    plan = sealing_plan(senders)
    apply(kernel, plan)
    assert len(machine.pauses) == len(kernel.notices) == pauses
    assert pending_changes(kernel, plan).empty


def test_a_router_learns_under_rules_that_reject_nothing_yet(machine, monkeypatch):
    machine.forwarded = (5, 0)
    kernel = busy_host()
    dumps = []
    monkeypatch.setattr(older, "sleep", lambda _: dumps.append(kernel.fakes["iptables-nft"].save(4)))
    apply(kernel, sealing_plan(LAN))
    assert "-m conntrack" in dumps[0]
    assert "-j REJECT" not in dumps[0]


@pytest.mark.usefixtures("machine")
def test_only_the_first_seal_warns_if_entries_cannot_be_made(monkeypatch):
    def refuse(_connections):
        raise OSError("no room")

    monkeypatch.setattr(older.conntrack_create, "unfollowed", refuse)
    kernel = busy_host()
    for _ in range(2):
        apply(kernel, sealing_plan(LOCAL), rewrite=True)
    (notice,) = kernel.notices
    assert notice.is_warning
    assert "may hang" in notice.text
