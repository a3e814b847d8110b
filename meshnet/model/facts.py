"""What a namespace says about itself and a spec may leave to it."""

from __future__ import annotations

from meshnet.model.cidr import Cidr
from meshnet.model.value import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.model.cidr import Family

MAX_RESOLVERS = 32
"""The C library asks the first three servers of a resolv.conf, and other resolvers a few more."""


NODE_VARIABLE = "MESHNET_NODE_IPS"
"""Names the addresses of a pod's node to a process in the pod, which can't see them."""


@value
class Facts:
    """``families``: those that the namespace speaks; ``global_…``: it has an address that others can reach.

    That is an address of global scope on an interface other than ``lo``, private ones (RFC 1918, RFC 4193) included
    and those of 169.254.0.0/16 left out. ``node`` are the addresses from which the node calls the pod; they are looked
    up only for a spec that asks for them.
    """

    families: tuple[Family, ...] = (4, 6)
    global_ipv4: bool = False
    global_ipv6: bool = False
    resolvers: tuple[Cidr, ...] = ()
    resolvers_from: str = "resolv.conf"
    node: tuple[Cidr, ...] = ()
    node_from: str = ""

    @property
    def node_notice(self) -> str:
        """What ``node`` stands for in ``inbound.excludeSources``."""
        return f"inbound.excludeSources: node is {', '.join(block.address for block in self.node)} ({self.node_from})"
