"""istio-iptables' chains, and the phrases that its rules share."""

from __future__ import annotations

from meshnet.model.cidr import LOOPBACK
from meshnet.model.ports import PortRange
from meshnet.rules.extensions.addresses import destination
from meshnet.rules.extensions.owner import Owner, group, user

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.model.cidr import Family
    from meshnet.model.hooks import TableName
    from meshnet.model.spec import Spec
    from meshnet.rules.extensions.addresses import Address

INBOUND, OUTPUT, OUTPUT_DNS = "ISTIO_INBOUND", "ISTIO_OUTPUT", "ISTIO_OUTPUT_DNS"
REDIRECT, IN_REDIRECT = "ISTIO_REDIRECT", "ISTIO_IN_REDIRECT"
DIVERT, TPROXY, DROP = "ISTIO_DIVERT", "ISTIO_TPROXY", "ISTIO_DROP"


def one(number: int) -> PortRange:
    return PortRange(number, number)


def own_loopback(spec: Spec, family: Family, *, negated: bool = False) -> Address:
    """The block that counts as the pod's own loopback: for IPv6 always the one address."""
    return destination((spec.outbound.loopback_cidr if family == 4 else LOOPBACK[6],), negated=negated)


def owners(spec: Spec) -> tuple[tuple[str, str, Owner], ...]:
    """Whom the sidecar runs as, as (step, origin, match): every uid, then every gid."""
    return (
        *((f"uid-{uid}", f"sidecar.uids[{n}]", user(uid)) for n, uid in enumerate(spec.sidecar.uids)),
        *((f"gid-{gid}", f"sidecar.gids[{n}]", group(gid)) for n, gid in enumerate(spec.sidecar.gids)),
    )


def inbound_table(spec: Spec) -> TableName:
    return "mangle" if spec.inbound.mode == "tproxy" else "nat"


def redirects_dns(spec: Spec) -> bool:
    """Asked for a list of resolvers and given none, istio-iptables captures no DNS."""
    return spec.dns.capture == "all" or (spec.dns.capture == "resolvers" and bool(spec.dns.resolvers))


def captures_loopback(spec: Spec) -> bool:
    """Whether a listed block begins inside loopback, of either family: calls on ``lo`` are then looked at."""
    cidrs = spec.outbound.cidrs
    return cidrs != "*" and any(LOOPBACK[cidr.family].contains(cidr.family, cidr.network) for cidr in cidrs)
