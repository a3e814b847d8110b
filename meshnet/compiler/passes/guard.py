"""What nothing else may touch: localhost, excluded interfaces in every table, and invalid segments where they are
dropped.

Scenario behind ``dropInvalid``: a client retransmits a segment outside the window; conntrack calls it INVALID and
takes no NAT back, so under REDIRECT the pod's own stack answers a connection it never had with a reset.
"""

from __future__ import annotations

from meshnet.compiler.common import listed, needs_localnet
from meshnet.compiler.draft import OUT, PRE
from meshnet.model.cidr import LOOPBACK
from meshnet.model.hooks import STEERING_TABLES
from meshnet.model.routing import Route
from meshnet.rules.extensions.addresses import destination, source
from meshnet.rules.extensions.conntrack import in_state
from meshnet.rules.extensions.interfaces import Interface
from meshnet.rules.extensions.protocol import TCP
from meshnet.rules.extensions.tcp_flags import NOT_INITIAL_SYN
from meshnet.rules.extensions.verdicts import Drop, Return

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.compiler.draft import Draft
    from meshnet.rules.match import Match


def localhost(draft: Draft) -> None:
    """Drop packets to and from 127.0.0.0/8 that come in from outside: with route_localnet the kernel takes them.

    Without the second rule a neighbour could send as 127.0.0.2, which services on localhost trust. IPv6 needs neither:
    the kernel drops packets to ::1 from outside, and lets answers from ::1 go.
    """
    if not needs_localnet(draft.spec) or 4 not in draft.families:
        return
    for step, end in (("to", destination), ("from", source)):
        matches: list[Match] = [Interface("in", ("lo",), negated=True), end((LOOPBACK[4],))]
        draft.add(("mangle", PRE), f"in.guard.{step}-localhost", matches, Drop(), "inbound.connectTo", 4)
    draft.route_localnet = True
    draft.local_routes.append(Route(LOOPBACK[4], draft.spec.routing.table))


def interfaces(draft: Draft) -> None:
    """An excluded interface is left alone in every table that steers packets, both directions."""
    names = draft.spec.interfaces.exclude
    if not names:
        return
    step, origin = listed(names, "interfaces.exclude")
    for table in STEERING_TABLES:
        draft.add((table, PRE), f"in.guard.{step}", [Interface("in", names)], Return(), origin)
        draft.add((table, OUT), f"out.guard.{step}", [Interface("out", names)], Return(), origin)


def mid_stream(draft: Draft) -> None:
    """A connection that was open before us: nat is shown its next segment as if it were the first.

    Redirected then, it would reach a listener that knows nothing of it, and both ends would wait for ever.
    """
    if draft.spec.enrol != "new-connections":
        return
    matches: list[Match] = [TCP, NOT_INITIAL_SYN]
    draft.add(("nat", PRE), "in.guard.mid-stream", matches, Return(), "enrol")
    draft.add(("nat", OUT), "out.guard.mid-stream", matches, Return(), "enrol")


def invalid(draft: Draft) -> None:
    if draft.spec.drop_invalid:
        draft.add(("mangle", PRE), "in.guard.invalid", [in_state("INVALID")], Drop(), "dropInvalid")
