"""The links between a pod and the peer namespace of its probes."""

from __future__ import annotations

from dataclasses import dataclass

from meshnet.core.kernel import links
from meshnet.core.kernel.netlink.rtnetlink import InterfaceAddress
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import Family, parse_address
from meshnet.core.model.errors import UsageError
from meshnet.probe.cases.layout import PodLink

OUTSIDE4 = "203.0.113.16"
OUTSIDE6 = "2001:db8:6d::10"


@dataclass(frozen=True, slots=True)
class VethPair:
    """A link between the pod and the peer, with the details needed to send raw frames from the peer's end.

    ``temporary`` is true if the testbed created the pair and must delete it. ``stand_in`` names the pod's end if
    it only passes frames on to ``link.interface``, an interface that already existed. If that ``is_strict``, its
    rp_filter needs the route back to a probe's source to use it too.
    """

    link: PodLink
    peer_interface: str
    pod_mac: str
    peer_mac: str
    temporary: bool
    stand_in: str = ""
    is_strict: bool = False

    @property
    def device(self) -> str:
        return self.stand_in or self.link.interface


def first_outside_address(family: Family) -> int:
    """Return the first of the made-up addresses that represent hosts on the internet."""
    _, address = parse_address(OUTSIDE4 if family == 4 else OUTSIDE6)
    return address


def find_existing_veth(pod: Namespace, peer: Namespace, families: tuple[Family, ...]) -> VethPair:
    """Find the existing link between the pod and the caller's peer namespace.

    Raises UsageError if no link connects them in all IP families.
    """
    candidates = {family: _find_address_pair(pod, peer, family) for family in families}
    missing_families = [family for family, pair in candidates.items() if pair is None]
    address_pairs = {family: pair for family, pair in candidates.items() if pair is not None}
    interface_pairs = {(pod_end.link, peer_end.link) for pod_end, peer_end in address_pairs.values()}
    if missing_families or len(interface_pairs) != 1:
        names = " and ".join(f"IPv{family}" for family in missing_families or address_pairs)
        raise UsageError(
            f"peer namespace {peer.ref} is not directly connected to this one over {names}",
            hint="pass a directly connected namespace as --peer, or omit --peer to use a temporary one",
        )
    pod_end, peer_end = next(iter(address_pairs.values()))
    link = PodLink(
        pod_end.link,
        pod={family: address.number for family, (address, _) in address_pairs.items()},
        peer={family: address.number for family, (_, address) in address_pairs.items()},
        remote_address={family: first_outside_address(family) for family in address_pairs},
    )
    return VethPair(
        link,
        peer_end.link,
        links.mac_address(pod, pod_end.link),
        links.mac_address(peer, peer_end.link),
        temporary=False,
    )


def _find_address_pair(
    pod: Namespace, peer: Namespace, family: Family
) -> tuple[InterfaceAddress, InterfaceAddress] | None:
    """Return a (pod address, peer address) pair on the same subnet, or None if there is none."""
    peer_addresses = _link_addresses(peer, family)
    for pod_address in _link_addresses(pod, family):
        for peer_address in peer_addresses:
            if pod_address.subnet == peer_address.subnet and pod_address != peer_address:
                return pod_address, peer_address
    return None


def _link_addresses(namespace: Namespace, family: Family) -> list[InterfaceAddress]:
    addresses = links.addresses(namespace)
    return [
        address for address in addresses if address.family == family and address.is_global and not address.on_loopback
    ]
