"""Matches and spec checks that several compiler passes share."""

from __future__ import annotations

from meshnet.core.model.cidr import LOOPBACK, Cidr, Family
from meshnet.core.model.marks import Mark
from meshnet.core.model.names import SIDECAR_AGENT_PORTS
from meshnet.core.model.ports import PortRange, Transport
from meshnet.core.model.spec import Spec
from meshnet.core.rules.extensions.addresses import Address, destination
from meshnet.core.rules.extensions.addrtype import AddressType
from meshnet.core.rules.extensions.mark import has_mark
from meshnet.core.rules.extensions.owner import group, user
from meshnet.core.rules.extensions.ports import destination_ports
from meshnet.core.rules.match import Match

DNS_TRANSPORTS: tuple[Transport, ...] = ("udp", "tcp")
TO_DNS_PORT = destination_ports((PortRange(53, 53),))
TO_THIS_HOST = AddressType("destination", ("LOCAL",))
TO_ELSEWHERE = AddressType("destination", ("LOCAL",), negated=True)
FROM_ELSEWHERE = AddressType("source", ("LOCAL",), negated=True)


def sidecar_identities(spec: Spec) -> tuple[tuple[str, str, Match], ...]:
    """Return (rule id suffix, spec field, match) for each way to identify the sidecar: its mark, uids and gids."""
    identities: list[tuple[str, str, Match]] = []
    if spec.sidecar.mark is not None:
        identities.append(("mark", "sidecar.mark", has_mark(Mark(spec.sidecar.mark, spec.marks.mask))))
    identities += [(f"uid-{uid}", f"sidecar.uids[{index}]", user(uid)) for index, uid in enumerate(spec.sidecar.uids)]
    identities += [(f"gid-{gid}", f"sidecar.gids[{index}]", group(gid)) for index, gid in enumerate(spec.sidecar.gids)]
    return tuple(identities)


def interface_rule_labels(names: tuple[str, ...], field: str) -> tuple[str, str]:
    """Return (rule id suffix, spec field) for a rule that matches the interfaces in ``names``.

    For example, ("eth1", "interfaces.exclude[0]") for one name, or ("interfaces", "interfaces.exclude") for several.
    """
    return (names[0], f"{field}[0]") if len(names) == 1 else ("interfaces", field)


def not_to_loopback(family: Family) -> Address:
    """Return a match for all destinations except 127.0.0.0/8 or ::1.

    Together with ``-o lo``, it selects traffic to the pod's own addresses.
    """
    return destination((LOOPBACK[family],), negated=True)


def intercepted_loopback_cidrs(spec: Spec) -> tuple[Cidr, ...]:
    """Return the entries of ``outbound.cidrs`` that lie entirely inside 127.0.0.0/8 or ::1.

    A wider entry, such as 0.0.0.0/0, doesn't turn on interception of loopback traffic.
    """
    if spec.outbound.cidrs == "*" or not spec.outbound.active:
        return ()
    return tuple(cidr for cidr in spec.outbound.cidrs if LOOPBACK[cidr.family].covers(cidr))


def captures_dns(spec: Spec) -> bool:
    """Return whether DNS capture is in effect. Excluding port 53 disables it."""
    return spec.dns.capture != "off" and not any(ports.covers(53) for ports in spec.outbound.exclude_ports)


def captures_guest_dns(spec: Spec) -> bool:
    """Return whether DNS capture covers guests. Istio's DNS proxy listens only on loopback, which they can't reach."""
    return captures_dns(spec) and not spec.inbound.has_istio_proxy


def guest_ports(spec: Spec) -> tuple[PortRange, ...]:
    """Return ``outbound.ports`` as they apply to guests. Istio selects a guest's traffic only by its destination."""
    return () if spec.inbound.has_istio_proxy else spec.outbound.ports


def captures_excluded_dns(spec: Spec) -> bool:
    """Return whether queries to an excluded CIDR are captured. Only Istio's DNS proxy knows the names of its mesh.

    With ``otherwise: reject``, which Istio lacks, the excluded CIDRs are an allowlist and come first.
    """
    return captures_dns(spec) and spec.inbound.has_istio_proxy and spec.outbound.otherwise == "direct"


def has_own_pod_only_traffic(spec: Spec) -> bool:
    """Return whether some own-pod connections are intercepted although the inbound chain lets them pass."""
    inbound = spec.inbound
    if not inbound.redirects_own_pod_like_istio:
        return False
    # A spec that is recovered from nftables has 15020 and 15021 as one range.
    excluded = (number for ports in inbound.exclude_ports for number in range(ports.first, ports.last + 1))
    only_agent_ports = all(number in SIDECAR_AGENT_PORTS for number in excluded)
    return inbound.ports != "*" or bool(inbound.exclude_sources) or not only_agent_ports


def preserves_source(spec: Spec) -> bool:
    """Return whether the sidecar connects to the application from the client's address."""
    return spec.inbound.active and spec.inbound.original_source


def replies_from_localhost(spec: Spec) -> bool:
    """Return whether the sidecar connects to 127.0.0.1 from the client's address."""
    inbound = spec.inbound
    return (inbound.active or inbound.udp_active) and inbound.original_source and inbound.connect_to == "loopback"


def may_serve_guest(spec: Spec) -> bool:
    """Return whether the application may be a VM behind the pod's own DNAT, as in KubeVirt."""
    return spec.inbound.active and bool(spec.interfaces.guest)


def uses_outbound_tproxy(spec: Spec) -> bool:
    return spec.outbound.mode == "tproxy" and spec.outbound.active


def excludes_all_processes(spec: Spec) -> bool:
    """Return whether ``outbound.groups`` is empty, which exempts every process.

    The outbound chains then contain an unconditional RETURN, so any rule added after it would be unreachable.
    """
    return spec.outbound.groups == ()
