"""The proxy's open connections follow the conntrack zones of the rules, also in a rollback."""

import contextlib
from types import SimpleNamespace

import pytest

from meshnet.core.compiler.pipeline import compile_spec
from meshnet.core.kernel.netlink.conntrack import TCP, UDP, Entry
from meshnet.core.kernel.netlink.conntrack_zones import Flow
from meshnet.core.model.errors import ToolError
from meshnet.core.model.facts import Facts
from meshnet.core.model.names import ZONE_SIDECAR, ZONE_UPSTREAM
from meshnet.core.model.own_proxy import PROXY_ID
from meshnet.core.model.value import replace
from meshnet.core.reconciler.apply import Transaction, apply, delete_stale_entries, pending_changes
from meshnet.core.reconciler.conntrack import zones
from meshnet.core.render.plan import render
from tests.unit.core.compiler import short_hosts
from tests.unit.core.compiler.compiling import program
from tests.unit.core.reconciler.memory import MemoryHost

POD, CLIENT = 1, 2
WITH_ZONES = render(program(), "iptables-nft")
WITHOUT_ZONES = render(program(facts=Facts(has_clash_modules=False)), "iptables-nft")
both_ways = pytest.mark.parametrize(
    ("old", "new"), [(WITHOUT_ZONES, WITH_ZONES), (WITH_ZONES, WITHOUT_ZONES)], ids=["upgrade", "downgrade"]
)


@pytest.fixture
def flows(monkeypatch):
    """A list that stands in for conntrack's table."""
    table = []

    def move_entries(family, mark, zones_for, label=None):
        table[:] = [replace(flow, zones=zones_for(flow)) if flow.family == family else flow for flow in table]
        return 0

    def route_to(family, address):
        return SimpleNamespace(kind="local" if address == POD else "unicast", device="eth0")

    monkeypatch.setattr(zones, "move_entries", move_entries)
    monkeypatch.setattr(zones, "route_to", route_to)
    return table


def flows_under(plan):
    """Return the proxy's connections from a client's address, and two that never move."""
    zone = ZONE_UPSTREAM if plan is WITH_ZONES else 0
    from_own_address = Flow(4, TCP, POD, POD, (0, 0))
    in_foreign_zone = Flow(4, TCP, CLIENT, POD, (77, 77))
    return [
        Flow(4, TCP, CLIENT, POD, (zone, 0)),
        Flow(6, TCP, CLIENT, POD, (zone, 0)),
        from_own_address,
        in_foreign_zone,
    ]


def host_with(plan, flows):
    host = MemoryHost()
    apply(host, plan)
    host.started_steps.clear()
    flows[:] = flows_under(plan)
    return host


@both_ways
def test_connections_move_with_the_rules(flows, old, new):
    host = host_with(old, flows)
    apply(host, new)
    assert flows == flows_under(new)
    assert pending_changes(host, new).empty


@both_ways
def test_a_failure_at_any_step_restores_the_zones(flows, old, new):
    trial = host_with(old, flows)
    apply(trial, new)
    for number, _ in enumerate(trial.started_steps, 1):
        host = host_with(old, flows)
        host.fail_at = {number}
        with pytest.raises(ToolError, match="all changes were rolled back"):
            apply(host, new)
        assert flows == flows_under(old), f"step {number}"


@both_ways
def test_a_failure_after_the_last_step_restores_the_zones(flows, old, new):
    class FullDisk(Transaction):
        def run(self, plan, change_rules):
            change_rules()
            assert flows == flows_under(new)
            raise ToolError("cannot store the spec")

    with pytest.raises(ToolError, match="all changes were rolled back"):
        apply(host_with(old, flows), new, transaction=FullDisk())
    assert flows == flows_under(old)


def ipv4_plan(fields):
    return render(program(f"families: [ipv4]\n{fields}"), "iptables-nft")


def gateway(interface):
    outbound = "{mode: tproxy, udpPort: 15001, originalSource: true, originalPort: true}"
    return ipv4_plan(f"inbound: {{mode: none}}\ninterfaces: {{guest: [{interface}]}}\noutbound: {outbound}")


def host_plan(rule, proxy="{}"):
    return render(compile_spec(short_hosts.host(rule, proxy=proxy), Facts(rule_families=(4,))), "iptables-nft")


@pytest.mark.parametrize("lost", [0, 2])
def test_segments_are_held_during_the_move_and_losses_are_reported(flows, monkeypatch, lost):
    host = host_with(WITHOUT_ZONES, flows)

    def move_entries(family, mark, zones_for, label):
        assert host.fakes["iptables-nft"].save(family).count("mangle.moving.tcp") == 2, "in both directions"
        assert label is None
        return lost if family == 4 else 0

    monkeypatch.setattr(zones, "move_entries", move_entries)
    apply(host, WITH_ZONES)
    assert ["could not keep 2 of" in notice.text for notice in host.notices] == ([True] if lost else [])


def test_a_gateways_zones_depend_on_its_client_interfaces(flows):
    old = gateway("eth0")
    new = gateway("lan0")
    assert zones.changes_zones(old, new)
    assert not zones.changes_zones(old, ipv4_plan("inbound: {mode: none}"))
    assert any("moving.udp" in rule and "--transparent" in rule for rule in zones.holding_plan(new).rules())
    flows.append(Flow(4, UDP, CLIENT, CLIENT, (ZONE_UPSTREAM, 0)))
    zones.move_connections(new)
    assert flows[0].zones == (ZONE_UPSTREAM, ZONE_UPSTREAM)


def test_a_sidecars_datagrams_move_to_its_own_zone(flows):
    flows += [
        Flow(4, UDP, CLIENT, POD, (0, 0)),
        Flow(4, TCP, CLIENT, CLIENT, (0, 0)),
        Flow(4, UDP, CLIENT, POD, (77, 0)),
    ]
    zones.move_connections(ipv4_plan("outbound: {udpPort: 15001}"))
    assert [flow.zones for flow in flows] == [(ZONE_SIDECAR, 0), (0, 0), (77, 0)]


def test_only_the_udp_flows_of_meshnets_proxy_move_when_it_gets_local_senders(flows, monkeypatch):
    owners = {1: ("udp", PROXY_ID), 2: ("udp", 0), 3: ("tcp", PROXY_ID)}
    sockets = {
        port: SimpleNamespace(family=4, port=port, transport=kind, uid=uid) for port, (kind, uid) in owners.items()
    }
    monkeypatch.setattr(zones, "open_namespace", contextlib.nullcontext)
    monkeypatch.setattr(zones, "read_listeners", lambda _: sockets)
    monkeypatch.setattr(zones, "read_connections", lambda *_: {})
    own = Flow(4, UDP, POD, CLIENT, (0, 0), source_port=1)
    differences = ({"source_port": 2}, {"source_port": 3}, {"protocol": TCP}, {"source": CLIENT}, {"zones": (77, 0)})
    others = [replace(own, **difference) for difference in differences]
    flows += [own, *others]
    host = MemoryHost()
    host.conntrack_entries = (Entry(4, UDP, 9, 9, 0, 0, 0, 0, b"", b""),)
    old = host_plan("from: {users: [1]}, transport: udp, action: redirect, port: 9", proxy="{users: [5]}")
    new = host_plan("from: {users: [1]}, to: {domains: [a.test]}, transport: all, action: proxy")
    delete_stale_entries(host, old, new)
    assert flows == [replace(own, zones=(ZONE_SIDECAR, 0)), *others]
