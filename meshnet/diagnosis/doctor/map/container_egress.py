"""Show on a container's map what its host does to the connections that leave the container."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from meshnet.diagnosis.containers import Container
from meshnet.diagnosis.doctor.map.from_survey import sender_entries
from meshnet.diagnosis.doctor.map.survey import Survey, container_senders
from meshnet.diagnosis.doctor.map.traffic_map import MapEntry

SENDER = "local users"
TARGET = "other hosts"


def with_host_rules(entries: Sequence[MapEntry], surveys: Sequence[Survey], container: Container) -> Iterator[MapEntry]:
    """Yield the entries, and one row for each of the container's bridges on which the host doesn't let all pass.

    Those rows replace the container's own if it sends everything directly, and no bridge lets all of that pass.
    """
    for survey in surveys:
        own = [entry for entry in entries if entry.family == survey.system.family]
        leaving = [entry for entry in own if (entry.sender, entry.target) == (SENDER, TARGET)]
        senders = container_senders(survey.system, container) if leaving else []
        rows = [sender_entries(survey, sender, TARGET) for sender in senders]
        changed = [row for row in rows if not _is_direct(row)]
        is_replaced = bool(changed) and changed == rows and _is_direct(leaving)
        yield from (entry for entry in own if not (is_replaced and entry in leaving))
        yield from (replace(entry, sender=f"{entry.sender} of the host") for row in changed for entry in row)


def _is_direct(entries: Sequence[MapEntry]) -> bool:
    return all(entry.result == "direct" and not entry.exceptions for entry in entries)
