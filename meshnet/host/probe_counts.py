"""Keep the test packets of ``verify`` out of the counts of ``status``. The kernel counts them like any others."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import replace

from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.errors import StoreError
from meshnet.core.model.plan import Observed, Plan
from meshnet.core.model.rule_id import find_rule_ids
from meshnet.core.reconciler.counters import Counters, sum_by_rule_id
from meshnet.core.reconciler.reconcile import reconcile
from meshnet.core.reconciler.session import Session
from meshnet.host import store
from meshnet.host.unfinished import has_draft


def record_probes(session: Session, before: Counters) -> None:
    """Add the packets since a reading of the counters to the store, if it has specs."""
    namespace = session.namespace
    with contextlib.suppress(StoreError):  # the counts are then a little too high
        stored = store.read_store(namespace)
        if stored.specs and not (session.lock_warning or has_draft(namespace)):
            packets = Counter(sum_by_rule_id(session.counters())) - Counter(sum_by_rule_id(before))
            stored = replace(stored, probe_packets=dict(packets + Counter(stored.probe_packets)))
            with store.Replacement(namespace, store.encode(namespace, stored)) as replacement:
                replacement.commit()


def surviving_probes(probe_packets: Mapping[str, int], installed: Plan, plan: Plan) -> dict[str, int]:
    """Return the probes that the kernel still counts after a change. Only a rewritten table counts from zero."""
    if not probe_packets:
        return {}
    installed_tables = dict(_tables(installed))
    kept_ids: set[str] = set()
    reset_ids: set[str] = set()
    for key, table in _tables(plan):
        is_kept = reconcile(table, Observed(installed_tables.get(key, Plan()))).empty
        ids = kept_ids if is_kept else reset_ids
        for rule in table.rules():
            ids.update(find_rule_ids(rule))
    kept_ids -= reset_ids
    return {rule_id: packets for rule_id, packets in probe_packets.items() if rule_id in kept_ids}


def _tables(plan: Plan) -> Iterator[tuple[object, Plan]]:
    """Yield each table as a plan of its own, with a key that identifies it."""
    for table in plan.tables:
        yield (table.backend, table.family, table.table), Plan(tables=(table,))
    for nft_table in plan.nft:
        yield nft_table.name, Plan(nft=(nft_table,))


def store_for_rollback(namespace: Namespace) -> bytes | None:
    """Return the store without the probes, because restored rules count from zero."""
    with contextlib.suppress(StoreError):
        stored = store.read_store(namespace)
        if stored.probe_packets:
            return store.encode(namespace, replace(stored, probe_packets={}))
    return store.read_bytes(namespace)
