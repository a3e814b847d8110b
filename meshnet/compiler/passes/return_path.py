"""Deliver replies to a proxy that connects from its client's address to a server on any host.

The proxy needs no socket mark: a new connection from an address that is not local identifies it.
"""

from collections.abc import Iterator

from meshnet.compiler.common import FROM_ELSEWHERE, TO_ELSEWHERE, sidecar_identities
from meshnet.compiler.draft import OUTPUT_CHAIN, POSTROUTING_CHAIN, PREROUTING_CHAIN, REPLY_CHAIN, UPSTREAM_CHAIN, Draft
from meshnet.model.hooks import TableName
from meshnet.model.names import ZONE_UPSTREAM
from meshnet.model.spec import Spec
from meshnet.rules.extensions.connmark import SetConnectionMark, has_connection_mark
from meshnet.rules.extensions.conntrack import in_direction, in_state
from meshnet.rules.extensions.interfaces import Interface
from meshnet.rules.extensions.mark import set_mark
from meshnet.rules.extensions.nat import KEEP_SOURCE
from meshnet.rules.extensions.protocol import TCP, TRANSPORTS
from meshnet.rules.extensions.sockets import HasSocket
from meshnet.rules.extensions.track import zone
from meshnet.rules.extensions.verdicts import Drop, Jump, Return
from meshnet.rules.match import Match
from meshnet.rules.program import SpecRule


def mark_replies(draft: Draft) -> None:
    """This comes before the interface exclusions, because a server may be behind any interface."""
    spec = draft.spec
    if not spec.has_return_path:
        return
    field = "routing.returnPath" if spec.routing.return_path else "outbound.originalSource"
    mark = spec.marks.inbound_mark
    remember = SetConnectionMark(mark.number, mark.mask)
    for suffix, from_proxy in _proxy_matches(spec):
        matches = [in_state("NEW"), *from_proxy, FROM_ELSEWHERE]
        draft.add(("mangle", OUTPUT_CHAIN), f"out.return-path.{suffix}", matches, remember, field)
    reply: list[Match] = [has_connection_mark(mark), in_direction("REPLY")]
    draft.add(("mangle", OUTPUT_CHAIN), "out.return-path.reply", reply, set_mark(mark), field)
    draft.add(("mangle", PREROUTING_CHAIN), "in.return-path.reply", reply, set_mark(mark), field)
    if not spec.sidecar.has_identity and 6 in draft.families:
        _require_transparent_socket(draft, reply, field)
    if spec.inbound.active and spec.inbound.own_pod:  # unmarked, these would be intercepted as own-pod connections
        table: TableName = "mangle" if spec.inbound.mode == "tproxy" else "nat"
        request = [TCP, has_connection_mark(mark), in_direction("ORIGINAL")]
        draft.add((table, OUTPUT_CHAIN), "out.return-path.done", request, Return(), field)
    # The first NAT decision is final, in every table. This one changes nothing, and so overrides MASQUERADE.
    for name, transport in TRANSPORTS.items():
        matches = [transport, has_connection_mark(mark)]
        draft.add(("nat", POSTROUTING_CHAIN), f"post.return-path.keep-{name}", matches, KEEP_SOURCE, field)


def _require_transparent_socket(draft: Draft, reply: list[Match], field: str) -> None:
    """In IPv6, any user can send from a foreign address with IP_FREEBIND. With the replies, they could pose as it."""
    chain: tuple[TableName, str] = ("mangle", REPLY_CHAIN)
    draft.add(("mangle", PREROUTING_CHAIN), "in.return-path.check", reply, Jump(REPLY_CHAIN), field, family=6)
    transparent = HasSocket(transparent=True, wildcard=True)
    draft.add(chain, "in.return-path.privileged", [transparent], Return(), field, family=6)
    draft.add(chain, "in.return-path.unprivileged", [HasSocket(wildcard=True)], Drop(), field, family=6)


def _proxy_matches(spec: Spec) -> Iterator[tuple[str, tuple[Match, ...]]]:
    if not spec.sidecar.has_identity:
        yield "any", ()
    for suffix, _, from_sidecar in sidecar_identities(spec):
        yield suffix, (from_sidecar,)


def assign_upstream_zone(draft: Draft) -> None:
    """With ``originalPort``, both of the proxy's connections have the same addresses and ports. Keep them apart.

    ``port_clash`` does that better, if the kernel can load its rules.
    """
    spec = draft.spec
    if not spec.outbound.original_port or draft.facts.has_clash_modules:
        return
    field = "outbound.originalPort"
    chain: tuple[TableName, str] = ("raw", UPSTREAM_CHAIN)
    entries = (
        (OUTPUT_CHAIN, "out", (TCP, FROM_ELSEWHERE)),
        (PREROUTING_CHAIN, "in", (TCP, TO_ELSEWHERE, HasSocket(transparent=True))),
    )
    for entry_chain, direction, matches in entries:
        # These go before the interface exclusions, because a server may be behind any interface.
        rule = SpecRule(f"raw.{direction}.upstream.enter", matches, Jump(UPSTREAM_CHAIN), field)
        draft.rules(("raw", entry_chain)).insert(0, rule)
    towards_clients = ("lo", *spec.interfaces.all_guests)
    draft.add(chain, "upstream.to-clients", [Interface("out", towards_clients)], Return(), field)
    draft.add(chain, "upstream.from-clients", [Interface("in", towards_clients)], Return(), field)
    draft.add(chain, "upstream.zone", [], zone(ZONE_UPSTREAM), field)
