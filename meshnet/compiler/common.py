"""Phrases that several passes say: who the sidecar is, what loopback is, which transports carry DNS."""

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


def identities(spec: Spec) -> tuple[tuple[str, str, Match], ...]:
    """Everything by which the sidecar is known, as (step, origin, match); the marks first, uids and gids after."""
    marks = () if spec.sidecar.mark is None else (spec.sidecar.mark,)
    return (
        *(("mark", "sidecar.mark", has_mark(Mark(mark, spec.marks.mask))) for mark in marks),
        *((f"uid-{uid}", f"sidecar.uids[{place}]", user(uid)) for place, uid in enumerate(spec.sidecar.uids)),
        *((f"gid-{gid}", f"sidecar.gids[{place}]", group(gid)) for place, gid in enumerate(spec.sidecar.gids)),
    )


def listed(names: tuple[str, ...], field: str) -> tuple[str, str]:
    """The step and the origin of a rule about the interfaces that a field lists: a lone one is called by its name."""
    return (names[0], f"{field}[0]") if len(names) == 1 else ("interfaces", field)


def off_loopback(family: Family) -> Address:
    """A destination on ``lo`` that is no loopback address: one of the pod's own addresses."""
    return destination((LOOPBACK[family],), negated=True)


def loopback_inclusions(spec: Spec) -> tuple[Cidr, ...]:
    """The entries of ``outbound.cidrs`` that lie inside loopback: only these capture calls to loopback."""
    if spec.outbound.cidrs == "*" or not spec.outbound.active:
        return ()
    return tuple(cidr for cidr in spec.outbound.cidrs if LOOPBACK[cidr.family].covers(cidr))


def dns_captured(spec: Spec) -> bool:
    """DNS capture is on and not undone by an excluded port 53: exclusion wins over DNS capture too."""
    return spec.dns.capture != "off" and not any(ports.covers(53) for ports in spec.outbound.exclude_ports)


def keeps_source(spec: Spec) -> bool:
    return spec.inbound.active and spec.inbound.original_source


def needs_localnet(spec: Spec) -> bool:
    """Whether answers go from 127.0.0.1 to a client's address, which the kernel drops unless route_localnet is on."""
    return keeps_source(spec) and spec.inbound.connect_to == "loopback"


def captures_nobody(spec: Spec) -> bool:
    """An empty list of groups lets everybody go, by a rule that nothing gets past: rules behind it would be dead."""
    return spec.outbound.groups == ()
