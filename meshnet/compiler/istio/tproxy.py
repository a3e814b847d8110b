"""Inbound traffic under TPROXY: its chains, the mark kept on the connection, and the sidecar's way to its own pod."""

from __future__ import annotations

from meshnet.compiler.istio.chains import DIVERT, INBOUND, TPROXY, own_loopback, owners
from meshnet.model.cidr import Cidr
from meshnet.model.routing import PolicyRule, Route
from meshnet.rules.extensions.addresses import source
from meshnet.rules.extensions.connmark import RestoreMark, SaveMark, has_connection_mark
from meshnet.rules.extensions.conntrack import in_state
from meshnet.rules.extensions.interfaces import TO_LOOPBACK_INTERFACE, Interface
from meshnet.rules.extensions.mark import has_mark, set_mark
from meshnet.rules.extensions.protocol import TCP
from meshnet.rules.extensions.tproxy import tproxy_to
from meshnet.rules.extensions.verdicts import Accept, Jump, Return

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.compiler.draft import Draft
    from meshnet.rules.match import Match


def guard(draft: Draft) -> None:
    """At the head of the inbound chain: what has the mark, what comes from 127.0.0.6, what calls itself."""
    spec = draft.spec
    marked: list[Match] = [TCP, has_mark(spec.marks.inbound_mark)]
    draft.add(("mangle", INBOUND), "in.guard.marked", marked, Return(), "marks.inbound")
    for family in draft.families:
        passed: list[Match] = [TCP, source((spec.passthrough.for_family(family),)), Interface("in", ("lo",))]
        draft.add(("mangle", INBOUND), "in.guard.passthrough", passed, Return(), f"passthrough.ipv{family}", family)
    itself: list[Match] = [TCP, Interface("in", ("lo",)), has_mark(spec.marks.outbound_mark, negated=True)]
    draft.add(("mangle", INBOUND), "in.guard.itself", itself, Return(), "marks.outbound")


def listener(draft: Draft) -> None:
    spec = draft.spec
    if not spec.inbound.active:
        return
    mark = spec.marks.inbound_mark
    draft.add(("mangle", DIVERT), "in.divert.mark", (), set_mark(mark), "marks.inbound")
    draft.add(("mangle", DIVERT), "in.divert.accept", (), Accept(), "inbound.mode")
    for family in draft.families:
        matches: list[Match] = [own_loopback(spec, family, negated=True), TCP]
        target = tproxy_to(spec.inbound.port.first, mark)
        draft.add(("mangle", TPROXY), "in.tproxy", matches, target, "inbound.port", family)


def capture(draft: Draft, matches: list[Match], origin: str) -> None:
    """Lead packets to the listener, or to the socket of their connection."""
    known = in_state("RELATED", "ESTABLISHED")
    draft.add(("mangle", INBOUND), "in.established", [*matches, known], Jump(DIVERT), origin)
    draft.add(("mangle", INBOUND), "in.capture", matches, Jump(TPROXY), origin)


def marks(draft: Draft) -> None:
    spec = draft.spec
    mark = spec.marks.inbound_mark
    spoofed: list[Match] = [TCP, has_mark(mark)]
    origin = "inbound.originalSource"
    draft.enter("mangle", "PREROUTING", "in.source.save", spoofed, SaveMark(mark.mask, mark.mask), origin)
    on_lo: list[Match] = [TCP, TO_LOOPBACK_INTERFACE, has_mark(mark)]
    draft.enter("mangle", "OUTPUT", "out.source.done", on_lo, Return(), origin)
    for step, place, who in owners(spec):
        for family in draft.families:
            matches: list[Match] = [own_loopback(spec, family, negated=True), TCP, TO_LOOPBACK_INTERFACE, who]
            target = set_mark(spec.marks.outbound_mark)
            draft.enter("mangle", "OUTPUT", f"out.own-pod.{step}", matches, target, place, family)
    reply: list[Match] = [TCP, has_connection_mark(mark)]
    draft.enter("mangle", "OUTPUT", "out.source.restore", reply, RestoreMark(mark.mask, mark.mask), origin)


def routes(draft: Draft) -> None:
    """None without a captured port, though the marks' rules are written all the same."""
    spec = draft.spec
    if not spec.inbound.active:
        return
    for family in draft.families:
        draft.local_routes.append(Route(Cidr(family, 0, 0), spec.routing.table))
        draft.policy_rules.append(PolicyRule(family, spec.marks.inbound_mark, spec.routing.table))
