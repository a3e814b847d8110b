"""Matches and spec checks that several compiler passes share."""

from __future__ import annotations

from meshnet.model.cidr import LOOPBACK, Cidr
from meshnet.model.marks import Mark
from meshnet.model.ports import PortRange
from meshnet.rules.extensions.addresses import destination
from meshnet.rules.extensions.mark import has_mark
from meshnet.rules.extensions.owner import group, user
from meshnet.rules.extensions.ports import destination_ports
from meshnet.rules.extensions.protocol import TCP

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.model.cidr import Family
    from meshnet.model.ports import Transport
    from meshnet.model.spec import Spec
    from meshnet.rules.extensions.addresses import Address
    from meshnet.rules.match import Match

TCP = TCP
DNS_TRANSPORTS: tuple[Transport, ...] = ("udp", "tcp")
TO_DNS = destination_ports((PortRange(53, 53),))


def sidecar_identities(spec: Spec) -> tuple[tuple[str, str, Match], ...]:
    """Return (rule id suffix, spec field, match) for each way to identify the sidecar: its mark, uids and gids."""
    marks = () if spec.sidecar.mark is None else (spec.sidecar.mark,)
    return (
        *(("mark", "sidecar.mark", has_mark(Mark(mark, spec.marks.mask))) for mark in marks),
        *((f"uid-{uid}", f"sidecar.uids[{index}]", user(uid)) for index, uid in enumerate(spec.sidecar.uids)),
        *((f"gid-{gid}", f"sidecar.gids[{index}]", group(gid)) for index, gid in enumerate(spec.sidecar.gids)),
    )


def interface_rule_labels(names: tuple[str, ...], field: str) -> tuple[str, str]:
    """Return (rule id suffix, spec field) for a rule that matches the interfaces listed in ``field``."""
    return (names[0], f"{field}[0]") if len(names) == 1 else ("interfaces", field)


def not_to_loopback(family: Family) -> Address:
    """Return a match for destinations outside the loopback range. On ``lo``, these are the pod's own addresses."""
    return destination((LOOPBACK[family],), negated=True)


def loopback_inclusions(spec: Spec) -> tuple[Cidr, ...]:
    """Return the entries of ``outbound.cidrs`` inside the loopback range. Wider CIDRs never intercept loopback."""
    if spec.outbound.cidrs == "*" or not spec.outbound.active:
        return ()
    return tuple(cidr for cidr in spec.outbound.cidrs if LOOPBACK[cidr.family].covers(cidr))


def captures_dns(spec: Spec) -> bool:
    """Return whether DNS capture is in effect. Excluding port 53 disables it."""
    return spec.dns.capture != "off" and not any(ports.covers(53) for ports in spec.outbound.exclude_ports)


def preserves_source(spec: Spec) -> bool:
    """Return whether the sidecar connects to the application from the client's address."""
    return spec.inbound.active and spec.inbound.original_source


def needs_localnet(spec: Spec) -> bool:
    """Return whether the spec needs route_localnet, because the application replies to clients from 127.0.0.1."""
    return preserves_source(spec) and spec.inbound.connect_to == "loopback"


def excludes_all_groups(spec: Spec) -> bool:
    """Return whether ``outbound.groups`` is empty, which exempts every process from interception.

    The group rule then matches all packets, so any rule added after it would be unreachable.
    """
    return spec.outbound.groups == ()
