"""Set the packet marks that ``Host`` specs route by, where no other program changes them before the route lookup.

nftables sets them again in a chain that follows the others. iptables has no such place, so it accepts the packet, which
skips the rules that other programs have after meshnet's. Rules that they have before it are overruled either way.

Until meshnet's iptables rules are first again, an earlier rule that changes local marks, as mwan3's do, defeats
``proxy.marks``. An earlier ACCEPT makes a rejected connection time out. In the mangle table, it causes a selected
client's connections through DNAT to be dropped.
"""

from __future__ import annotations

from collections.abc import Sequence

from meshnet.core.compiler.draft import LATE_CHAINS, OUTPUT_CHAIN, PREROUTING_CHAIN, Draft
from meshnet.core.model import labels
from meshnet.core.model.captures import Direction
from meshnet.core.model.hooks import TableName
from meshnet.core.model.marks import Mark
from meshnet.core.model.names import CHAIN_PREFIX
from meshnet.core.rules.extensions.connlabel import HasLabel, lacks_label
from meshnet.core.rules.extensions.connmark import has_connection_mark
from meshnet.core.rules.extensions.conntrack import in_direction
from meshnet.core.rules.extensions.mark import set_mark
from meshnet.core.rules.extensions.verdicts import Accept, Jump
from meshnet.core.rules.match import Match

EARLY_CHAINS: dict[Direction, str] = {"in": PREROUTING_CHAIN, "out": OUTPUT_CHAIN}


def mark_late(draft: Draft, direction: Direction, matches: Sequence[Match], mark: Mark, origin: str) -> None:
    chain: tuple[TableName, str] = ("mangle", f"{CHAIN_PREFIX}MARK_{mark.number:X}")
    if not draft.rules(chain):
        everywhere = draft.limited_to(draft.intent.families)
        everywhere.add(chain, "late.mark", [], set_mark(mark), origin)
        everywhere.add(chain, "late.accept", [], Accept(), origin)
    leave = Jump(chain[1], goto=True)
    draft.add(("mangle", LATE_CHAINS[direction]), f"{direction}.late.route", matches, leave, origin)


def mark_replies(draft: Draft, step: str, label: int, earlier: Mark | None, mark: Mark, origin: str) -> None:
    """Give a packet mark to the replies of the connections with a label, or with the connection mark ``earlier``."""
    ways: list[list[Match]] = [[HasLabel(label)]]
    if earlier is not None:
        ways.append(without_labels(earlier))
    for direction, chain in EARLY_CHAINS.items():  # the replies of a container or another host arrive
        for remembered in ways:
            reply = [*remembered, in_direction("REPLY")]
            draft.add(("mangle", chain), f"{direction}.{step}.reply", reply, set_mark(mark), origin)
        mark_late(draft, direction, [HasLabel(label), in_direction("REPLY")], mark, origin)


def without_labels(mark: Mark) -> list[Match]:
    """Return the matches for a connection that is older than the rules, and so has a connection mark for a label."""
    return [has_connection_mark(mark), lacks_label(labels.SEEN)]
