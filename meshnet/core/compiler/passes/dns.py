"""DNS capture: redirect the application's queries to the sidecar's DNS proxy.

Captured queries and their replies use a separate conntrack zone, the capture zone. The sidecar's own queries stay in
the default zone. If they shared a zone and the sidecar happened to reuse the application's source port, conntrack would
confuse the two queries and redirect the sidecar to itself. TCP needs no zone, and one would hide the destination.
"""

from __future__ import annotations

from meshnet.core.compiler.common import (
    DNS_TRANSPORTS,
    TO_DNS_PORT,
    captures_dns,
    captures_guest_dns,
    excludes_all_processes,
    sidecar_identities,
)
from meshnet.core.compiler.draft import GUEST_CHAIN, OUTPUT_CHAIN, Draft
from meshnet.core.model.cidr import LOOPBACK, Family
from meshnet.core.model.hooks import TableName
from meshnet.core.model.names import ZONE_CAPTURED
from meshnet.core.model.ports import PortRange
from meshnet.core.rules.extensions.addresses import Address, destination
from meshnet.core.rules.extensions.interfaces import TO_LOOPBACK_INTERFACE
from meshnet.core.rules.extensions.nat import redirect_to
from meshnet.core.rules.extensions.ports import destination_ports, source_ports
from meshnet.core.rules.extensions.protocol import TRANSPORTS, UDP
from meshnet.core.rules.extensions.track import zone
from meshnet.core.rules.extensions.verdicts import Return
from meshnet.core.rules.match import Match


def assign_reply_zone(draft: Draft) -> None:
    """Put the DNS proxy's replies in the capture zone. This must run before the other DNS passes."""
    if not captures_dns(draft.spec):
        return
    from_proxy = source_ports((PortRange(draft.spec.dns.port, draft.spec.dns.port),))
    draft.add(("raw", OUTPUT_CHAIN), "out.dns.answer-udp", [UDP, from_proxy], zone(ZONE_CAPTURED), "dns.port")


def exclude_sidecar(draft: Draft) -> None:
    """Keep the sidecar's own queries out of the capture zone."""
    if not captures_dns(draft.spec):
        return
    for suffix, spec_field, from_sidecar in sidecar_identities(draft.spec):
        draft.add(("raw", OUTPUT_CHAIN), f"out.dns.{suffix}", [from_sidecar], Return(), spec_field)


def assign_query_zone(draft: Draft) -> None:
    """Put the application's queries in the capture zone. This must run after the exclusion passes."""
    if not captures_dns(draft.spec) or excludes_all_processes(draft.spec):
        return
    _add_proxy_port_zone_rule(draft)
    _add_zone_rules(draft, OUTPUT_CHAIN, "out")


def capture(draft: Draft) -> None:
    """Redirect the application's queries to the DNS proxy, unless the spec excludes all processes."""
    if not excludes_all_processes(draft.spec):
        _add_redirects(draft, ("nat", OUTPUT_CHAIN), "out")


def capture_guests(draft: Draft) -> None:
    """Add the rules that capture DNS queries from guests (VMs or nested containers)."""
    if not captures_guest_dns(draft.spec):
        return
    _add_redirects(draft, ("nat", GUEST_CHAIN), "guest")
    _add_zone_rules(draft, GUEST_CHAIN, "guest")


def _add_zone_rules(draft: Draft, chain: str, id_prefix: str) -> None:
    """Add rules to ``chain`` in the raw table that assign captured DNS queries to the capture zone."""
    for family, to_resolvers in resolver_matches(draft):
        query: list[Match] = [*to_resolvers, UDP, TO_DNS_PORT]
        draft.add(("raw", chain), f"{id_prefix}.dns.query-udp", query, zone(ZONE_CAPTURED), "dns.capture", family)


def _add_proxy_port_zone_rule(draft: Draft) -> None:
    """Add a capture zone rule for queries that are addressed to the DNS proxy's own port instead of port 53.

    All of the proxy's replies are in the capture zone, and conntrack needs a query and its reply in the same zone.
    """
    port = destination_ports((PortRange(draft.spec.dns.port, draft.spec.dns.port),))
    matches: list[Match] = [TO_LOOPBACK_INTERFACE, UDP, port]
    draft.add(("raw", OUTPUT_CHAIN), "out.dns.direct-udp", matches, zone(ZONE_CAPTURED), "dns.port")


def _add_redirects(draft: Draft, chain: tuple[TableName, str], id_prefix: str) -> None:
    """Add rules to ``chain`` that redirect queries to the DNS proxy, if DNS capture is on."""
    if not captures_dns(draft.spec):
        return
    target = redirect_to(PortRange(draft.spec.dns.port, draft.spec.dns.port))
    for_guests = chain == ("nat", GUEST_CHAIN)
    for transport in DNS_TRANSPORTS:
        for family, to_resolvers in resolver_matches(draft, for_guests=for_guests):
            matches: list[Match] = [*to_resolvers, TRANSPORTS[transport], TO_DNS_PORT]
            draft.add(chain, f"{id_prefix}.dns.{transport}", matches, target, "dns.capture", family)


def resolver_matches(draft: Draft, *, for_guests: bool = False) -> list[tuple[Family | None, tuple[Address, ...]]]:
    """Return (family, destination matches) for the resolvers whose queries are captured.

    Guests (VMs or nested containers) cannot reach the pod's loopback addresses, so ``for_guests`` omits those.
    """
    if draft.spec.dns.capture == "all":
        return [(None, ())]  # any family, any address
    reachable = [cidr for cidr in draft.spec.dns.resolvers if not (for_guests and LOOPBACK[cidr.family].covers(cidr))]
    return [(family, (destination(cidrs),)) for family, cidrs in draft.group_by_family(reachable)]
