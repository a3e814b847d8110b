"""``apply`` and ``remove`` count the connections that they leave as they were, and end them on request."""

import contextlib
import itertools
import json
import os
import socket
import sys

import pytest

import meshnet
from meshnet.lab.testbed.network import Network
from meshnet.probe.listen import ListenerConfig, Listeners
from tests.leaks.flows import Flow, Status
from tests.leaks.programs import Loaded, start_tracking
from tests.leaks.sites import LeakSite
from tests.leaks.sockets import Loop
from tests.leaks.traffic import FORWARDED, MACS, Traffic, process
from tests.netns.rigging import pods
from tests.netns.rigging.shell import run
from tests.netns.rigging.specs import host

pytestmark = pytest.mark.root

BACKENDS = ["nftables", "iptables-nft", "iptables-legacy"]
SERVER = {4: "203.0.113.9", 6: "2001:db8:1::9"}
CLIENT, USER, OTHER_USER = FORWARDED[0], process(1000, 1000), process(1001, 1001)
SENDERS = ["{interfaces: [lan0]}", "{users: [1000]}"]
ACTIONS = {"reject": "reject", "tproxy": "tproxy, port: 12345", "redirect": "redirect, port: 1053, transport: all"}


class Router:
    def __init__(self, stack):
        self._stack, self._ports = stack, itertools.count(20000)
        self.loop = Loop(stack, stack.enter_context(Network()).add_host())
        self.site = LeakSite(stack, self.loop)
        self.site.start_proxy()
        self.netns = f"/proc/{os.getpid()}/fd/{self.site.host.fd}"  # its ``ref`` means the current namespace

    def apply(self, action, senders=SENDERS, name="lan", **options):
        rules = ", ".join(f"{{from: {one}, to: {{ports: [80]}}, action: {ACTIONS[action]}}}" for one in senders)
        spec = host(f"name: {name}\nproxy: {{users: [2000]}}\nrules: [{rules}]")
        return meshnet.apply(spec, netns=self.netns, **options)

    def open(self, sender, transport="tcp", family=4, port=80, is_inbound=False):
        flow = Flow(next(self._ports), Traffic(sender, transport, SERVER[family], port), Status.ALLOWED, is_inbound)
        flow.connect(self.loop, [self.site])
        self._stack.callback(flow.twins[0].opener.close, reset=True)
        self.loop.settle()
        assert self.outcome(flow) != "refused"
        return flow

    def open_all(self, transport):
        return [self.open(sender, transport, family) for sender in (CLIENT, USER) for family in SERVER]

    def outcome(self, flow):
        """Send a message, and return the port that echoes it, "refused" or "silent"."""
        (connection,), message = flow.twins, flow.message()
        connection.send(message)
        self.loop.settle()
        if message in connection.opener.inbox:
            return connection.service_port
        return "refused" if connection.opener.error else "silent"

    def arrivals(self):
        self.loop.settle()
        return [arrival for _, arrival in self.site.arrivals()]


@pytest.fixture
def router():
    with contextlib.ExitStack() as stack:
        yield Router(stack)


@pytest.mark.slow
@pytest.mark.parametrize("action", ACTIONS)
@pytest.mark.parametrize("backend", BACKENDS)
def test_older_connections_stay_until_they_are_reset(router, backend, action):
    Loaded("MASQUERADE", "iptables-nft", is_first=True).load(router.site.host)
    selected = router.open_all("tcp")
    others = [router.open(OTHER_USER), router.open(CLIENT, port=443), router.open(USER, is_inbound=True)]
    assert router.apply(action, backend=backend, dry_run=True, reset_connections=True).connections_left == 4
    changes = router.apply(action, backend=backend)
    assert (changes.connections_left, changes.connections_reset) == (4, 0)
    assert "4 open connections stay direct" in changes.notices[-1]
    assert [router.outcome(flow) for flow in selected] == [80] * 4
    changes = router.apply(action, reset_connections=True)
    assert (changes.connections_left, changes.connections_reset) == (0, 4)
    router.arrivals()
    assert [router.outcome(flow) for flow in selected] == ["refused"] * 4
    assert not router.arrivals()
    assert [router.outcome(flow) for flow in others] == [80, 443, 2201]
    assert router.apply(action).connections_left == 0


@pytest.mark.slow
@pytest.mark.parametrize(("action", "outcome"), [("reject", "refused"), ("tproxy", 12345), ("redirect", 1053)])
def test_a_reset_udp_flow_follows_the_spec(router, action, outcome):
    start_tracking(router.site.host)
    flows = router.open_all("udp")
    assert router.apply(action).connections_left == 4
    assert router.apply(action, reset_connections=True).connections_reset == 4
    router.arrivals()
    assert [router.outcome(flow) for flow in flows] == [outcome] * 4
    assert not router.arrivals()


@pytest.mark.slow
@pytest.mark.parametrize("senders", [f'{{macs: ["{MACS["lan0"]}"]}}', "{groups: [0]}"])
def test_senders_are_recognised_by_mac_and_group(router, senders):
    start_tracking(router.site.host)
    router.open(CLIENT), router.open(process(0, 0)), router.open(FORWARDED[-1])
    assert router.apply("reject", [senders]).connections_left == 1


