"""Treat traffic from guests (VMs or nested containers attached to an interface) as outbound traffic.

All traffic from an interface in ``interfaces.guest`` is outbound. An entry in ``interfaces.networks`` also lists the
guests' CIDRs, and only traffic to addresses outside those CIDRs is outbound.

UDP queries are captured inside those CIDRs too, because the resolver is often there. TCP to port 53 stays inbound,
because it may be meant for a server in the pod.
"""

from __future__ import annotations

from meshnet.core.compiler.common import TO_DNS_PORT, captures_guest_dns, interface_rule_labels
from meshnet.core.compiler.draft import GUEST_CHAIN, PREROUTING_CHAIN, Draft
from meshnet.core.compiler.passes.dns import resolver_matches
from meshnet.core.model.cidr import Family
from meshnet.core.model.hooks import PREROUTING_TABLES, TableName
from meshnet.core.model.names import matches_interface
from meshnet.core.rules.extensions.addresses import destination
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.protocol import UDP
from meshnet.core.rules.extensions.verdicts import Jump, Return
from meshnet.core.rules.match import Match

GUEST_CHAIN_TABLES: tuple[TableName, ...] = ("raw", "nat")


def add_jump_before_exclusions(draft: Draft) -> None:
    """Intercept the guests of Istio's proxy even on an excluded interface, as Istio's rules do."""
    spec = draft.spec
    if not spec.has_guests_before_exclusions:
        return
    guests = spec.interfaces.guest
    excluded = spec.interfaces.exclude
    # Both lists may contain patterns such as eth+, so compare them in both directions.
    excludes_a_guest = any(matches_interface(excluded, name) for name in guests)
    guests_cover_an_exclusion = any(matches_interface(guests, name) for name in excluded)
    if not (excludes_a_guest or guests_cover_an_exclusion):
        return
    suffix, spec_field = interface_rule_labels(guests, "interfaces.guest")
    from_guest = Interface("in", guests)
    draft.add(("nat", PREROUTING_CHAIN), f"in.guest.{suffix}-first", [from_guest], Jump(GUEST_CHAIN), spec_field)


def add_jumps(draft: Draft) -> None:
    """Send guest traffic to the guest chains, and keep it away from the inbound rules."""
    if guests := draft.spec.interfaces.guest:
        suffix, spec_field = interface_rule_labels(guests, "interfaces.guest")
        _treat_as_outbound(draft, f"in.guest.{suffix}", [Interface("in", guests)], spec_field)
    for index, network in enumerate(draft.spec.interfaces.networks):
        spec_field = f"interfaces.networks[{index}]"
        from_interface = Interface("in", (network.interface,))
        for family, cidrs in draft.group_by_family(network.cidrs):
            rule_id = f"in.network.{network.interface}"
            _capture_queries(draft, f"{rule_id}-dns", from_interface, spec_field, family)
            _treat_as_outbound(draft, rule_id, [destination(cidrs, negated=True), from_interface], spec_field, family)


def _capture_queries(draft: Draft, rule_id: str, from_interface: Interface, spec_field: str, family: Family) -> None:
    """Send a network's DNS queries to the guest chains, even if the resolver is inside the guests' CIDRs.

    This covers only UDP, because a TCP connection to port 53 may be meant for a server in the pod.
    """
    if not captures_guest_dns(draft.spec):
        return
    for resolver_family, to_resolvers in resolver_matches(draft, for_guests=True):
        if resolver_family not in (None, family):
            continue
        query: list[Match] = [from_interface, *to_resolvers, UDP, TO_DNS_PORT]
        for table in GUEST_CHAIN_TABLES:
            draft.add((table, PREROUTING_CHAIN), rule_id, query, Jump(GUEST_CHAIN), spec_field, family)


def _treat_as_outbound(
    draft: Draft, rule_id: str, matches: list[Match], spec_field: str, family: Family | None = None
) -> None:
    """Add a jump to the guest chain for matching packets, followed by a RETURN so that they skip the inbound rules."""
    for table in GUEST_CHAIN_TABLES:
        draft.add((table, PREROUTING_CHAIN), rule_id, matches, Jump(GUEST_CHAIN), spec_field, family)
    for table in PREROUTING_TABLES:
        draft.add((table, PREROUTING_CHAIN), f"{rule_id}-done", matches, Return(), spec_field, family)
