"""The chain names of istio-iptables, and helpers that the istio profile's passes share."""

from __future__ import annotations

from meshnet.core.model.cidr import LOOPBACK, Family
from meshnet.core.model.hooks import TableName
from meshnet.core.model.ports import PortRange
from meshnet.core.model.spec import Spec
from meshnet.core.rules.extensions.addresses import Address, destination
from meshnet.core.rules.extensions.owner import Owner, group, user

INBOUND_CHAIN = "ISTIO_INBOUND"
OUTPUT_CHAIN = "ISTIO_OUTPUT"
OUTPUT_DNS_CHAIN = "ISTIO_OUTPUT_DNS"
REDIRECT_CHAIN = "ISTIO_REDIRECT"
IN_REDIRECT_CHAIN = "ISTIO_IN_REDIRECT"
DIVERT = "ISTIO_DIVERT"
TPROXY = "ISTIO_TPROXY"
DROP_CHAIN = "ISTIO_DROP"


def single_port(number: int) -> PortRange:
    return PortRange(number, number)


def to_loopback(spec: Spec, family: Family, *, negated: bool = False) -> Address:
    """Return a destination match for the application's loopback range: ``outbound.loopbackCidr``, or ::1 for IPv6."""
    return destination((spec.outbound.loopback_cidr if family == 4 else LOOPBACK[6],), negated=negated)


def sidecar_owners(spec: Spec) -> tuple[tuple[str, str, Owner], ...]:
    """Return (rule id suffix, spec field, owner match) for each of the sidecar's uids and then its gids."""
    return (
        *((f"uid-{uid}", f"sidecar.uids[{index}]", user(uid)) for index, uid in enumerate(spec.sidecar.uids)),
        *((f"gid-{gid}", f"sidecar.gids[{index}]", group(gid)) for index, gid in enumerate(spec.sidecar.gids)),
    )


def inbound_table(spec: Spec) -> TableName:
    return "mangle" if spec.inbound.mode == "tproxy" else "nat"


def redirects_dns(spec: Spec) -> bool:
    """Return whether DNS queries are redirected. As in istio-iptables, an empty resolver list turns this off."""
    return spec.dns.capture == "all" or (spec.dns.capture == "resolvers" and bool(spec.dns.resolvers))


def intercepts_loopback(spec: Spec) -> bool:
    """Return whether any entry of ``outbound.cidrs`` has a loopback network address, such as 127.1.0.0/16."""
    cidrs = spec.outbound.cidrs
    return cidrs != "*" and any(LOOPBACK[cidr.family].contains(cidr.family, cidr.network) for cidr in cidrs)
