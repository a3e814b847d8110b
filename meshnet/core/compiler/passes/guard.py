"""Rules that come before all others, to drop or exclude packets that must never be intercepted.

A passthrough address outside loopback exists only on ``lo``, so its packets are dropped on other interfaces.
``core/kernel/netlink/address_conflicts.py`` refuses a neighbour's address, because Linux would answer ARP for it.
"""

from __future__ import annotations

from meshnet.core.compiler.common import interface_rule_labels, replies_from_localhost
from meshnet.core.compiler.draft import OUTPUT_CHAIN, PREROUTING_CHAIN, Draft
from meshnet.core.model.cidr import LOOPBACK
from meshnet.core.model.hooks import PREROUTING_TABLES
from meshnet.core.model.routing import LocalAddress
from meshnet.core.rules.extensions.addresses import destination, source
from meshnet.core.rules.extensions.conntrack import in_state
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.verdicts import Drop, Return
from meshnet.core.rules.match import Match


def protect_localhost(draft: Draft) -> None:
    """Keep the addresses of ``lo`` off the other interfaces, including excluded ones."""
    _protect_loopback_network(draft)
    _protect_passthrough(draft)


def _protect_passthrough(draft: Draft) -> None:
    """Drop packets that carry a passthrough address outside loopback over any interface but ``lo``.

    Otherwise a neighbour could pose as the proxy, and any process here could bind the address and pose as its owner.
    """
    if not draft.spec.inbound.uses_passthrough:
        return
    arriving = Interface("in", ("lo",), negated=True)
    leaving = Interface("out", ("lo",), negated=True)
    for family in draft.families:
        address = draft.spec.passthrough.for_family(family)
        if not LocalAddress(address).is_routable:
            continue
        for chain, rule_id, matches in (
            (PREROUTING_CHAIN, "in.guard.from-passthrough", [arriving, source((address,))]),
            (PREROUTING_CHAIN, "in.guard.to-passthrough", [arriving, destination((address,))]),
            (OUTPUT_CHAIN, "out.guard.from-passthrough", [leaving, source((address,))]),
        ):
            draft.add(("mangle", chain), rule_id, matches, Drop(), f"passthrough.ipv{family}", family)


def _protect_loopback_network(draft: Draft) -> None:
    """With an application on 127.0.0.1, drop external packets to or from 127.0.0.0/8.

    A neighbouring host could otherwise reach services on localhost or pose as a local client: through the proxy after
    REDIRECT, or directly if route_localnet is set. IPv6 always drops external packets to or from ::1.
    """
    if replies_from_localhost(draft.spec):
        spec_field = "inbound.connectTo"
    elif draft.spec.inbound.may_have_localhost_endpoints:
        spec_field = "inbound.originalSource"
    else:
        return
    for direction, address_match in (("to", destination), ("from", source)):
        matches: list[Match] = [Interface("in", ("lo",), negated=True), address_match((LOOPBACK[4],))]
        draft.add(("mangle", PREROUTING_CHAIN), f"in.guard.{direction}-localhost", matches, Drop(), spec_field, 4)


def exclude_interfaces(draft: Draft) -> None:
    """Let traffic on excluded interfaces bypass the sidecar, in both directions."""
    names = draft.spec.interfaces.exclude
    if not names:
        return
    id_suffix, spec_field = interface_rule_labels(names, "interfaces.exclude")
    for table in PREROUTING_TABLES:  # each of these tables also has an OUTPUT chain
        draft.add((table, PREROUTING_CHAIN), f"in.guard.{id_suffix}", [Interface("in", names)], Return(), spec_field)
        draft.add((table, OUTPUT_CHAIN), f"out.guard.{id_suffix}", [Interface("out", names)], Return(), spec_field)


def drop_invalid(draft: Draft) -> None:
    """Drop packets with the conntrack state INVALID, if ``dropInvalid`` is set.

    Such packets, for example retransmissions outside the TCP window, skip NAT. In REDIRECT mode they would therefore
    miss the sidecar's socket, and the kernel would reply with a reset that closes the connection.
    """
    if draft.spec.drop_invalid:
        draft.add(("mangle", PREROUTING_CHAIN), "in.guard.invalid", [in_state("INVALID")], Drop(), "dropInvalid")
