"""Make a namespace match a set of stored specs, by the same path as ``apply``."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable

from meshnet.core.compiler.overlap import check_overlaps
from meshnet.core.model.errors import StoreError
from meshnet.core.model.plan import ChangeSet, Plan
from meshnet.core.reconciler.session import Session
from meshnet.host.applied_specs import Update
from meshnet.host.store_format import Stored, StoredSpec

Apply = Callable[[Update], ChangeSet]
"""Applies an update, and adds the warnings to its session. Pass ``apply_with_warnings`` from ``checks/warnings.py``."""


class Restore(Update):
    """An update that makes a namespace match its stored specs.

    Unlike ``apply``, this waits for missing cgroups and links, and replaces rules that belong to no stored spec.

    A firewall that was saved with meshnet's rules brings those back at every reload, also of specs removed since.
    """

    def check(self, installed: Plan, plan: Plan) -> None:
        del installed, plan

    def repair(self) -> ChangeSet:
        """Like ``apply`` for unchanged specs, but a full disk doesn't keep the rules from coming back."""
        try:
            return self.apply()
        except StoreError:
            self._use_log_groups(self.facts.log_groups)  # the rules must agree with the store
            return self.session.apply(self.specs).changes


def combine(session: Session, before: Stored, entries: Iterable[StoredSpec], changed: Collection[str] = ()) -> Restore:
    """Return the update to these specs, of which those with a ``changed`` name get warnings.

    Raises SpecError if two would send one packet to a proxy.
    """
    update = Restore(session, before, entries)
    update.changed = tuple(entry.spec for entry in update.kept if entry.name in changed)
    if len(update.specs) > 1:
        sources = {spec.name: spec.source for spec in update.specs}
        check_overlaps(update.combined.lists, sources, update.combined.own)
    return update
