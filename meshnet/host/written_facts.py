"""The facts that a namespace's stored rules show to have held when they were written."""

from __future__ import annotations

from meshnet.core.model.facts import Facts
from meshnet.core.model.value import replace
from meshnet.core.reconciler import requirements
from meshnet.host.store_format import Stored


def with_written_facts(facts: Facts, stored: Stored) -> Facts:
    if not stored.specs:
        return facts
    if not any(rule_id.is_clash for rule_id in stored.rule_ids):
        facts = replace(facts, has_clash_modules=False)  # they didn't load, or aren't needed
    return requirements.with_written_marks(facts, stored.rule_ids)
