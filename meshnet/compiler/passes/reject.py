"""What is neither captured nor excluded is refused at once, if the spec says so.

nat decides, as about all other traffic: it sees the first packet of a connection, so that replies and open connections
are never refused. But only the table filter may answer with an error. So the decision goes there as the connection's
mark, which no process can set.
"""

from __future__ import annotations

from meshnet.compiler.common import captures_nobody
from meshnet.compiler.draft import OUT, REFUSED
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


def rest(draft: Draft) -> None:
    """Refuse what comes to the end of nat's OUTPUT, and what processes send whose group isn't captured."""
    if not captures_nobody(draft.spec):
        draft.add(("nat", OUT), "out.otherwise.enter", (), Jump(REFUSED), ORIGIN)
    # By lo goes what stays in the pod, and the reset itself, which belongs to the connection that it ends.
    leaving, mark = Interface("out", ("lo",), negated=True), draft.spec.marks.outbound_mark
    draft.add(("nat", REFUSED), "out.otherwise.mark", [leaving], SetConnectionMark(mark.number, mark.mask), ORIGIN)
    refused: list[Match] = [leaving, has_connection_mark(mark)]
    draft.add(("filter", OUT), "out.otherwise.reset", [TCP, *refused], Reject(RESET), ORIGIN)
    draft.add(("filter", OUT), "out.otherwise.reject", refused, Reject(PROHIBITED), ORIGIN)
