"""The istio profile's rules for excluded interfaces and for guest (virtual machine) interfaces."""

from __future__ import annotations

from meshnet.compiler.common import interface_rule_labels
from meshnet.compiler.istio.chains import REDIRECT
from meshnet.rules.extensions.addresses import destination
from meshnet.rules.extensions.interfaces import Interface
from meshnet.rules.extensions.verdicts import Jump, Return

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.compiler.draft import Draft
    from meshnet.model.cidr import Family
    from meshnet.model.hooks import TableName
    from meshnet.rules.match import Match


def exclude(draft: Draft) -> None:
    """Let traffic on excluded interfaces bypass the sidecar."""
    names = draft.spec.interfaces.exclude
    if not names:
        return
    tables: tuple[TableName, ...] = ("nat", "mangle") if draft.spec.inbound.mode == "tproxy" else ("nat",)
    suffix, origin = interface_rule_labels(names, "interfaces.exclude")
    for table in tables:
        draft.add_to_hook(table, "PREROUTING", f"in.interface.{suffix}", [Interface("in", names)], Return(), origin)
        draft.add_to_hook(table, "OUTPUT", f"out.interface.{suffix}", [Interface("out", names)], Return(), origin)


def intercept_guests(draft: Draft) -> None:
    """Treat traffic from guest interfaces as outbound traffic.

    istio-iptables inserts each of these rules at the top of the chain. They are added in reverse here to give the same
    order, with the redirects before the RETURN rules.
    """
    names = draft.spec.interfaces.guest
    if not names:
        return
    suffix, origin = interface_rule_labels(names, "interfaces.guest")
    from_guest = Interface("in", names[::-1])
    outbound = draft.spec.outbound
    destinations: list[tuple[Family | None, list[Match]]] = []
    if outbound.mode == "none":
        pass
    elif outbound.cidrs == "*":
        destinations = [(None, [])]
    else:
        cidrs = [cidr for cidr in outbound.cidrs if cidr.family in draft.families]
        destinations = [(cidr.family, [destination((cidr,))]) for cidr in cidrs]
    for family, destination_matches in reversed(destinations):
        matches: list[Match] = [from_guest, *destination_matches]
        draft.add_to_hook(
            "nat", "PREROUTING", f"in.guest.{suffix}", matches, Jump(REDIRECT), origin, family, first=True
        )
    draft.add_to_hook("nat", "PREROUTING", f"in.guest.{suffix}-done", [from_guest], Return(), origin, first=True)
