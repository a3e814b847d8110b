"""Program to Plan, whichever backend: its rules and its routes."""

from __future__ import annotations

from meshnet.model.plan import Plan
from meshnet.model.routing import LocalAddress, Route
from meshnet.model.value import replace

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.model.plan import RoutingEntry
    from meshnet.rules.program import Program


def render(program: Program, backend: str = "", *, traced: bool = False, sets: bool = True) -> Plan:
    """The same for iptables-nft, iptables-legacy and libiptc: they share one language and differ in who takes it.

    ``nftables`` has one of its own. ``traced``: before each rule stands one that logs its packets. ``sets``: whether
    rules of iptables may look into sets.
    """
    if backend == "nftables":
        from meshnet.render import nftables

        table = nftables.render(program, program.nft_table, traced=traced)
        return Plan((), routing_entries(program), (table,), route_localnet=program.route_localnet)
    from meshnet.render import iptables

    known = None
    if sets and iptables.has_long_lists(program):
        from meshnet.render.ipset import SetRegistry

        known = SetRegistry()
    tables = tuple(replace(table, backend=backend) for table in iptables.render(program, known, traced=traced))
    return Plan(tables, routing_entries(program), (), known.all() if known else (), program.route_localnet)


def routing_entries(program: Program) -> tuple[RoutingEntry, ...]:
    """Policy rules, routes and addresses. An address on ``lo`` has no field that says who added it, so each gets a
    route of our protocol beside it, and an address with such a route is ours to delete."""
    addresses = program.loopback_addresses
    return (
        *(entry for it in addresses for entry in (Route(it.address, it.table), LocalAddress(it.address))),
        *program.local_routes,
        *program.policy_rules,
    )
