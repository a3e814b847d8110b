"""DNS capture for the istio profile.

It uses two conntrack zones: zone 1 between the sidecar and the resolvers, and zone 2 between the application and the
sidecar. As in istio-iptables, the sidecar's zone rules are added even for a family that has no resolvers.
"""

from __future__ import annotations

from meshnet.compiler.common import TO_DNS
from meshnet.compiler.istio.chains import INBOUND, OUTPUT, OUTPUT_DNS, sidecar_owners, single_port
from meshnet.model.names import ISTIO_ZONE_SIDECAR, ZONE_CAPTURED
from meshnet.rules.extensions.addresses import destination, source
from meshnet.rules.extensions.nat import redirect_to
from meshnet.rules.extensions.ports import source_ports
from meshnet.rules.extensions.protocol import TRANSPORTS, UDP
from meshnet.rules.extensions.track import zone
from meshnet.rules.extensions.verdicts import Jump

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.compiler.draft import Draft
    from meshnet.model.cidr import Cidr, Family
    from meshnet.model.hooks import TableName
    from meshnet.rules.match import Match


def capture(draft: Draft) -> None:
    """Redirect DNS queries to the DNS proxy."""
    resolvers = _resolvers(draft)
    target = redirect_to(single_port(draft.spec.dns.port))
    for family in dict.fromkeys(family for family, _ in resolvers):
        draft.add(("nat", OUTPUT), "out.dns.enter", (), Jump(OUTPUT_DNS), "dns.capture", family)
    for transport in TRANSPORTS:
        for family, cidrs in resolvers:
            matches: list[Match] = [TRANSPORTS[transport], TO_DNS, *(destination((cidr,)) for cidr in cidrs)]
            draft.add(("nat", OUTPUT_DNS), f"out.dns.{transport}", matches, target, "dns.capture", family)


def assign_zones(draft: Draft) -> None:
    """Assign UDP queries and replies to their conntrack zones."""
    spec = draft.spec
    queries: list[Match] = [UDP, TO_DNS]
    proxy_replies: list[Match] = [UDP, source_ports((single_port(spec.dns.port),))]
    draft.add_to_hook("raw", "OUTPUT", "out.dns.enter", (), Jump(OUTPUT_DNS), "dns.capture")
    chain: tuple[TableName, str] = ("raw", OUTPUT_DNS)
    for suffix, origin, owner in sidecar_owners(spec):
        draft.add(chain, f"out.dns.asks.{suffix}", [*queries, owner], zone(ISTIO_ZONE_SIDECAR), origin)
        draft.add(chain, f"out.dns.answers.{suffix}", [*proxy_replies, owner], zone(ZONE_CAPTURED), origin)
    resolvers = _resolvers(draft)
    for family in dict.fromkeys(family for family, _ in resolvers):
        draft.add_to_hook("raw", "PREROUTING", "in.dns.enter", (), Jump(INBOUND), "dns.capture", family)
    for family, cidrs in resolvers:
        to_resolver, from_resolver = (destination((cidr,)) for cidr in cidrs), (source((cidr,)) for cidr in cidrs)
        draft.add(chain, "out.dns.query", [*queries, *to_resolver], zone(ZONE_CAPTURED), "dns.capture", family)
        resolver_reply: list[Match] = [UDP, source_ports((single_port(53),)), *from_resolver]
        draft.add(("raw", INBOUND), "in.dns.answer", resolver_reply, zone(ISTIO_ZONE_SIDECAR), "dns.capture", family)


def _resolvers(draft: Draft) -> list[tuple[Family | None, tuple[Cidr, ...]]]:
    """Return a (family, (CIDR,)) pair for each resolver, or [(None, ())] if queries to any address are captured."""
    if draft.spec.dns.capture == "all":
        return [(None, ())]
    return [(cidr.family, (cidr,)) for cidr in draft.spec.dns.resolvers if cidr.family in draft.families]
