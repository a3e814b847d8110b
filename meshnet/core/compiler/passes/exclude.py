"""Outbound exclusions by port, CIDR, group and user. They take precedence over the rules that intercept.

They are repeated in every chain that handles outbound traffic:

- nat OUTPUT, for all processes in the pod
- mangle OUTPUT, for the sidecar's connections to its own pod in TPROXY mode
- raw OUTPUT, so that excluded DNS queries stay in the default conntrack zone
- the guest chains, for traffic from VMs and nested containers

Istio's proxy speaks TLS even to its own pod, so those connections need the inbound listener. As in Istio's rules,
excluded CIDRs don't apply to them, and in TPROXY mode neither do excluded ports. Excluded CIDRs don't apply to its DNS
capture either, and no exclusion applies to its guests, which reach the mesh only through the proxy.
"""

from __future__ import annotations

from collections.abc import Iterable

from meshnet.core.compiler.common import captures_dns, captures_excluded_dns
from meshnet.core.compiler.draft import GUEST_CHAIN, OUTPUT_CHAIN, OWN_POD_CHAIN, Draft
from meshnet.core.model.hooks import TableName
from meshnet.core.model.ports import Transport
from meshnet.core.model.spec import UserExclusion
from meshnet.core.rules.extensions.addresses import destination
from meshnet.core.rules.extensions.owner import Owner, group
from meshnet.core.rules.extensions.ports import destination_ports
from meshnet.core.rules.extensions.protocol import TCP, TRANSPORTS, UDP
from meshnet.core.rules.extensions.verdicts import Return
from meshnet.core.rules.match import Match


def add_outbound_exclusions(draft: Draft) -> None:
    """Add the exclusions for traffic from the pod's processes."""
    numbered_users = list(enumerate(draft.spec.outbound.exclude_users))
    _exclude_ports(draft, ("nat", OUTPUT_CHAIN))
    cidrs_come_later = draft.spec.inbound.redirects_own_pod_like_istio or captures_excluded_dns(draft.spec)
    if not cidrs_come_later:
        _exclude_cidrs(draft, ("nat", OUTPUT_CHAIN))
    _exclude_groups(draft, ("nat", OUTPUT_CHAIN))
    _exclude_users(draft, ("nat", OUTPUT_CHAIN), numbered_users)
    if draft.spec.inbound.mode == "tproxy":
        if not draft.spec.inbound.has_istio_proxy:
            _exclude_ports(draft, ("mangle", OWN_POD_CHAIN))
            _exclude_cidrs(draft, ("mangle", OWN_POD_CHAIN))
        _exclude_groups(draft, ("mangle", OWN_POD_CHAIN))
        _exclude_users(draft, ("mangle", OWN_POD_CHAIN), numbered_users, transports=("tcp",))


def add_late_cidr_exclusions(draft: Draft) -> None:
    """Add the excluded CIDRs that had to wait for the own-pod rules."""
    if draft.spec.inbound.redirects_own_pod_like_istio and not captures_excluded_dns(draft.spec):
        _exclude_cidrs(draft, ("nat", OUTPUT_CHAIN))


def add_cidr_exclusions_after_dns(draft: Draft) -> None:
    """Add the excluded CIDRs that had to wait for DNS capture."""
    if captures_excluded_dns(draft.spec):
        _exclude_cidrs(draft, ("nat", OUTPUT_CHAIN))


def add_dns_exclusions(draft: Draft) -> None:
    """Keep excluded DNS queries in the default conntrack zone, if DNS capture is on."""
    if not captures_dns(draft.spec):
        return
    if not captures_excluded_dns(draft.spec):
        _exclude_cidrs(draft, ("raw", OUTPUT_CHAIN))
    _exclude_groups(draft, ("raw", OUTPUT_CHAIN))
    numbered_users = enumerate(draft.spec.outbound.exclude_users)
    dns_users = [(index, exclusion) for index, exclusion in numbered_users if _covers_port(exclusion, 53)]
    _exclude_users(draft, ("raw", OUTPUT_CHAIN), dns_users)


