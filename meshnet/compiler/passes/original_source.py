"""The application sees its client: the sidecar's spoofed connection goes out by ``lo``, and so do the replies.

The sidecar binds the client's address and sets the inbound mark. Its packets are let through everywhere; the mark is
kept on the connection, and the application's replies, addressed to the client, get it back before they are routed:
the policy rule then delivers them to the sidecar and not to eth0. The first RETURN in nat's OUTPUT is what rule sets
in use today lack: a sidecar that isn't root matches its own "sidecar to own pod" rule, is sent back to itself, and
again. It works under REDIRECT as under TPROXY, since neither decides about the second connection.
"""

from __future__ import annotations

from meshnet.compiler.common import keeps_source
from meshnet.compiler.draft import OUT
from meshnet.rules.extensions.connmark import RestoreMark, SaveMark, has_connection_mark
from meshnet.rules.extensions.conntrack import in_direction
from meshnet.rules.extensions.mark import has_mark
from meshnet.rules.extensions.protocol import TCP
from meshnet.rules.extensions.verdicts import Return

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.compiler.draft import Draft
    from meshnet.rules.match import Match


def keep(draft: Draft) -> None:
    if not keeps_source(draft.spec):
        return
    origin = "inbound.originalSource"
    mark = draft.spec.marks.inbound_mark
    spoofed: list[Match] = [TCP, has_mark(mark)]
    draft.add(("mangle", OUT), "out.original-source.save", spoofed, SaveMark(mark.mask, mark.mask), origin)
    draft.add(("mangle", OUT), "out.original-source.done", spoofed, Return(), origin)
    reply: list[Match] = [TCP, has_connection_mark(mark), in_direction("REPLY")]
    draft.add(("mangle", OUT), "out.original-source.restore", reply, RestoreMark(mark.mask, mark.mask), origin)
    draft.add(("nat", OUT), "out.original-source.done", spoofed, Return(), origin)