@pytest.mark.slow
@pytest.mark.parametrize("name", [None, "lan"])
@pytest.mark.parametrize("has_other_spec", [False, True])
@pytest.mark.parametrize("action", ["tproxy", "redirect"])
def test_remove_resets_what_the_proxy_still_has(router, action, has_other_spec, name):
    router.apply(action)
    if has_other_spec:
        router.apply("reject", ["{users: [1001]}"], name="other")
    proxied, direct = router.open_all("tcp"), router.open(CLIENT, port=443)
    preview = meshnet.remove(netns=router.netns, name=name, dry_run=True)
    assert preview.connections_left == 4 and "4 open connections may hang" in preview.notices[-1]
    changes = meshnet.remove(netns=router.netns, name=name, reset_connections=True)
    assert (changes.connections_left, changes.connections_reset) == (0, 4)
    router.loop.settle()
    assert all(flow.twins[0].opener.error for flow in proxied)
    assert router.outcome(direct) == 443


def test_a_count_says_when_it_is_incomplete_and_a_reset_never_is(router, monkeypatch):
    monkeypatch.setattr("meshnet.host.connection_notices.MAX_COUNTED", 3)
    start_tracking(router.site.host)
    router.open_all("tcp")
    changes = router.apply("reject")
    assert changes.connections_left == 3 and "only 3 of 4" in changes.notices[-1]
    assert router.apply("reject", reset_connections=True).connections_reset == 4


@pytest.mark.slow
def test_a_drain_that_runs_out_of_time_can_reset_the_rest(router):
    router.apply("tproxy")
    router.open(CLIENT)
    changes = meshnet.remove(netns=router.netns, drain=0, reset_connections=True)
    assert (changes.left_open, changes.connections_reset) == (0, 1)
    assert not meshnet.remove(netns=router.netns, dry_run=True)


@pytest.mark.slow
def test_the_commands_take_the_flag(router, tmp_path):
    flow = router.open(USER)
    path = tmp_path / "jail.yaml"
    path.write_text("apiVersion: meshnet/v1\nkind: Host\nrules: [{from: {users: [1000]}, action: reject}]")
    for command, count in ((["apply", str(path)], 1), (["remove"], 0)):
        output = run(router.site.host, sys.executable, "-m", "meshnet", *command, "--reset-connections", "-o", "json")
        assert json.loads(output)["connections_reset"] == count
    assert router.outcome(flow) == "refused"


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("backend", BACKENDS)
def test_local_connections_survive_a_first_apply_without_conntrack(router, backend):
    flows = [router.open(USER, family=family, is_inbound=way) for family in SERVER for way in (False, True)]
    meshnet.apply(host('rules: [{from: {users: ["*"]}, action: reject}]'), netns=router.netns, backend=backend)
    for flow in flows[1::2]:  # the confined server speaks first
        flow.twins[0].peer.send(b"news")
    router.loop.settle()
    assert all(b"news" in flow.twins[0].opener.inbox for flow in flows[1::2])
    assert [router.outcome(flow) for flow in flows[::2]] == [80, 80]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("backend", BACKENDS)
def test_a_router_without_conntrack_learns_its_active_connections(router, backend, monkeypatch):
    flows = [router.open(CLIENT, family=family) for family in SERVER]
    monkeypatch.setattr(
        "meshnet.core.reconciler.conntrack.older.sleep", lambda _: [router.outcome(flow) for flow in flows]
    )
    changes = router.apply("tproxy", backend=backend)
    assert any("conntrack was empty" in notice for notice in changes.notices)
    assert [router.outcome(flow) for flow in flows] == [80, 80]
    assert router.outcome(router.open(CLIENT)) == 12345


@pytest.mark.slow
@pytest.mark.parametrize(("action", "port"), [("tproxy", 12345), ("redirect", 1053)])
def test_a_flow_without_replies_moves_to_the_proxy(router, action, port):
    start_tracking(router.site.host)
    run(
        router.site.server, "nft", "table inet t { chain c { type filter hook input priority 0; udp dport 80 drop; }; }"
    )
    flows = router.open_all("udp")
    router.apply(action)
    assert [router.outcome(flow) for flow in flows] == [port] * 4


@pytest.mark.needs("conntrack")
@pytest.mark.parametrize(("zone", "is_direct"), [("0", True), ("5", False)])
def test_a_proxys_abandoned_handshake_is_no_direct_connection(pod, zone, is_direct):
    spec = {"apiVersion": "meshnet/v1", "kind": "Interception"}
    meshnet.apply(spec, netns=pod.name)
    ends = ("-s", pods.CLIENT[4], "-d", pods.POD[4], "-p", "tcp", "--sport", "2000", "--dport", "80")
    run(pod.pod, "conntrack", "-I", *ends, "--state", "SYN_RECV", "-t", "60", "--orig-zone", zone)
    run(pod.pod, "ip", "rule", "del", "lookup", "133")
    result = meshnet.apply(spec, netns=pod.name)
    assert any("stays direct" in str(notice) for notice in result.notices) == is_direct


@pytest.mark.parametrize("profile", ["meshnet", "istio"])
def test_a_connection_that_waits_for_the_proxy_is_not_reset(pod, profile):
    spec = {"apiVersion": "meshnet/v1", "kind": "Interception", "profile": profile, "families": ["ipv4"]}
    meshnet.apply(spec, netns=pod.name)
    with pod.pod.entered():
        proxy = Listeners([ListenerConfig("inbound-proxy", 4, "tcp", 15006, transparent=True)])
    with proxy, pod.client.entered():
        client = socket.create_connection((pods.POD[4], 80), 10)
        with client:
            changed = spec | {"outbound": {"excludePorts": [25]}}
            result = meshnet.apply(changed, netns=pod.name, reset_connections=True)
            assert (result.connections_reset, result.connections_left) == (0, 0)
            proxy.reply(next(iter(proxy.servers)))
            assert client.recv(99) == b"inbound-proxy"
