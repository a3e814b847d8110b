"""Outbound interception. These rules come after the exclusions, in this order: loopback, ports, CIDRs."""

from __future__ import annotations

from collections.abc import Iterator

from meshnet.core.compiler.common import (
    excludes_all_processes,
    guest_ports,
    intercepted_loopback_cidrs,
    sidecar_identities,
)
from meshnet.core.compiler.draft import GUEST_CHAIN, OUTPUT_CHAIN, Draft
from meshnet.core.model.cidr import LOCALHOST
from meshnet.core.model.hooks import TableName
from meshnet.core.model.names import ZONE_SIDECAR
from meshnet.core.model.ports import PortRange
from meshnet.core.rules.extensions.addresses import destination
from meshnet.core.rules.extensions.conntrack import in_state
from meshnet.core.rules.extensions.interfaces import TO_LOOPBACK_INTERFACE
from meshnet.core.rules.extensions.nat import Translate, redirect_to
from meshnet.core.rules.extensions.ports import destination_ports, source_ports
from meshnet.core.rules.extensions.protocol import TRANSPORTS, UDP, Protocol
from meshnet.core.rules.extensions.track import Track
from meshnet.core.rules.extensions.verdicts import Return
from meshnet.core.rules.match import Match

TRACKED_UDP = (UDP, in_state("UNTRACKED", negated=True))
"""A zone would cancel another program's NOTRACK, but not for the replies, whose NAT would not be undone."""


def assign_sidecar_zone(draft: Draft) -> None:
    """Put the UDP traffic that the sidecar forwards in a separate conntrack zone.

    The sidecar may happen to use the same source port and server as a flow that was redirected earlier. In a shared
    zone, its packets would match that flow's conntrack entry and be redirected back to the sidecar.
    """
    listener_ports = dict(draft.spec.outbound.listeners)
    if "udp" not in listener_ports:
        return
    # The sidecar's replies to the application must stay in the default zone.
    from_listener = source_ports((PortRange(listener_ports["udp"], listener_ports["udp"]),))
    draft.add(("raw", OUTPUT_CHAIN), "out.udp.answer", [UDP, from_listener], Return(), "outbound.udpPort")
    for suffix, spec_field, from_sidecar in sidecar_identities(draft.spec):
        draft.add(
            ("raw", OUTPUT_CHAIN),
            f"out.udp.{suffix}",
            [*TRACKED_UDP, from_sidecar],
            Track(original_zone=ZONE_SIDECAR),
            spec_field,
        )


def add_loopback_rules(draft: Draft) -> None:
    """Intercept the loopback ports and CIDRs that the spec lists, and exclude all other traffic on ``lo``."""
    outbound = draft.spec.outbound
    if not outbound.active or excludes_all_processes(draft.spec):
        return
    _intercept_loopback_ports(draft)
    _intercept_loopback_cidrs(draft)
    draft.add(("nat", OUTPUT_CHAIN), "out.loopback.direct", [TO_LOOPBACK_INTERFACE], Return(), "outbound.loopbackCidr")


def _intercept_loopback_ports(draft: Draft) -> None:
    ports = draft.spec.outbound.loopback_ports
    if not ports:
        return
    for family, localhost in draft.group_by_family(LOCALHOST.values()):
        for id_suffix, transport, redirect in _redirect_targets(draft):
            matches: list[Match] = [destination(localhost), TO_LOOPBACK_INTERFACE, transport, destination_ports(ports)]
            rule_id = f"out.loopback.ports{id_suffix}"
            draft.add(("nat", OUTPUT_CHAIN), rule_id, matches, redirect, "outbound.loopbackPorts", family)


def _intercept_loopback_cidrs(draft: Draft) -> None:
    outbound = draft.spec.outbound
    chain: tuple[TableName, str] = ("nat", OUTPUT_CHAIN)
    cidrs_by_family = draft.group_by_family(intercepted_loopback_cidrs(draft.spec))
    if any(family == 4 for family, _ in cidrs_by_family):
        # One range is exempt from the redirects below: outbound.loopbackCidr (127.0.0.1 by default).
        to_exempt_cidr: list[Match] = [destination((outbound.loopback_cidr,))]
        draft.add(chain, "out.loopback.application", to_exempt_cidr, Return(), "outbound.loopbackCidr", family=4)
    for family, cidrs in cidrs_by_family:
        for id_suffix, transport, redirect in _redirect_targets(draft):
            matches: list[Match] = [destination(cidrs), TO_LOOPBACK_INTERFACE, transport]
            draft.add(chain, f"out.loopback.capture{id_suffix}", matches, redirect, "outbound.cidrs", family)


def intercept(draft: Draft) -> None:
    """Intercept outbound traffic from the pod's processes."""
    if not excludes_all_processes(draft.spec):
        _add_redirects(draft, ("nat", OUTPUT_CHAIN), "out", draft.spec.outbound.ports)


def intercept_guests(draft: Draft) -> None:
    """Intercept outbound traffic from guests (VMs or nested containers)."""
    _add_redirects(draft, ("nat", GUEST_CHAIN), "guest", guest_ports(draft.spec))


def reject_remaining(draft: Draft) -> None:
    """Reject traffic that was neither intercepted nor excluded, if ``outbound.otherwise`` is "reject"."""
    if draft.spec.outbound.otherwise == "reject":
        from meshnet.core.compiler.passes import reject

        reject.add_reject_rules(draft)


def _add_redirects(draft: Draft, chain: tuple[TableName, str], id_prefix: str, ports: tuple[PortRange, ...]) -> None:
    """Add rules to ``chain`` that redirect ``ports`` and ``outbound.cidrs`` to the outbound listener."""
    outbound = draft.spec.outbound
    loopback_cidrs = set(intercepted_loopback_cidrs(draft.spec))  # these have separate rules
    for suffix, transport, redirect in _redirect_targets(draft):
        if ports:
            matches: list[Match] = [transport, destination_ports(ports)]
            draft.add(chain, f"{id_prefix}.capture.ports{suffix}", matches, redirect, "outbound.ports")
        if outbound.cidrs == "*":
            draft.add(chain, f"{id_prefix}.capture.all{suffix}", [transport], redirect, "outbound.cidrs")
            continue
        for family, cidrs in draft.group_by_family(cidr for cidr in outbound.cidrs if cidr not in loopback_cidrs):
            matches = [destination(cidrs), transport]
            draft.add(chain, f"{id_prefix}.capture.cidrs{suffix}", matches, redirect, "outbound.cidrs", family)


def _redirect_targets(draft: Draft) -> Iterator[tuple[str, Protocol, Translate]]:
    """Yield (rule id suffix, protocol match, REDIRECT target) for each intercepted transport protocol."""
    for transport, port in draft.spec.outbound.listeners:
        suffix = "" if transport == "tcp" else f"-{transport}"
        yield suffix, TRANSPORTS[transport], redirect_to(PortRange(port, port))
