"""Treat traffic from guests (VMs or nested containers attached to an interface) as outbound traffic.

For an interface in ``interfaces.networks``, this applies only to traffic that leaves its network. Traffic to an address
inside the network, such as the pod's, is ordinary inbound traffic.
"""

from __future__ import annotations

from meshnet.compiler.common import TO_DNS, captures_dns, interface_rule_labels
from meshnet.compiler.draft import GUEST_CHAIN, PREROUTING_CHAIN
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

GUEST_CHAIN_TABLES: tuple[TableName, ...] = ("raw", "nat")


def add_jumps(draft: Draft) -> None:
    """Send guest traffic to the guest chains, and keep it away from the inbound rules."""
    if guests := draft.spec.interfaces.guest:
        suffix, origin = interface_rule_labels(guests, "interfaces.guest")
        _treat_as_outbound(draft, f"in.guest.{suffix}", [Interface("in", guests)], origin)
    for index, network in enumerate(draft.spec.interfaces.networks):
        origin = f"interfaces.networks[{index}]"
        from_interface = Interface("in", (network.interface,))
        for family, cidrs in draft.group_by_family(network.cidrs):
            rule_id = f"in.network.{network.interface}"
            # The resolver is often inside the network, so DNS capture applies there too. It covers only UDP, because
            # a TCP connection to port 53 may be meant for a server in the pod.
            resolvers_by_family = captured_resolvers(draft, guest=True) if captures_dns(draft.spec) else []
            for resolvers in (
                resolvers for resolver_family, resolvers in resolvers_by_family if resolver_family in (None, family)
            ):
                query: list[Match] = [from_interface, *resolvers, UDP, TO_DNS]
                for table in GUEST_CHAIN_TABLES:
                    draft.add((table, PREROUTING_CHAIN), f"{rule_id}-dns", query, Jump(GUEST_CHAIN), origin, family)
            _treat_as_outbound(draft, rule_id, [destination(cidrs, negated=True), from_interface], origin, family)


def _treat_as_outbound(
    draft: Draft, rule_id: str, matches: list[Match], origin: str, family: Family | None = None
) -> None:
    """Send matching packets to the guest chains, and skip the inbound rules for any that come back."""
    for table in GUEST_CHAIN_TABLES:
        draft.add((table, PREROUTING_CHAIN), rule_id, matches, Jump(GUEST_CHAIN), origin, family)
    for table in STEERING_TABLES:
        draft.add((table, PREROUTING_CHAIN), f"{rule_id}-done", matches, Return(), origin, family)
