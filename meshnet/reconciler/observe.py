"""What a namespace holds, sorted into ours and others', from what the tools and the kernel say.

Ours by tag and nothing else: chains by their prefix, entries by comment or by the chain they lead to, policy rules
and routes by their protocol, an address on ``lo`` by the route of our protocol that stands beside it.
"""

from __future__ import annotations

from meshnet.model.names import PASSTHROUGH6, ROUTE_PROTOCOL, ROUTE_TABLE
from meshnet.model.plan import Observed
from meshnet.model.routing import LOCAL, LocalAddress
from meshnet.model.value import replace

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Container

    from meshnet.kernel.rtnetlink import RoutingState
    from meshnet.model.cidr import Family
    from meshnet.model.plan import RoutingEntry
    from meshnet.rules.saved import SavedTable


def observe(
    texts: dict[tuple[str, Family], str],
    routing: dict[Family, RoutingState],
    planned: Container[str] = (),
    *,
    adopting: bool = False,
) -> Observed:
    """Return what a namespace holds.

    ``texts`` is the output of iptables-save by backend and family. ``planned`` are rules in built-in chains that
    meshnet writes itself. ``adopting``: what an istio-iptables run left counts as ours too.
    """
    rules = Observed()
    tables: dict[tuple[str, Family], tuple[SavedTable, ...]] = {}
    if any(texts.values()):  # a pod that starts has no rules yet, and doesn't wait for these imports
        from meshnet.reconciler.own_rules import own_rules
        from meshnet.rules.saved import parse

        tables = {key: parse(text) for key, text in texts.items()}
        rules = own_rules(tables, planned, adopting)
    entries: list[RoutingEntry] = []
    for family, part in routing.items():
        entries += _own_routing(part)
        if adopting and _may_be_of_istio(part):
            from meshnet.reconciler.leftovers import left_routing

            of_family = tuple(table for key, parsed in tables.items() if key[1] == family for table in parsed)
            entries += left_routing(family, part, of_family)
    on_loopback = frozenset(address for part in routing.values() for address in part.loopback)
    return replace(rules, own=replace(rules.own, routing=tuple(entries)), on_loopback=on_loopback)


def _may_be_of_istio(routing: RoutingState) -> bool:
    """Whether anything here could be of an istio-iptables run: a cheap test before the exact one."""
    address = f"{PASSTHROUGH6}/128"
    ours = any(route.protocol == ROUTE_PROTOCOL and str(route.destination) == address for route in routing.routes)
    return (
        any(rule.mark and rule.protocol != ROUTE_PROTOCOL for rule in routing.rules)
        or any(route.table == ROUTE_TABLE and route.protocol != ROUTE_PROTOCOL for route in routing.routes)
        or (address in routing.loopback and not ours)
    )


def _own_routing(routing: RoutingState) -> list[RoutingEntry]:
    """Return what has our protocol, and the addresses on ``lo`` that have such a route beside them."""
    routes = [route for route in routing.routes if route.protocol == ROUTE_PROTOCOL]
    # Once each: between two steps of a move to another table there are two routes beside one address.
    tagged = dict.fromkeys(route.destination for route in routes if route.kind == LOCAL and route.destination.single)
    addresses = [LocalAddress(block) for block in tagged if str(block) in routing.loopback]
    return [*routes, *addresses, *(rule for rule in routing.rules if rule.protocol == ROUTE_PROTOCOL)]
