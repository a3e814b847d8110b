"""Find the cgroups and containers of stored specs that no rule can select, because they don't exist."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

from meshnet.core.kernel import cgroups
from meshnet.core.kernel.container_senders import look_up_senders
from meshnet.core.model.observed.containers import NamedSender
from meshnet.core.model.observed.health import MAX_MISSING_SENDERS, MissingSender
from meshnet.host.store_format import Stored, StoredSpec


def read_missing_senders(stored: Stored) -> tuple[MissingSender, ...]:
    """Look up each name again. Call this inside the namespace. Hidden cgroups don't count as missing."""
    names = sorted({name for entry in stored.specs for name in entry.spec.container_names})
    earlier = {sender.name: sender for entry in stored.specs for sender in entry.facts.containers}
    senders = [sender.keeping(earlier.get(sender.name, sender)) for sender in look_up_senders(names)] if names else []
    missing: list[MissingSender] = []
    for entry in stored.specs:
        paths = [path for path in entry.spec.cgroup_paths if _sees_all_cgroups() and cgroups.cgroup_id(path) is None]
        missing += (*(missing_cgroup(entry, path) for path in paths), *missing_containers(entry, senders))
    return tuple(missing[:MAX_MISSING_SENDERS])


def missing_cgroup(entry: StoredSpec, path: str) -> MissingSender:
    return MissingSender("cgroup", entry.name, path, f"the cgroup {path} does not exist, so no rule applies to it")


def missing_containers(entry: StoredSpec, senders: Iterable[NamedSender]) -> Iterator[MissingSender]:
    """Yield the spec's containers that have no link for a rule to match."""
    for sender in senders:
        if sender.name in entry.spec.container_names and not sender.links:
            reason = "; ".join(sender.problems) or f"the container {sender.name} has no network, so no rule selects it"
            yield MissingSender("container", entry.name, sender.name, reason)


def _sees_all_cgroups() -> bool:
    """The root of a cgroup namespace has a type, and its paths are not those of the specs."""
    root = cgroups.mount_point()
    return root is not None and not Path(root, "cgroup.type").exists()
