"""Outbound interception without NAT (``outbound.mode: tproxy``), for local and forwarded traffic.

A connection's first packet decides, and the connection mark remembers the decision. Later packets can't be judged on
their own, because they lose their owner when the socket is closed. Local packets are routed to ``lo``, because TPROXY
works only in PREROUTING.
"""

from meshnet.compiler.common import TO_ELSEWHERE, TO_THIS_HOST, uses_outbound_tproxy
from meshnet.compiler.draft import (
    CAPTURE_CHAIN,
    GUEST_CHAIN,
    INBOUND_CHAIN,
    OUTPUT_CHAIN,
    PREROUTING_CHAIN,
    Draft,
)
from meshnet.model.cidr import LOCALHOST, MULTICAST
from meshnet.model.value import replace
from meshnet.rules.extensions.addresses import destination
from meshnet.rules.extensions.addrtype import AddressType
from meshnet.rules.extensions.connmark import SetConnectionMark, has_connection_mark
from meshnet.rules.extensions.conntrack import in_direction, in_state
from meshnet.rules.extensions.interfaces import Interface
from meshnet.rules.extensions.mark import set_mark
from meshnet.rules.extensions.nat import Translate
from meshnet.rules.extensions.protocol import TCP, TRANSPORTS, UDP
from meshnet.rules.extensions.sockets import HasSocket
from meshnet.rules.extensions.tcp_flags import NOT_INITIAL_SYN
from meshnet.rules.extensions.tproxy import tproxy_to
from meshnet.rules.extensions.verdicts import Jump, Return
from meshnet.rules.match import Match
from meshnet.rules.program import SpecRule

FIELD = "outbound.mode"


def deliver(draft: Draft) -> None:
    """Hand the packets of selected connections to the proxy. In PREROUTING, this precedes the inbound rules."""
    spec = draft.spec
    if not uses_outbound_tproxy(spec):
        return
    if spec.interfaces.all_guests:
        # While the mode changes, the old REDIRECT also takes a guest's connection. TPROXY can't find its socket then.
        translated = [
            Interface("in", ("lo",), negated=True),
            has_connection_mark(spec.marks.connection_mark),
            in_state("DNAT"),
        ]
        draft.add(("mangle", PREROUTING_CHAIN), "in.gateway.translated", translated, Return(), FIELD)
    for transport, port in spec.outbound.listeners:
        for family in draft.families:
            # This finds a wildcard listener too, and lets a proxy listen on loopback alone.
            target = tproxy_to(port, spec.marks.inbound_mark, LOCALHOST[family].network)
            matches = [TRANSPORTS[transport], *_selected(draft)]
            draft.add(("mangle", PREROUTING_CHAIN), f"in.gateway.deliver-{transport}", matches, target, FIELD, family)
            if transport == "udp" and spec.outbound.original_source and not draft.facts.has_clash_modules:
                # A guest may pick the port that the proxy uses in its name. Conntrack sees no new flow in that.
                guests = Interface("in", spec.interfaces.all_guests)
                taken = [guests, UDP, has_connection_mark(spec.marks.inbound_mark), in_direction("ORIGINAL")]
                draft.add(("mangle", PREROUTING_CHAIN), "in.gateway.same-port", taken, target, FIELD, family)
    if spec.interfaces.all_guests:
        # A segment that conntrack has lost track of must not be forwarded: the server would reset the client.
        untracked = [TCP, NOT_INITIAL_SYN, in_state("INVALID", "NEW"), TO_ELSEWHERE, HasSocket(transparent=True)]
        mark = set_mark(spec.marks.inbound_mark)
        draft.add(("mangle", PREROUTING_CHAIN), "in.gateway.established", untracked, mark, FIELD)
        # ICMP errors go to the address that the proxy has borrowed. Without them, it never learns a smaller path MTU.
        errors = (has_connection_mark(spec.marks.connection_mark), in_state("RELATED"))
        draft.rules(("mangle", PREROUTING_CHAIN)).insert(0, SpecRule("mangle.in.gateway.errors", errors, mark, FIELD))


def replace_redirects(draft: Draft) -> None:
    """Turn the finished nat rules into mangle rules, so that both modes select exactly the same connections."""
    spec = draft.spec
    if not uses_outbound_tproxy(spec):
        return
    draft.add(("mangle", GUEST_CHAIN), "guest.gateway.own", [TO_THIS_HOST], Return(), FIELD)
    if spec.enrol == "new-connections":
        draft.add(("mangle", GUEST_CHAIN), "guest.guard.mid-stream", [TCP, NOT_INITIAL_SYN], Return(), "enrol")
    _copy_selection(draft, GUEST_CHAIN, GUEST_CHAIN, "guest")
    _copy_selection(draft, OUTPUT_CHAIN, CAPTURE_CHAIN, "out")
    draft.add(("mangle", OUTPUT_CHAIN), "out.gateway.enter", [in_state("NEW")], Jump(CAPTURE_CHAIN), FIELD)
    reroute = set_mark(spec.marks.inbound_mark)
    draft.add(("mangle", OUTPUT_CHAIN), "out.gateway.reroute", _selected(draft), reroute, FIELD)
    if spec.outbound.otherwise == "reject":
        selected = (has_connection_mark(spec.marks.connection_mark),)
        draft.rules(("nat", OUTPUT_CHAIN)).insert(0, SpecRule("nat.out.gateway.selected", selected, Return(), FIELD))


def _copy_selection(draft: Draft, nat_chain: str, mangle_chain: str, id_prefix: str) -> None:
    """Copy a nat chain to mangle, with a connection mark for each outbound redirect, and delete those redirects."""
    chain = draft.rules(("mangle", mangle_chain))
    if draft.spec.outbound.udp_port is not None:  # a proxy can't answer from a group address
        for family in draft.families:
            groups: list[Match] = [destination((MULTICAST[family],))]
            draft.add(("mangle", mangle_chain), f"{id_prefix}.gateway.multicast", groups, Return(), FIELD, family)
        if 4 in draft.families:
            broadcast = [AddressType("destination", ("BROADCAST",))]
            draft.add(("mangle", mangle_chain), f"{id_prefix}.gateway.broadcast", broadcast, Return(), FIELD, 4)
    mark = draft.spec.marks.connection_mark
    nat_rules = draft.rules(("nat", nat_chain))
    for rule in nat_rules:
        if rule.target != Jump(INBOUND_CHAIN):  # that traffic is the sidecar's, which the next rules exclude
            target = SetConnectionMark(mark.number, mark.mask) if _is_outbound_redirect(rule) else Return()
            chain.append(replace(rule, id="mangle.select" + rule.id.removeprefix("nat"), target=target))
    while chain and isinstance(chain[-1].target, Return):
        chain.pop()
    nat_rules[:] = [rule for rule in nat_rules if not _is_outbound_redirect(rule)]


def _is_outbound_redirect(rule: SpecRule) -> bool:
    return isinstance(rule.target, Translate) and rule.origin.startswith("outbound.")


def _selected(draft: Draft) -> list[Match]:
    return [has_connection_mark(draft.spec.marks.connection_mark), in_direction("ORIGINAL")]
