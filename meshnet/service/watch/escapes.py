"""End the connections that passed the specs while their rules were flushed. They would otherwise stay direct.

Their conntrack entries lack the label of the first packet's check. So do those from before the first ``apply``, which
may stay, so the watcher remembers which those are.
"""

from __future__ import annotations

from meshnet.core.kernel.netlink.conntrack import Entry
from meshnet.core.model import labels
from meshnet.core.model.names import SEAL_DROPS
from meshnet.core.model.rule_id import RuleId
from meshnet.core.reconciler.conntrack.affected import SEEN_REPLY
from meshnet.host.applied_specs import Update
from meshnet.host.store_format import Stored

Unchecked = frozenset[int]
"""The hashes of the connections that have not met the rules, and may stay."""


def can_escape(stored: Stored) -> bool:
    """Return whether a ``Host`` spec proxies or rejects anything."""
    has_seal = RuleId.in_table("mangle", SEAL_DROPS["untracked"]) in stored.rule_ids
    return has_seal and any(entry.is_host for entry in stored.specs)


def end_escapes(update: Update, last: Unchecked | None) -> tuple[Unchecked, int]:
    """Return the value for the next call, and how many connections ended. Raises MeshnetError or OSError."""
    entries = {_hash(entry): entry for entry in update.session.kernel.connections() if not entry.has_label(labels.SEEN)}
    if last is None or entries.keys() <= last:
        return frozenset(entries), 0
    connections = update.open_connections()
    direct = (straggler for straggler in connections.stragglers() if straggler.way == "direct")
    new = entries.keys() - last
    escaped = {key: straggler for straggler in direct if straggler.entry and (key := _hash(straggler.entry)) in new}
    undecided = {key for key in new if not entries[key].status & SEEN_REPLY}
    return frozenset(entries).difference(escaped, undecided), connections.end(list(escaped.values()))


def _hash(entry: Entry) -> int:
    return hash((entry.raw_tuple, entry.raw_reply))
