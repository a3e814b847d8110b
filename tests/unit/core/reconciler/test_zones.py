"""The proxy's open connections follow the conntrack zones of the rules, also in a rollback."""

from types import SimpleNamespace

import pytest

from meshnet.core.kernel.netlink.conntrack import TCP
from meshnet.core.kernel.netlink.conntrack_zones import Flow
from meshnet.core.model.errors import ToolError
from meshnet.core.model.facts import Facts
from meshnet.core.model.names import ZONE_UPSTREAM
from meshnet.core.model.value import replace
from meshnet.core.reconciler.apply import Transaction, apply, pending_changes
from meshnet.core.reconciler.conntrack import zones
from meshnet.core.render.plan import render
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
