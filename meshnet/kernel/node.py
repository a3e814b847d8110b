"""The addresses from which a pod's node calls it, as the kubelet does to probe its containers.

The node's routes tell them exactly: on a bridge it is the bridge's address, elsewhere often that of the node's card.
All addresses of the node would be too many: kube-proxy may give it those of all services, which change all the time.
"""

from __future__ import annotations

from meshnet.kernel.netlink import ROUTE, Netlink
from meshnet.kernel.rtnetlink import MAIN, UNICAST, addresses, read_routing, source_address_for
from meshnet.kernel.run import environment
from meshnet.model.cidr import ADDRESS_BITS, LOOPBACK, Cidr, parse_address, parse_cidr
from meshnet.model.errors import InvalidValue, SpecError
from meshnet.model.facts import NODE_VARIABLE
from meshnet.model.value import replace

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.model.cidr import Family
    from meshnet.model.facts import Facts

FAMILIES: tuple[Family, ...] = (4, 6)
MOST = 16
"""Addresses of a pod that are looked up, and of a node that the variable may name. Usually it is one of each family."""

ELSEWHERE = (parse_address("203.0.113.1"), parse_address("2001:db8::1"))
"""Addresses that nobody has (RFC 5737, RFC 3849): the way there is the default route."""

LINK_LOCAL = (parse_cidr("169.254.0.0/16"), parse_cidr("fe80::/10"))


def with_node_addresses(facts: Facts, outside: Netlink | None) -> Facts:
    """Add the node of the namespace that this thread is in. SpecError for a wrong variable.

    ``outside`` asks for routes of the node's namespace. A process in the pod has none, and needs the variable.
    """
    if named := _named():
        gateways = tuple(_gateways())
        # On a bridge the node calls by the bridge's address, which Kubernetes doesn't count among the node's.
        source = f"{NODE_VARIABLE} and the default gateway" if gateways else NODE_VARIABLE
        return _known(facts, (*named, *gateways), source)
    if outside is None:
        return facts
    pod = [(item.family, item.number) for family in FAMILIES for item in addresses(family) if item.is_reachable]
    return _known(facts, _sources(outside, pod[:MOST]), "the node's addresses on its way to the pod")


def with_local_host_as_node(facts: Facts) -> Facts:
    """Add the addresses of this machine, as if it were the node of a pod that isn't there yet. SpecError."""
    if named := _named():
        return _known(facts, named, NODE_VARIABLE)
    with Netlink(ROUTE, "the routes of this machine") as outside:
        return _known(facts, _sources(outside, ELSEWHERE), "assuming that this machine is the node")


def _known(facts: Facts, found: Iterable[Cidr], source: str) -> Facts:
    return replace(facts, node=tuple(dict.fromkeys(found)), node_from=source)


def _sources(outside: Netlink, pod: Iterable[tuple[Family, int]]) -> list[Cidr]:
    sources = [(family, source_address_for(outside, family, address)) for family, address in pod]
    found = [Cidr(family, source, ADDRESS_BITS[family]) for family, source in sources if source is not None]
    return [block for block in found if not LOOPBACK[block.family].covers(block)]


def _named() -> list[Cidr]:
    """The addresses that the variable names, with commas between them as in ``status.hostIPs``."""
    words = [word.strip() for word in environment().get(NODE_VARIABLE, "").split(",") if word.strip()]
    if len(words) > MOST:
        raise SpecError([f"{NODE_VARIABLE}: too many addresses ({len(words)}): at most {MOST}"])
    found = []
    for word in words:
        try:
            family, address = parse_address(word)
        except InvalidValue as wrong:
            raise SpecError([f"{NODE_VARIABLE}: {wrong}"]) from None
        found.append(Cidr(family, address, ADDRESS_BITS[family]))
    return found


def _gateways() -> Iterable[Cidr]:
    """The default gateways of this namespace. Nobody calls from a link-local one."""
    for family in FAMILIES:
        for route in read_routing(family).routes:
            if route.gateway and route.destination.covers_all and (route.kind, route.table) == (UNICAST, MAIN):
                gateway = parse_cidr(route.gateway)
                if not any(block.covers(gateway) for block in LINK_LOCAL):
                    yield gateway
