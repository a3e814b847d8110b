"""Deliver replies to a proxy that connects from its client's address, instead of sending them to that client.

A connection mark or a label remembers the proxy's connections, and a policy rule delivers their replies locally.
Towards a server on any host, the proxy needs no socket mark: a new connection from a foreign address identifies it.

Keeping a client's address has these traps:

- A redirect loop continues only if replies return to the sidecar. External clients may get a reset, while one local
  request causes a thousand connections.
- Rules that reset in IPv4 may loop in IPv6. Without ``route_localnet``, 127.0.0.1 can't reply to an external address,
  but ``::1`` can.
- A mark can't reroute a reply from 127.0.0.1, because the first route lookup fails before mangle OUTPUT. It takes
  ``route_localnet``, or a policy rule for that source.
- Connecting to 127.0.0.1 or ``::1`` never clashes with the client's tuple, even from the client's port.
- A zone for one direction decides lookups for that direction alone (``nf_ct_zone_equal``). See ``port_clash.py``.
- Early demux finds a socket before source NAT in INPUT, and before forwarding. If NAT then changes the source port, the
  packet still goes to that socket if it is transparent (``nf_nat_ipv4_local_in``). Before Linux 6.7, that applies to
  any socket.
- A proxy accepts connections before the server listens. The client gets a reset afterwards, which makes ZooKeeper start
  a new election.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from meshnet.core.compiler.common import (
    FROM_ELSEWHERE,
    TO_ELSEWHERE,
    may_serve_guest,
    preserves_source,
    sidecar_identities,
)
from meshnet.core.compiler.draft import (
    OUTPUT_CHAIN,
    POSTROUTING_CHAIN,
    PREROUTING_CHAIN,
    REPLY_CHAIN,
    UPSTREAM_CHAIN,
    Draft,
)
from meshnet.core.model.hooks import TableName
from meshnet.core.model.marks import Mark
from meshnet.core.model.names import ZONE_UPSTREAM
from meshnet.core.rules.extensions.connmark import RestoreMark, SaveMark, SetConnectionMark, has_connection_mark
from meshnet.core.rules.extensions.conntrack import in_direction, in_state
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.mark import has_mark, set_mark
from meshnet.core.rules.extensions.nat import KEEP_SOURCE
from meshnet.core.rules.extensions.protocol import TCP, TRANSPORTS, UDP
from meshnet.core.rules.extensions.sockets import HasSocket
from meshnet.core.rules.extensions.tcp_flags import TCP_FLAGS, TcpFlags
from meshnet.core.rules.extensions.track import zone
from meshnet.core.rules.extensions.verdicts import Accept, Drop, Jump, Return
from meshnet.core.rules.match import Match, Target

if TYPE_CHECKING:
    from meshnet.core.model.captures import ReturnPath

INBOUND_FIELD = "inbound.originalSource"
GUEST_FIELD = "interfaces.guest"


def mark_replies(draft: Draft) -> None:
    """Remember the proxy's connections to servers, and mark their replies for local delivery.

    This comes before the interface exclusions, because a server may be behind any interface.
    """
    path = draft.intent.return_path
    if path is None:
        return
    draft = draft.limited_to(path.families)
    mark = draft.spec.marks.inbound_mark
    tag_targets, tag_matches = _connection_tags(path, mark)
    _tag_new_connections(draft, path, tag_targets)
    _mark_tagged_replies(draft, path, tag_matches)
    _skip_own_pod_rules(draft, path, tag_matches)
    _keep_source_address(draft, path, tag_matches[0])
    if path.keeps_port and not draft.facts.has_clash_modules:
        _assign_upstream_zone(draft, path)


def _tag_new_connections(draft: Draft, path: ReturnPath, tag_targets: list[Target]) -> None:
    """Tag each connection that a proxy opens from a foreign address."""
    proxies: dict[str, list[Match]]
    if path.for_anyone:
        proxies = {"any": []}
    else:
        proxies = {suffix: [match] for suffix, _, match in sidecar_identities(draft.spec)}
    for suffix, from_proxy in proxies.items():
        matches = [in_state("NEW"), *from_proxy, FROM_ELSEWHERE]
        for target in tag_targets:
            draft.add(("mangle", OUTPUT_CHAIN), f"out.return-path.{suffix}", matches, target, path.origin)


def _mark_tagged_replies(draft: Draft, path: ReturnPath, tag_matches: list[list[Match]]) -> None:
    """Mark the replies of a local server in OUTPUT, and those of a server on another host in PREROUTING."""
    field = path.origin
    mark = draft.spec.marks.inbound_mark
    replies: list[list[Match]] = [[*tagged, in_direction("REPLY")] for tagged in tag_matches]
    for reply in replies:
        draft.add(("mangle", OUTPUT_CHAIN), "out.return-path.reply", reply, set_mark(mark), field)
        draft.add(("mangle", PREROUTING_CHAIN), "in.return-path.reply", reply, set_mark(mark), field)
    if path.uses_label:
        from meshnet.core.compiler.passes.late_marks import mark_late

        mark_late(draft, "in", replies[0], mark, field)
        mark_late(draft, "out", replies[0], mark, field)
    if path.for_anyone:
        _require_transparent_socket(draft, replies, field)
    if path.uses_label:
        _accept_looped_replies(draft, mark, field)


def _skip_own_pod_rules(draft: Draft, path: ReturnPath, tag_matches: list[list[Match]]) -> None:
    """Exclude the tagged connections. Without a socket mark, they would be intercepted as own-pod connections."""
    inbound = draft.spec.inbound
    if not (inbound.active and inbound.own_pod):
        return
    table: TableName = "mangle" if inbound.mode == "tproxy" else "nat"
    for tagged in tag_matches:
        request = [TCP, *tagged, in_direction("ORIGINAL")]
        draft.add((table, OUTPUT_CHAIN), "out.return-path.done", request, Return(), path.origin)


def _keep_source_address(draft: Draft, path: ReturnPath, tagged: list[Match]) -> None:
    """Override MASQUERADE with a NAT rule that changes nothing. The first NAT decision is final, in every table."""
    for name, transport in TRANSPORTS.items():
        matches = [transport, *tagged]
        draft.add(("nat", POSTROUTING_CHAIN), f"post.return-path.keep-{name}", matches, KEEP_SOURCE, path.origin)


def _accept_looped_replies(draft: Draft, mark: Mark, field: str) -> None:
    """Accept marked replies on lo before Docker's rules see them.

    Since version 28, Docker drops packets for a container's address unless they arrive on its bridge.
    A reply on lo already has its conntrack entry, and goes to the proxy. In nftables, no table can overrule a drop.
    """
    looped = [Interface("in", ("lo",)), has_mark(mark), in_direction("REPLY")]
    draft.add(("raw", PREROUTING_CHAIN), "in.return-path.looped", looped, Accept(), field)
    draft.limit_last_to_iptables(("raw", PREROUTING_CHAIN))


def _connection_tags(path: ReturnPath, mark: Mark) -> tuple[list[Target], list[list[Match]]]:
    """Return the targets that tag a connection, and the alternative matches for a tagged connection.

    The first alternative matches every connection that these targets tag. A second one matches older connections.
    """
    by_mark = SetConnectionMark(mark.number, mark.mask)
    if not path.uses_label:
        return [by_mark], [[has_connection_mark(mark)]]
    from meshnet.core.compiler.passes.late_marks import without_labels
    from meshnet.core.model.labels import RETURN_PATH
    from meshnet.core.rules.extensions.connlabel import HasLabel, SetLabel

    if path.uses_mark:  # each spec's connections then outlast the other spec
        return [SetLabel(RETURN_PATH), by_mark], [[HasLabel(RETURN_PATH)], [has_connection_mark(mark)]]
    return [SetLabel(RETURN_PATH)], [[HasLabel(RETURN_PATH)], without_labels(mark)]


def mark_application_replies(draft: Draft) -> None:
    """Mark the replies of the application in the sidecar's pod for local delivery (``inbound.originalSource``)."""
    inbound = draft.spec.inbound
    if preserves_source(draft.spec):
        _mark_tcp_replies(draft)
    if inbound.udp_active and inbound.original_source and draft.intent.return_path is None:
        _mark_udp_replies(draft)


