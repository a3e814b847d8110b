"""Reject outbound traffic that is neither intercepted nor excluded (``outbound.otherwise: reject``).

The nat table decides what to reject. It sees only a connection's first packet, so replies and open connections are
unaffected. REJECT only works in the filter table, so the nat rule sets a connection mark for a filter rule to match.
A packet mark would be unreliable, because processes can set packet marks themselves.

A rejected TCP client gets ECONNREFUSED. Any other gets EPERM from ``send``, and then EHOSTUNREACH (IPv4) or EACCES
(IPv6).
"""

from __future__ import annotations

from meshnet.core.compiler.common import excludes_all_processes
from meshnet.core.compiler.draft import MATCH_ALL, OUTPUT_CHAIN, REJECT_CHAIN, Draft
from meshnet.core.rules.extensions.connmark import SetConnectionMark, has_connection_mark
from meshnet.core.rules.extensions.conntrack import in_direction
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.protocol import TCP
from meshnet.core.rules.extensions.reject import PROHIBITED, RESET, Reject
from meshnet.core.rules.extensions.verdicts import Jump
from meshnet.core.rules.match import Match

SPEC_FIELD = "outbound.otherwise"


def add_reject_rules(draft: Draft) -> None:
    """Mark the connections that no earlier nat rule handled, and reject them in the filter table."""
    if not excludes_all_processes(draft.spec):
        draft.add(("nat", OUTPUT_CHAIN), "out.otherwise.enter", MATCH_ALL, Jump(REJECT_CHAIN), SPEC_FIELD)
    # Never reject on lo. That would block traffic within the pod, and also the TCP reset that REJECT itself sends.
    not_on_lo = Interface("out", ("lo",), negated=True)
    if draft.facts.log_groups:
        from meshnet.core.compiler.passes.refusal_log import add_log_rule

        add_log_rule(draft, ("nat", REJECT_CHAIN), [not_on_lo], draft.spec.name, SPEC_FIELD)
    mark = draft.spec.marks.outbound_mark
    set_connection_mark = SetConnectionMark(mark.number, mark.mask)
    draft.add(("nat", REJECT_CHAIN), "out.otherwise.mark", [not_on_lo], set_connection_mark, SPEC_FIELD)
    # Inbound TPROXY gives its connections the same mark.
    marked: list[Match] = [not_on_lo, has_connection_mark(mark), in_direction("ORIGINAL")]
    draft.add(("filter", OUTPUT_CHAIN), "out.otherwise.reset", [TCP, *marked], Reject(RESET), SPEC_FIELD)
    draft.add(("filter", OUTPUT_CHAIN), "out.otherwise.reject", marked, Reject(PROHIBITED), SPEC_FIELD)
