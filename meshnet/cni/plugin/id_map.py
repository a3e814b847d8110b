"""Checks that the user and group ids in a spec are mapped in the current user namespace.

The kernel reports only EINVAL for a rule that uses an unmapped id. Checking first gives a better error message.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from meshnet.core.model.errors import UnsupportedError

if TYPE_CHECKING:
    from meshnet.core.model.spec import Spec


def require_mapped_uids_and_gids(spec: Spec) -> None:
    """Raise UnsupportedError listing every uid and gid in the spec that this user namespace does not map."""
    problems = []
    for kind, id_ranges in (("uid", _uid_ranges(spec)), ("gid", _gid_ranges(spec))):
        id_map = _read_id_map(kind)
        for field, first, last in id_ranges:
            if not _is_range_mapped(id_map, first, last):
                ids = str(first) if first == last else f"{first}-{last}"
                problems.append(f"{field} {ids}: id not mapped in the pod's user namespace")
    if problems:
        raise UnsupportedError(
            problems, hint="use an id that exists in the pod's user namespace, or set hostUsers: true on the pod"
        )


def _uid_ranges(spec: Spec) -> Iterator[tuple[str, int, int]]:
    """Yield (spec field, first id, last id) for each user or range of users in the spec."""
    for uid in spec.sidecar.uids:
        yield "sidecar.uids", uid, uid
    for exclusion in spec.outbound.exclude_users:
        for uids in exclusion.uids:
            yield "outbound.excludeUsers", uids.first, uids.last


def _gid_ranges(spec: Spec) -> Iterator[tuple[str, int, int]]:
    """Yield (spec field, first id, last id) for each group in the spec."""
    for gid in spec.sidecar.gids:
        yield "sidecar.gids", gid, gid
    if spec.outbound.groups != "*":
        for gid in spec.outbound.groups:
            yield "outbound.groups", gid, gid
    for gid in spec.outbound.exclude_groups:
        yield "outbound.excludeGroups", gid, gid


def _is_range_mapped(id_map: list[tuple[int, int, int]], first: int, last: int) -> bool:
    """Return whether a rule for the ids ``first`` to ``last`` would match exactly those ids.

    The kernel translates only ``first`` and ``last`` to host ids, and matches every host id between them. If the range
    spans several rows of ``id_map``, as with rootless podman, that can select the wrong ids.
    """
    host_first = _to_host_id(id_map, first)
    host_last = _to_host_id(id_map, last)
    if host_first is None or host_last is None:
        return False
    for pod_start, host_start, count in id_map:
        # As offsets into this row: the ids that the rule asks for, and the ids that the kernel would match.
        intended = range(max(first - pod_start, 0), min(last - pod_start + 1, count))
        matched = range(max(host_first - host_start, 0), min(host_last - host_start + 1, count))
        if intended != matched:
            return False
    return True


def _to_host_id(id_map: list[tuple[int, int, int]], pod_id: int) -> int | None:
    """Translate a uid or gid in the pod to its id on the host. Return None if it is not mapped."""
    for pod_start, host_start, count in id_map:
        if pod_start <= pod_id < pod_start + count:
            return host_start + pod_id - pod_start
    return None


def _read_id_map(kind: str) -> list[tuple[int, int, int]]:
    """Return the rows of this process's uid_map or gid_map as (first id in the pod, first id on the host, count)."""
    with open(f"/proc/self/{kind}_map", encoding="utf-8") as file:
        rows = [line.split() for line in file]
    return [(int(row[0]), int(row[1]), int(row[2])) for row in rows if len(row) == 3]
