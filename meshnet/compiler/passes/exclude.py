"""What is never captured on its way out: ports, CIDRs, groups and users. Exclusion wins over every inclusion.

The same list stands wherever an outbound decision is made: nat OUTPUT for everybody, mangle OUTPUT for the sidecar's
calls to its own pod under TPROXY, raw OUTPUT so that an excluded query stays in the default conntrack zone, and the
chain for what guests send (which has no socket here, so no owner).
"""

from __future__ import annotations

from meshnet.compiler.common import DNS_TRANSPORTS, dns_captured
from meshnet.compiler.draft import GUEST, OUT, SELF
from meshnet.rules.extensions.addresses import destination
from meshnet.rules.extensions.owner import Owner, group
from meshnet.rules.extensions.ports import destination_ports
from meshnet.rules.extensions.protocol import TCP, TRANSPORTS, UDP
from meshnet.rules.extensions.verdicts import Return

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.compiler.draft import Draft
    from meshnet.model.hooks import TableName
    from meshnet.model.ports import Transport
    from meshnet.model.spec import UserExclusion
    from meshnet.rules.match import Match


def outbound(draft: Draft) -> None:
    _ports(draft, ("nat", OUT))
    _destinations(draft, ("nat", OUT))
    _groups(draft, ("nat", OUT))
    _users(draft, ("nat", OUT), enumerate(draft.spec.outbound.exclude_users))
    if draft.spec.inbound.mode == "tproxy":
        _ports(draft, ("mangle", SELF))
        _destinations(draft, ("mangle", SELF))
        _groups(draft, ("mangle", SELF))
        _users(draft, ("mangle", SELF), enumerate(draft.spec.outbound.exclude_users), ("tcp",))


def queries(draft: Draft) -> None:
    """For raw OUTPUT, behind the rules for the sidecar's own packets; only while there is DNS capture."""
    if dns_captured(draft.spec):
        _destinations(draft, ("raw", OUT))
        _groups(draft, ("raw", OUT))
        about_dns = [(n, entry) for n, entry in enumerate(draft.spec.outbound.exclude_users) if _covers(entry, 53)]
        _users(draft, ("raw", OUT), about_dns)


def guests(draft: Draft) -> None:
    _ports(draft, ("nat", GUEST))
    _destinations(draft, ("nat", GUEST))
    if dns_captured(draft.spec):
        _destinations(draft, ("raw", GUEST))


def _ports(draft: Draft, chain: tuple[TableName, str]) -> None:
    outbound = draft.spec.outbound
    if not outbound.exclude_ports:
        return
    ports = destination_ports(outbound.exclude_ports)
    draft.add(chain, f"{_where(chain)}.exclude.ports", [TCP, ports], Return(), "outbound.excludePorts")
    # Of UDP nothing but DNS is captured otherwise, and an excluded port 53 means that it isn't.
    if chain[0] == "nat" and (outbound.udp_port is not None or outbound.otherwise == "reject"):
        draft.add(chain, f"{_where(chain)}.exclude.ports-udp", [UDP, ports], Return(), "outbound.excludePorts")


def _destinations(draft: Draft, chain: tuple[TableName, str]) -> None:
    for family, blocks in draft.blocks(draft.spec.outbound.exclude_cidrs):
        matches: list[Match] = [destination(blocks)]
        draft.add(chain, f"{_where(chain)}.exclude.cidrs", matches, Return(), "outbound.excludeCidrs", family)


def _groups(draft: Draft, chain: tuple[TableName, str]) -> None:
    if groups := draft.spec.outbound.exclude_groups:
        matches: list[Match] = [group(*groups)]
        draft.add(chain, f"{_where(chain)}.exclude.groups", matches, Return(), "outbound.excludeGroups")


def _users(
    draft: Draft,
    chain: tuple[TableName, str],
    entries: Iterable[tuple[int, UserExclusion]],
    transports: tuple[Transport, ...] = DNS_TRANSPORTS,
) -> None:
    """``transports`` are those that come to the chain: a rule about another one would never be reached."""
    for place, entry in entries:
        who = Owner("uid", tuple((ids.first, ids.last) for ids in entry.uids))
        origin = f"outbound.excludeUsers[{place}]"
        for step, packets in _packets(entry, transports):
            draft.add(chain, f"{_where(chain)}.exclude.users-{place}{step}", [*packets, who], Return(), origin)


def _packets(entry: UserExclusion, come: tuple[Transport, ...]) -> list[tuple[str, list[Match]]]:
    """The packets that an entry is about, as (step, matches)."""
    if entry.ports == "*" and entry.transport == "all":
        return [("", [])]
    ports: list[Match] = [] if entry.ports == "*" else [destination_ports(entry.ports)]
    transports = [one for one in come if entry.transport in (one, "all")]
    return [(f"-{transport}", [TRANSPORTS[transport], *ports]) for transport in transports]


def _covers(entry: UserExclusion, port: int) -> bool:
    return entry.ports == "*" or any(ports.covers(port) for ports in entry.ports)


def _where(chain: tuple[TableName, str]) -> str:
    return {OUT: "out", SELF: "self", GUEST: "guest"}[chain[1]]
