"""DNS capture, in a conntrack zone of its own so that application and sidecar can share a source port.

The application's query is translated to the DNS proxy. If the sidecar then asks the same resolver from the same
port, its packet is, to conntrack, one more packet of the application's connection, and would be translated to the
sidecar itself. So captured queries and their answers live in a zone of their own, and nothing else does: the
sidecar's queries and the resolvers' answers meet in the default zone, where no rule has to know them.
"""

from __future__ import annotations

from meshnet.compiler.common import (
    DNS_TRANSPORTS,
    TO_DNS,
    captures_nobody,
    dns_captured,
    identities,
)
from meshnet.compiler.draft import GUEST, OUT
from meshnet.model.cidr import LOOPBACK
from meshnet.model.names import ZONE_CAPTURED
from meshnet.model.ports import PortRange
from meshnet.rules.extensions.addresses import destination
from meshnet.rules.extensions.interfaces import TO_LOOPBACK_INTERFACE
from meshnet.rules.extensions.nat import redirect_to
from meshnet.rules.extensions.ports import destination_ports, source_ports
from meshnet.rules.extensions.protocol import TRANSPORTS
from meshnet.rules.extensions.track import zone
from meshnet.rules.extensions.verdicts import Return

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.compiler.draft import Draft
    from meshnet.model.cidr import Family
    from meshnet.model.hooks import TableName
    from meshnet.model.ports import Transport
    from meshnet.rules.extensions.addresses import Address
    from meshnet.rules.match import Match


def answer_zones(draft: Draft) -> None:
    """raw OUTPUT, first part: the DNS proxy's answers belong to the captured queries."""
    if not dns_captured(draft.spec):
        return
    answers = source_ports((PortRange(draft.spec.dns.port, draft.spec.dns.port),))
    for transport in DNS_TRANSPORTS:
        matches: list[Match] = [TRANSPORTS[transport], answers]
        draft.add(("raw", OUT), f"out.dns.answer-{transport}", matches, zone(ZONE_CAPTURED), "dns.port")


def sidecar(draft: Draft) -> None:
    """raw OUTPUT, next: the sidecar's own queries are no captured ones."""
    if not dns_captured(draft.spec):
        return
    for step, origin, who in identities(draft.spec):
        draft.add(("raw", OUT), f"out.dns.{step}", [who], Return(), origin)


def query_zones(draft: Draft) -> None:
    """raw OUTPUT, last part, behind the exclusions: what the application asks."""
    if not dns_captured(draft.spec) or captures_nobody(draft.spec):
        return
    for transport in DNS_TRANSPORTS:
        _direct_zone(draft, transport)
    _zone(draft, OUT, "out")


def capture(draft: Draft) -> None:
    if not captures_nobody(draft.spec):
        _redirect(draft, ("nat", OUT), "out")


def capture_guests(draft: Draft) -> None:
    """A guest's queries; their answers leave from the DNS port and find their zone by the rule for answers."""
    if not dns_captured(draft.spec):
        return
    _redirect(draft, ("nat", GUEST), "guest")
    _zone(draft, GUEST, "guest")


def _zone(draft: Draft, chain: str, where: str) -> None:
    for transport in DNS_TRANSPORTS:
        for family, resolvers in captured_resolvers(draft):
            query: list[Match] = [*resolvers, TRANSPORTS[transport], TO_DNS]
            rule = f"{where}.dns.query-{transport}"
            draft.add(("raw", chain), rule, query, zone(ZONE_CAPTURED), "dns.capture", family)


def _direct_zone(draft: Draft, transport: Transport) -> None:
    """Somebody in the pod who asks the DNS port directly is answered from it, so the query is in that zone too."""
    port = destination_ports((PortRange(draft.spec.dns.port, draft.spec.dns.port),))
    matches: list[Match] = [TO_LOOPBACK_INTERFACE, TRANSPORTS[transport], port]
    draft.add(("raw", OUT), f"out.dns.direct-{transport}", matches, zone(ZONE_CAPTURED), "dns.port")


def _redirect(draft: Draft, chain: tuple[TableName, str], where: str) -> None:
    if not dns_captured(draft.spec):
        return
    target = redirect_to(PortRange(draft.spec.dns.port, draft.spec.dns.port))
    for transport in DNS_TRANSPORTS:
        for family, resolvers in captured_resolvers(draft, guest=chain == ("nat", GUEST)):
            matches: list[Match] = [*resolvers, TRANSPORTS[transport], TO_DNS]
            draft.add(chain, f"{where}.dns.{transport}", matches, target, "dns.capture", family)


def captured_resolvers(draft: Draft, *, guest: bool = False) -> list[tuple[Family | None, tuple[Address, ...]]]:
    """One entry without a destination when all DNS is captured, otherwise one for each family that has resolvers.

    A resolver on the pod's loopback is nothing that a guest's packet can be addressed to.
    """
    if draft.spec.dns.capture == "all":
        return [(None, ())]
    reachable = [block for block in draft.spec.dns.resolvers if not (guest and LOOPBACK[block.family].covers(block))]
    return [(family, (destination(blocks),)) for family, blocks in draft.blocks(reachable)]
