"""Render a Program (a compiled spec) as a Plan: the rules and routes to install with one backend."""

from __future__ import annotations

from meshnet.core.model.plan import Plan, RoutingEntry, SetText
from meshnet.core.model.routing import LocalAddress, Route
from meshnet.core.model.value import replace
from meshnet.core.render import iptables
from meshnet.core.render.traits import traits_of
from meshnet.core.rules.program import Program


def render(program: Program, backend: str = "", *, traced: bool = False, sets: bool = True) -> Plan:
    """Render the program for a backend. All backends except "nftables" share the iptables syntax.

    If ``traced`` is true, a logging rule precedes each rule. ``sets`` allows iptables rules to use ipsets.
    """
    routing = routing_entries(program)
    traits = traits_of(program.rules())
    traits = replace(traits, keeps_older=program.keeps_older, keeps_half_closed=program.keeps_half_closed)
    if backend == "nftables":
        from meshnet.core.render import nftables

        table = nftables.render(program, program.nft_table, traced=traced)
        return Plan(nft=(table,), routing=routing, route_localnet=program.route_localnet, traits=traits)
    ipsets = None
    if sets and iptables.has_long_lists(program):
        from meshnet.core.render.ipset import SetRegistry

        ipsets = SetRegistry()
    tables = tuple(replace(table, backend=backend) for table in iptables.render(program, ipsets, traced=traced))
    admitted = (SetText(name, "hash:ip", family, ()) for name, family in program.admitted_sets().items())
    all_sets = (*(ipsets.all() if ipsets else ()), *admitted)
    return Plan(tables, routing, sets=all_sets, route_localnet=program.route_localnet, traits=traits)


def routing_entries(program: Program) -> tuple[RoutingEntry, ...]:
    """Return the program's loopback addresses, routes and policy rules.

    The kernel does not record who added an address. meshnet therefore pairs each address with a route that marks it as
    meshnet's. Cleanup deletes only addresses that have such a route.
    """
    entries: list[RoutingEntry] = []
    for loopback in program.loopback_addresses:
        entries += [Route(loopback.address, loopback.table), LocalAddress(loopback.address)]
    return (*entries, *program.local_routes, *program.policy_rules)