def _mark_tcp_replies(draft: Draft) -> None:
    """Copy the mark of the sidecar's socket to its connection, and from there to the replies."""
    mark = draft.spec.marks.inbound_mark
    marked: list[Match] = [TCP, has_mark(mark)]
    save = SaveMark(packet_mask=mark.mask, connection_mask=mark.mask)
    draft.add(("mangle", OUTPUT_CHAIN), "out.original-source.save", marked, save, INBOUND_FIELD)
    request = marked
    if _serves_guest(draft):
        # The pod's DNAT routes the packet again, and the mark would keep it from the VM.
        draft.add(("mangle", OUTPUT_CHAIN), "out.vm.request", marked, set_mark(Mark(0, mark.mask)), GUEST_FIELD)
        request = [TCP, has_connection_mark(mark), in_direction("ORIGINAL")]
    draft.add(("mangle", OUTPUT_CHAIN), "out.original-source.done", request, Return(), INBOUND_FIELD)
    if not _finishes_early(draft):
        _restore_mark(draft)
    # Skip the nat rules too, or they could redirect the sidecar's connection back to the sidecar.
    draft.add(("nat", OUTPUT_CHAIN), "out.original-source.done", [TCP, to_application(draft)], Return(), INBOUND_FIELD)


def _restore_mark(draft: Draft) -> None:
    mark = draft.spec.marks.inbound_mark
    reply: list[Match] = [TCP, has_connection_mark(mark), in_direction("REPLY")]
    restore = RestoreMark(packet_mask=mark.mask, connection_mask=mark.mask)
    draft.add(("mangle", OUTPUT_CHAIN), "out.original-source.restore", reply, restore, INBOUND_FIELD)


