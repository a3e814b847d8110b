"""What enters by the interface of a guest (a virtual machine in the pod) is outbound traffic, never inbound.

An interface with a network of its own is a guest's for what goes beyond that network; what is addressed to it, to the
pod's own address there above all, is inbound traffic as by any other interface.
"""

from __future__ import annotations

from meshnet.compiler.common import TO_DNS, dns_captured, listed
from meshnet.compiler.draft import GUEST, PRE
from meshnet.compiler.passes.dns import captured_resolvers
from meshnet.model.hooks import STEERING_TABLES
from meshnet.rules.extensions.addresses import destination
from meshnet.rules.extensions.interfaces import Interface
from meshnet.rules.extensions.protocol import UDP
from meshnet.rules.extensions.verdicts import Jump, Return

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.compiler.draft import Draft
    from meshnet.model.cidr import Family
    from meshnet.model.hooks import TableName
    from meshnet.rules.match import Match

DECIDING: tuple[TableName, ...] = ("raw", "nat")


def enter(draft: Draft) -> None:
    """First its own chain decides; what that doesn't capture leaves the pod's tables untouched."""
    if guests := draft.spec.interfaces.guest:
        step, origin = listed(guests, "interfaces.guest")
        _outbound(draft, f"in.guest.{step}", [Interface("in", guests)], origin)
    for place, network in enumerate(draft.spec.interfaces.networks):
        origin = f"interfaces.networks[{place}]"
        came = Interface("in", (network.interface,))
        for family, blocks in draft.blocks(network.cidrs):
            rule = f"in.network.{network.interface}"
            # A resolver in the network itself is a usual one. Only what that chain captures as a query goes there, and
            # only UDP: a TCP connection to port 53 may be a call to the pod.
            queries = captured_resolvers(draft, guest=True) if dns_captured(draft.spec) else []
            for resolvers in (resolvers for of, resolvers in queries if of in (None, family)):
                query: list[Match] = [came, *resolvers, UDP, TO_DNS]
                for table in DECIDING:
                    draft.add((table, PRE), f"{rule}-dns", query, Jump(GUEST), origin, family)
            _outbound(draft, rule, [destination(blocks, negated=True), came], origin, family)


def _outbound(draft: Draft, rule: str, matches: list[Match], origin: str, family: Family | None = None) -> None:
    for table in DECIDING:
        draft.add((table, PRE), rule, matches, Jump(GUEST), origin, family)
    for table in STEERING_TABLES:
        draft.add((table, PRE), f"{rule}-done", matches, Return(), origin, family)
