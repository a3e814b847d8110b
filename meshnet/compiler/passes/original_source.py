"""Let the application see the client's address (``inbound.originalSource``), in both REDIRECT and TPROXY mode.

The sidecar connects to the application from the client's address and sets the inbound mark. The mark is saved on the
connection and restored on the application's replies. A policy rule then delivers those replies to the sidecar instead
of sending them to the real client.
"""

from __future__ import annotations

from meshnet.compiler.common import preserves_source
from meshnet.compiler.draft import OUTPUT_CHAIN, Draft
from meshnet.rules.extensions.connmark import RestoreMark, SaveMark, has_connection_mark
from meshnet.rules.extensions.conntrack import in_direction
from meshnet.rules.extensions.mark import has_mark
from meshnet.rules.extensions.protocol import TCP
from meshnet.rules.extensions.verdicts import Return
from meshnet.rules.match import Match


def add_mark_rules(draft: Draft) -> None:
    """Exclude the sidecar's marked connections from interception, and copy their mark to the application's replies."""
    if not preserves_source(draft.spec):
        return
    spec_field = "inbound.originalSource"
    mark = draft.spec.marks.inbound_mark
    marked: list[Match] = [TCP, has_mark(mark)]
    save = SaveMark(packet_mask=mark.mask, connection_mask=mark.mask)
    restore = RestoreMark(packet_mask=mark.mask, connection_mask=mark.mask)
    draft.add(("mangle", OUTPUT_CHAIN), "out.original-source.save", marked, save, spec_field)
    draft.add(("mangle", OUTPUT_CHAIN), "out.original-source.done", marked, Return(), spec_field)
    reply: list[Match] = [TCP, has_connection_mark(mark), in_direction("REPLY")]
    draft.add(("mangle", OUTPUT_CHAIN), "out.original-source.restore", reply, restore, spec_field)
    # Skip the nat rules too, or they could redirect the sidecar's connection back to the sidecar.
    draft.add(("nat", OUTPUT_CHAIN), "out.original-source.done", marked, Return(), spec_field)
