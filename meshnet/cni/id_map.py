"""Checks that the user and group ids in a spec are mapped in the current user namespace.

The kernel rejects a rule with an unmapped id with a bare EINVAL, so checking first gives a better error message.
"""

from __future__ import annotations

from meshnet.model.errors import UnsupportedError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from meshnet.model.spec import Spec


def require_mapped_ids(spec: Spec) -> None:
    """Raise UnsupportedError listing every uid and gid in the spec that this user namespace does not map."""
    missing = [
        f"{field} {first if first == last else f'{first}-{last}'}: id not mapped in the pod's user namespace"
        for kind in ("uid", "gid")
        for id_map in [_read_id_map(kind)]
        for field, first, last in _id_ranges(spec, kind)
        if not _is_range_mapped(id_map, first, last)
    ]
    if missing:
        raise UnsupportedError(missing, hint="run the proxy with a mapped id, or set hostUsers: true on the pod")


def _id_ranges(spec: Spec, kind: str) -> Iterator[tuple[str, int, int]]:
    """Yield (spec field, first id, last id) for each id range in the spec. ``kind`` is "uid" or "gid"."""
    if kind == "uid":
        yield from (("sidecar.uids", number, number) for number in spec.sidecar.uids)
        for exclusion in spec.outbound.exclude_users:
            yield from (("outbound.excludeUsers", ids.first, ids.last) for ids in exclusion.uids)
        return
    yield from (("sidecar.gids", number, number) for number in spec.sidecar.gids)
    groups = () if spec.outbound.groups == "*" else spec.outbound.groups
    yield from (("outbound.groups", number, number) for number in groups)
    yield from (("outbound.excludeGroups", number, number) for number in spec.outbound.exclude_groups)


def _is_range_mapped(id_map: list[tuple[int, int, int]], first: int, last: int) -> bool:
    """Return whether a rule for the ids ``first`` to ``last`` would match exactly those ids.

    The kernel translates only the two bounds to host ids and matches everything between them. A range may therefore
    span several rows of the map (rootless podman has two) if the rows have the same order inside and on the host.
    """
    host_bounds = [
        host_start + number - start
        for number in (first, last)
        for start, host_start, count in id_map
        if start <= number < start + count
    ]
    if len(host_bounds) != 2:
        return False
    host_first, host_last = host_bounds
    for start, host_start, count in id_map:
        intended = range(max(start, first), min(start + count - 1, last) + 1)
        shift = start - host_start
        matched = range(max(host_start, host_first) + shift, min(host_start + count - 1, host_last) + shift + 1)
        if intended != matched:  # all empty ranges compare equal
            return False
    return True


def _read_id_map(kind: str) -> list[tuple[int, int, int]]:
    """Return the rows of this process's uid_map or gid_map as (first id inside, first id on the host, count)."""
    with open(f"/proc/self/{kind}_map", encoding="utf-8") as file:
        rows = [line.split() for line in file]
    return [(int(row[0]), int(row[1]), int(row[2])) for row in rows if len(row) == 3]
