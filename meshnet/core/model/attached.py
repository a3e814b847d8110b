"""The networks on a host's own interfaces, which the keyword ``attached`` and the field ``hairpin`` refer to.

They are the subnet or peer of each address, and the IPv6 prefixes that routers advertise as on-link. Loopback and
link-local addresses are left out.
"""

from __future__ import annotations

from collections.abc import Iterable

from meshnet.core.model.cidr import Cidr
from meshnet.core.model.value import value


@value
class AttachedNetwork:
    """A network on the interface ``link``. ``is_shared`` means that its hosts reach each other without this host."""

    link: str
    cidr: Cidr
    is_shared: bool = True


def neighbour_networks(networks: Iterable[AttachedNetwork], server: Cidr) -> tuple[AttachedNetwork, ...]:
    """Return the networks whose clients are on the server's own subnet, or () if the server is on no attached network.

    An IPv6 host usually has an address in every prefix of its link, so all of those count.
    """
    candidates = [network for network in networks if network.cidr.family == server.family]
    containing = (network for network in candidates if network.cidr.covers(server))
    subnet = max(containing, key=lambda network: network.cidr.prefix, default=None)
    if subnet is None:
        return ()
    if server.family == 4:
        return (subnet,)
    return tuple(candidate for candidate in candidates if candidate.link == subnet.link)
