"""Select the netlink events that can concern the stored specs."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from meshnet.core.kernel.netfilter.admitted_sets import DELETE_ELEMENTS, NEW_ELEMENTS
from meshnet.core.kernel.netfilter.nft_table import INET
from meshnet.core.kernel.netlink import events, rtnetlink
from meshnet.core.kernel.netlink.attached import ON_LINK_PROTOCOLS
from meshnet.core.kernel.netlink.events import Event
from meshnet.core.model.hooks import BUILT_IN_CHAINS
from meshnet.core.model.names import ADMITTED_PREFIX, CHAIN_PREFIX, COMMENT_PREFIX, ROUTE_PROTOCOL
from meshnet.core.model.routing import DEFAULT_TABLE
from meshnet.core.model.text import printable
from meshnet.service.watch.readings import Interest

Urgency = Literal["input", "damage", "doubt"]
"""Something that the specs depend on has changed, or meshnet's own rules have, or they may have."""

WG_QUICK_PREFIX = "wg-quick-"
TAGS = (COMMENT_PREFIX.encode(), CHAIN_PREFIX.encode())


@dataclass(slots=True)
class NftReader:
    """Reads nftables events, and names the cause of a relevant change.

    A transaction's author comes last, and maybe in a later read.
    """

    _urgency: Urgency | None = None

    def cause(self, event: Event, interest: Interest) -> tuple[str, Urgency] | None:
        if event is events.OVERRUN:
            urgency = self._urgency or "doubt"
            self._urgency = None
            return "too many nftables events to read", urgency
        if (author := events.parse_nft_author(event)) is None:
            if self._urgency != "damage":
                self._urgency = _nft_urgency(event, interest) or self._urgency
            return None
        finished = self._urgency
        self._urgency = None
        return (f"{printable(author)} changed the rules", finished) if finished else None


def _nft_urgency(event: Event, interest: Interest) -> Urgency | None:
    if event.type in (NEW_ELEMENTS, DELETE_ELEMENTS) and ADMITTED_PREFIX.encode() in event.body:
        return None
    if any(tag in event.body for tag in TAGS):
        return "damage"
    change = events.parse_nft_change(event)
    if change.family == INET and change.table in interest.nft_tables:
        return "damage"
    if interest.reply_interfaces and event.type not in (NEW_ELEMENTS, DELETE_ELEMENTS):
        return "doubt"  # the DNAT for UDP servers depends on other programs' rules
    if change.is_to_table and change.table.startswith(WG_QUICK_PREFIX):
        return "doubt"  # its rule against spoofing comes after the policy rules that announce a VPN
    if change.family == INET or interest.backend != "iptables-nft" or change.table not in BUILT_IN_CHAINS:
        return None
    may_hide_entry = change.is_insertion and change.chain in BUILT_IN_CHAINS[change.table]
    may_untrack = change.table == "raw" and change.chain != "PREROUTING"  # where Docker adds rules for each container
    return "doubt" if may_hide_entry or may_untrack or change.is_to_table else None


def is_relevant_to_routing(event: Event, interest: Interest) -> bool:
    """Return whether an event can concern the specs. Most changes that a routing daemon makes don't."""
    if event.type not in (events.NEW_ROUTE, events.DELETE_ROUTE) or interest.proxies or interest.reply_interfaces:
        return True
    if interest.follows_networks and event.body[rtnetlink.RTM_PROTOCOL_OFFSET] in ON_LINK_PROTOCOLS:
        return True
    is_own = event.body[rtnetlink.RTM_PROTOCOL_OFFSET] == ROUTE_PROTOCOL
    return is_own or event.body[rtnetlink.RTM_TABLE_OFFSET] < DEFAULT_TABLE
