"""Refuse an inbound connection if no application listens on its port (``inbound.refuseClosedPorts``).

A proxy accepts a connection before it connects to the application, so every port looks open. These rules look for the
application's listener when the SYN arrives::

    SYN ─► mangle PREROUTING ─ a socket matches ─► intercepted as usual
                             └ none matches ─► marked ─► filter INPUT ─► TCP reset

The lookup must come before TPROXY and REDIRECT, after which it would find the proxy. Only the filter table can reject,
so a packet mark carries the result there. A connection mark would outlast the SYN, and refuse a later one that reuses
its conntrack entry. The kernel's own reset isn't enough, because the application may start to listen after the lookup.

The lookup prefers a connection's socket to a listener. A SYN that matches one in TIME-WAIT is therefore intercepted.
"""

from __future__ import annotations

from meshnet.core.compiler.common import TO_THIS_HOST
from meshnet.core.compiler.draft import FORWARD_CHAIN, INPUT_CHAIN, MATCH_ALL, PREROUTING_CHAIN, Draft
from meshnet.core.compiler.passes.inbound import add_exclusions, port_matches
from meshnet.core.compiler.passes.port_clash import NOT_FROM_LOOPBACK_INTERFACE
from meshnet.core.model.hooks import TableName
from meshnet.core.rules.extensions.mark import has_mark, set_mark
from meshnet.core.rules.extensions.protocol import TCP
from meshnet.core.rules.extensions.reject import RESET, Reject
from meshnet.core.rules.extensions.sockets import HasSocket
from meshnet.core.rules.extensions.tcp_flags import INITIAL_SYN
from meshnet.core.rules.extensions.verdicts import Accept, Jump, Return
from meshnet.core.rules.match import Match

SPEC_FIELD = "inbound.refuseClosedPorts"
LISTENER_CHAIN = "MESHNET_LISTENER"
ARRIVING_SYN: tuple[Match, ...] = (NOT_FROM_LOOPBACK_INTERFACE, TCP, INITIAL_SYN)
"""A connection on ``lo`` is the proxy's own, and the proxy has already accepted its client."""


def refuse_closed_ports(draft: Draft) -> None:
    """Mark each SYN that would be intercepted although no socket matches it, and answer it with a reset."""
    _mark_closed_ports(draft)
    marked = [*ARRIVING_SYN, has_mark(draft.spec.marks.connection_mark)]
    draft.add(("filter", INPUT_CHAIN), "input.closed-port.reset", marked, Reject(RESET), SPEC_FIELD)
    draft.add(("filter", FORWARD_CHAIN), "forward.closed-port.reset", marked, Reject(RESET), SPEC_FIELD)


def _mark_closed_ports(draft: Draft) -> None:
    chain: tuple[TableName, str] = ("mangle", LISTENER_CHAIN)
    selected = [*ARRIVING_SYN, *port_matches(draft), TO_THIS_HOST]
    draft.add(("mangle", PREROUTING_CHAIN), "in.closed-port.enter", selected, Jump(LISTENER_CHAIN), SPEC_FIELD)
    draft.add(chain, "in.closed-port.listening", [HasSocket(wildcard=True)], Return(), SPEC_FIELD)
    add_exclusions(draft, chain, "in.closed-port.exclude")
    draft.add(chain, "in.closed-port.mark", MATCH_ALL, set_mark(draft.spec.marks.connection_mark), SPEC_FIELD)
    draft.add(chain, "in.closed-port.accept", MATCH_ALL, Accept(), SPEC_FIELD)
