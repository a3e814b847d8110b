"""Deliver replies to a proxy that connects from its client's address, instead of sending them to that client.

A connection mark or a label remembers the proxy's connections, and a policy rule delivers their replies locally.
Towards a server on any host, the proxy needs no socket mark: a new connection from a foreign address identifies it.
"""

from meshnet.core.compiler.common import FROM_ELSEWHERE, TO_ELSEWHERE, preserves_source, sidecar_identities
from meshnet.core.compiler.draft import (
    OUTPUT_CHAIN,
    POSTROUTING_CHAIN,
    PREROUTING_CHAIN,
    REPLY_CHAIN,
    UPSTREAM_CHAIN,
    Draft,
)
from meshnet.core.model.captures import ReturnPath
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
from meshnet.core.rules.extensions.track import zone
from meshnet.core.rules.extensions.verdicts import Accept, Drop, Jump, Return
from meshnet.core.rules.match import Match, Target


def mark_replies(draft: Draft) -> None:
    """This comes before the interface exclusions, because a server may be behind any interface."""
    spec = draft.spec
    path = draft.intent.return_path
    if path is None:
        return
    draft = draft.limited_to(path.families)
    field = path.origin
    mark = spec.marks.inbound_mark
    proxies = {suffix: [match] for suffix, _, match in sidecar_identities(spec)}
    remember, remembered = _memory(path, mark)
    for suffix, from_proxy in ({"any": []} if path.for_anyone else proxies).items():
        matches = [in_state("NEW"), *from_proxy, FROM_ELSEWHERE]
        for target in remember:
            draft.add(("mangle", OUTPUT_CHAIN), f"out.return-path.{suffix}", matches, target, field)
    replies: list[list[Match]] = [[*matches, in_direction("REPLY")] for matches in remembered]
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
    if spec.inbound.active and spec.inbound.own_pod:  # unmarked, these would be intercepted as own-pod connections
        table: TableName = "mangle" if spec.inbound.mode == "tproxy" else "nat"
        for matches in remembered:
            request = [TCP, *matches, in_direction("ORIGINAL")]
            draft.add((table, OUTPUT_CHAIN), "out.return-path.done", request, Return(), field)
    # The first NAT decision is final, in every table. This one changes nothing, and so overrides MASQUERADE.
    for name, transport in TRANSPORTS.items():
        matches = [transport, *remembered[0]]
        draft.add(("nat", POSTROUTING_CHAIN), f"post.return-path.keep-{name}", matches, KEEP_SOURCE, field)
    if path.keeps_port and not draft.facts.has_clash_modules:
        _assign_upstream_zone(draft, path)


def _accept_looped_replies(draft: Draft, mark: Mark, field: str) -> None:
    """Since version 28, Docker drops all that arrives for a container's address from elsewhere than its bridge.

    A reply on lo already has its conntrack entry, and goes to the proxy. In nftables, no table can overrule a drop.
    """
    looped = [Interface("in", ("lo",)), has_mark(mark), in_direction("REPLY")]
    draft.add(("raw", PREROUTING_CHAIN), "in.return-path.looped", looped, Accept(), field)
    draft.limit_last_to_iptables(("raw", PREROUTING_CHAIN))


def _memory(path: ReturnPath, mark: Mark) -> tuple[list[Target], list[list[Match]]]:
    """Return the targets that remember a connection, and the ways to recognise one. The first finds every new one."""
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
    """Do the same for the sidecar's connections to the application in its pod (``inbound.originalSource``)."""
    spec = draft.spec
    field = "inbound.originalSource"
    mark = spec.marks.inbound_mark
    reply: list[Match] = [has_connection_mark(mark), in_direction("REPLY")]
    if preserves_source(spec):
        marked: list[Match] = [TCP, has_mark(mark)]
        save = SaveMark(packet_mask=mark.mask, connection_mask=mark.mask)
        restore = RestoreMark(packet_mask=mark.mask, connection_mask=mark.mask)
        draft.add(("mangle", OUTPUT_CHAIN), "out.original-source.save", marked, save, field)
        draft.add(("mangle", OUTPUT_CHAIN), "out.original-source.done", marked, Return(), field)
        draft.add(("mangle", OUTPUT_CHAIN), "out.original-source.restore", [TCP, *reply], restore, field)
        # Skip the nat rules too, or they could redirect the sidecar's connection back to the sidecar.
        draft.add(("nat", OUTPUT_CHAIN), "out.original-source.done", marked, Return(), field)
    if spec.inbound.udp_active and spec.inbound.original_source and draft.intent.return_path is None:
        remember = SetConnectionMark(mark.number, mark.mask)
        for suffix, identity_field, from_sidecar in sidecar_identities(spec):  # Envoy sets no mark on UDP sockets
            matches = [UDP, in_state("NEW"), from_sidecar, FROM_ELSEWHERE]
            draft.add(("mangle", OUTPUT_CHAIN), f"out.udp.source-{suffix}", matches, remember, identity_field)
        draft.add(("mangle", OUTPUT_CHAIN), "out.udp.reply", [UDP, *reply], set_mark(mark), field)


def _require_transparent_socket(draft: Draft, replies: list[list[Match]], field: str) -> None:
    """In IPv6, any user can send from a foreign address with IP_FREEBIND. With the replies, they could pose as it."""
    chain: tuple[TableName, str] = ("mangle", REPLY_CHAIN)
    for reply in replies:
        draft.add(("mangle", PREROUTING_CHAIN), "in.return-path.check", reply, Jump(REPLY_CHAIN), field, family=6)
    transparent = HasSocket(transparent=True, wildcard=True)
    draft.add(chain, "in.return-path.privileged", [transparent], Return(), field, family=6)
    draft.add(chain, "in.return-path.unprivileged", [HasSocket(wildcard=True)], Drop(), field, family=6)


def _assign_upstream_zone(draft: Draft, path: ReturnPath) -> None:
    """With ``originalPort``, both of the proxy's connections have the same addresses and ports. Keep them apart.

    ``port_clash`` does that better, if the kernel can load its rules.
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