def finish_early(draft: Draft) -> None:
    """Let most segments skip the rest of mangle OUTPUT, which is for new connections on ``lo`` and for resets."""
    if not _finishes_early(draft):
        return
    chain: tuple[TableName, str] = ("mangle", OUTPUT_CHAIN)
    _restore_mark(draft)
    is_remembered = has_connection_mark(draft.spec.marks.inbound_mark)
    draft.add(chain, "out.early.application", [TCP, is_remembered], Return(), INBOUND_FIELD)
    is_established = TcpFlags(TCP_FLAGS["SYN"] | TCP_FLAGS["RST"], 0)
    leaving = [Interface("out", ("lo",), negated=True), TCP, is_established]
    draft.add(chain, "out.early.leaving", leaving, Return(), INBOUND_FIELD)


def _finishes_early(draft: Draft) -> bool:
    has_long_chain = preserves_source(draft.spec) and draft.spec.inbound.mode == "tproxy"
    return has_long_chain and not may_serve_guest(draft.spec)


def to_application(draft: Draft) -> Match:
    """Return how the nat table recognises a connection that the sidecar opens from its client's address."""
    mark = draft.spec.marks.inbound_mark
    return has_connection_mark(mark) if _serves_guest(draft) else has_mark(mark)


def mark_guest_replies(draft: Draft) -> None:
    """Mark the replies of an application in a VM for local delivery. The pod would forward them to the client."""
    if not _serves_guest(draft):
        return
    mark = draft.spec.marks.inbound_mark
    reply = [Interface("in", draft.spec.interfaces.guest), TCP, has_connection_mark(mark), in_direction("REPLY")]
    draft.add(("mangle", PREROUTING_CHAIN), "in.vm.reply", reply, set_mark(mark), GUEST_FIELD)


def _serves_guest(draft: Draft) -> bool:
    return preserves_source(draft.spec) and may_serve_guest(draft.spec)


def _mark_udp_replies(draft: Draft) -> None:
    """Recognise the sidecar's flows by their foreign source address, because Envoy sets no mark on UDP sockets."""
    mark = draft.spec.marks.inbound_mark
    remember = SetConnectionMark(mark.number, mark.mask)
    for suffix, identity_field, from_sidecar in sidecar_identities(draft.spec):
        matches = [UDP, in_state("NEW"), from_sidecar, FROM_ELSEWHERE]
        draft.add(("mangle", OUTPUT_CHAIN), f"out.udp.source-{suffix}", matches, remember, identity_field)
    reply: list[Match] = [UDP, has_connection_mark(mark), in_direction("REPLY")]
    draft.add(("mangle", OUTPUT_CHAIN), "out.udp.reply", reply, set_mark(mark), INBOUND_FIELD)


def _require_transparent_socket(draft: Draft, replies: list[list[Match]], field: str) -> None:
    """Drop IPv6 replies to a socket that isn't transparent.

    In IPv6, any user can send from a foreign address with IP_FREEBIND. With the replies, they could pose as its owner.
    """
    chain: tuple[TableName, str] = ("mangle", REPLY_CHAIN)
    for reply in replies:
        draft.add(("mangle", PREROUTING_CHAIN), "in.return-path.check", reply, Jump(REPLY_CHAIN), field, family=6)
    transparent = HasSocket(transparent=True, wildcard=True)
    draft.add(chain, "in.return-path.privileged", [transparent], Return(), field, family=6)
    draft.add(chain, "in.return-path.unprivileged", [HasSocket(wildcard=True)], Drop(), field, family=6)


def _assign_upstream_zone(draft: Draft, path: ReturnPath) -> None:
    """Put the proxy's connection to the server in its own zone, on a kernel that can't load ``port_clash``'s rules.

    With ``originalPort``, it has the same addresses and ports as the client's connection.
    """
    field = path.origin
    chain: tuple[TableName, str] = ("raw", UPSTREAM_CHAIN)
    entries = (
        (OUTPUT_CHAIN, "out", (TCP, FROM_ELSEWHERE)),
        (PREROUTING_CHAIN, "in", (TCP, TO_ELSEWHERE, HasSocket(transparent=True))),
    )
    for entry_chain, direction, matches in entries:
        draft.add(("raw", entry_chain), f"{direction}.upstream.enter", matches, Jump(UPSTREAM_CHAIN), field)
    towards_clients = ("lo", *(path.clients or ()))
    draft.add(chain, "upstream.to-clients", [Interface("out", towards_clients)], Return(), field)
    draft.add(chain, "upstream.from-clients", [Interface("in", towards_clients)], Return(), field)
    draft.add(chain, "upstream.zone", [], zone(ZONE_UPSTREAM), field)
