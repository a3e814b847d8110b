"""Separate meshnet's rules and routes in a namespace from foreign ones, which other programs created.

Ownership is decided by tags alone. meshnet's chains have a name prefix. Its rules in built-in chains have a comment or
jump to one of those chains. Its routes and policy rules have a dedicated protocol number. An address on ``lo`` can't be
tagged, so meshnet adds a marker route for each address it owns.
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
    """Return the state of a namespace, given its iptables rules and its routing.

    ``texts`` is the iptables-save output by (backend, family). ``planned`` holds rules that meshnet generated for
    built-in chains, which don't need parsing. With ``adopting``, anything left by istio-iptables counts as meshnet's.
    """
    observed = Observed()
    tables: dict[tuple[str, Family], tuple[SavedTable, ...]] = {}
    if any(texts.values()):  # a new pod has no rules, so skip these imports to start faster
        from meshnet.reconciler.managed_rules import find_managed_rules
        from meshnet.rules.saved import parse

        tables = {key: parse(text) for key, text in texts.items()}
        observed = find_managed_rules(tables, planned, adopting)
    entries: list[RoutingEntry] = []
    for family, family_routing in routing.items():
        entries += _managed_routing(family_routing)
        if adopting and _may_have_istio_routing(family_routing):
            from meshnet.reconciler.leftovers import find_istio_routing

            family_tables = tuple(table for key, parsed in tables.items() if key[1] == family for table in parsed)
            entries += find_istio_routing(family, family_routing, family_tables)
    on_loopback = frozenset(address for family_routing in routing.values() for address in family_routing.loopback)
    return replace(observed, managed=replace(observed.managed, routing=tuple(entries)), loopback_addresses=on_loopback)


def _may_have_istio_routing(routing: RoutingState) -> bool:
    """Return whether istio-iptables may have left routing entries. This is a cheap check before the exact one."""
    address = f"{PASSTHROUGH6}/128"
    is_managed = any(route.protocol == ROUTE_PROTOCOL and str(route.destination) == address for route in routing.routes)
    return (
        any(rule.mark and rule.protocol != ROUTE_PROTOCOL for rule in routing.rules)
        or any(route.table == ROUTE_TABLE and route.protocol != ROUTE_PROTOCOL for route in routing.routes)
        or (address in routing.loopback and not is_managed)
    )


def _managed_routing(routing: RoutingState) -> list[RoutingEntry]:
    """Return the routes, loopback addresses and policy rules that meshnet owns."""
    routes = [route for route in routing.routes if route.protocol == ROUTE_PROTOCOL]
    # Deduplicate: an address briefly has two marker routes while the routes move to another table.
    tagged = dict.fromkeys(route.destination for route in routes if route.kind == LOCAL and route.destination.is_single)
    addresses = [LocalAddress(cidr) for cidr in tagged if str(cidr) in routing.loopback]
    return [*routes, *addresses, *(rule for rule in routing.rules if rule.protocol == ROUTE_PROTOCOL)]