def add_guest_exclusions(draft: Draft) -> None:
    """Add the port and CIDR exclusions for guest traffic. It has no socket owner, so users and groups don't apply."""
    if draft.spec.inbound.has_istio_proxy:
        return
    _exclude_ports(draft, ("nat", GUEST_CHAIN))
    _exclude_cidrs(draft, ("nat", GUEST_CHAIN))
    if captures_dns(draft.spec):
        _exclude_cidrs(draft, ("raw", GUEST_CHAIN))


def _exclude_ports(draft: Draft, chain: tuple[TableName, str]) -> None:
    outbound = draft.spec.outbound
    if not outbound.exclude_ports:
        return
    ports = destination_ports(outbound.exclude_ports)
    draft.add(chain, f"{_id_prefix(chain)}.exclude.ports", [TCP, ports], Return(), "outbound.excludePorts")
    # UDP needs an exclusion only if a later rule would intercept or reject it.
    table, _ = chain
    if table == "nat" and (outbound.udp_port is not None or outbound.otherwise == "reject"):
        draft.add(chain, f"{_id_prefix(chain)}.exclude.ports-udp", [UDP, ports], Return(), "outbound.excludePorts")


def _exclude_cidrs(draft: Draft, chain: tuple[TableName, str]) -> None:
    for family, cidrs in draft.group_by_family(draft.spec.outbound.exclude_cidrs):
        matches: list[Match] = [destination(cidrs)]
        draft.add(chain, f"{_id_prefix(chain)}.exclude.cidrs", matches, Return(), "outbound.excludeCidrs", family)


def _exclude_groups(draft: Draft, chain: tuple[TableName, str]) -> None:
    if groups := draft.spec.outbound.exclude_groups:
        matches: list[Match] = [group(*groups)]
        draft.add(chain, f"{_id_prefix(chain)}.exclude.groups", matches, Return(), "outbound.excludeGroups")


def _exclude_users(
    draft: Draft,
    chain: tuple[TableName, str],
    entries: Iterable[tuple[int, UserExclusion]],
    transports: tuple[Transport, ...] = ("udp", "tcp"),
) -> None:
    """Add RETURN rules for (index, entry) pairs from ``outbound.excludeUsers``.

    ``transports`` lists the protocols that can reach the chain. Rules for other protocols are omitted.
    """
    for index, entry in entries:
        owner = Owner("uid", tuple((ids.first, ids.last) for ids in entry.uids))
        spec_field = f"outbound.excludeUsers[{index}]"
        for suffix, matches in _traffic_matches(entry, transports):
            draft.add(
                chain, f"{_id_prefix(chain)}.exclude.users-{index}{suffix}", [*matches, owner], Return(), spec_field
            )


def _traffic_matches(entry: UserExclusion, chain_transports: tuple[Transport, ...]) -> list[tuple[str, list[Match]]]:
    """Return (rule id suffix, protocol and port matches) for each rule that an ``excludeUsers`` entry needs."""
    if entry.ports == "*" and entry.transport == "all":
        return [("", [])]  # a single rule that covers all traffic
    ports: list[Match] = [] if entry.ports == "*" else [destination_ports(entry.ports)]
    transports = [candidate for candidate in chain_transports if entry.transport in (candidate, "all")]
    return [(f"-{transport}", [TRANSPORTS[transport], *ports]) for transport in transports]


def _covers_port(entry: UserExclusion, port: int) -> bool:
    return entry.ports == "*" or any(ports.covers(port) for ports in entry.ports)


def _id_prefix(chain: tuple[TableName, str]) -> str:
    """Return the prefix for the ids of rules in a chain."""
    _, name = chain
    return {OUTPUT_CHAIN: "out", OWN_POD_CHAIN: "self", GUEST_CHAIN: "guest"}[name]
