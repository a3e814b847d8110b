"""Reject outbound traffic that is neither intercepted nor excluded (``outbound.otherwise: reject``).

The decision is made in the nat table, which sees only a connection's first packet, so replies and open connections are
never rejected. But REJECT only works in the filter table. The decision is passed to it in the connection mark, which
processes cannot set.
"""

from __future__ import annotations

from meshnet.compiler.common import excludes_all_groups
from meshnet.compiler.draft import OUTPUT_CHAIN, REJECT_CHAIN
from meshnet.rules.extensions.connmark import SetConnectionMark, has_connection_mark
from meshnet.rules.extensions.interfaces import Interface
from meshnet.rules.extensions.protocol import TCP
from meshnet.rules.extensions.reject import PROHIBITED, RESET, Reject
from meshnet.rules.extensions.verdicts import Jump

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.compiler.draft import Draft
    from meshnet.rules.match import Match

ORIGIN = "outbound.otherwise"


def add_reject_rules(draft: Draft) -> None:
    """Mark the connections that no earlier nat rule handled, and reject them in the filter table."""
    if not excludes_all_groups(draft.spec):
        draft.add(("nat", OUTPUT_CHAIN), "out.otherwise.enter", (), Jump(REJECT_CHAIN), ORIGIN)
    # Skip lo. It carries traffic within the pod and also the TCP reset, which belongs to the marked connection.
    leaving, mark = Interface("out", ("lo",), negated=True), draft.spec.marks.outbound_mark
    draft.add(("nat", REJECT_CHAIN), "out.otherwise.mark", [leaving], SetConnectionMark(mark.number, mark.mask), ORIGIN)
    rejected: list[Match] = [leaving, has_connection_mark(mark)]
    draft.add(("filter", OUTPUT_CHAIN), "out.otherwise.reset", [TCP, *rejected], Reject(RESET), ORIGIN)
    draft.add(("filter", OUTPUT_CHAIN), "out.otherwise.reject", rejected, Reject(PROHIBITED), ORIGIN)
