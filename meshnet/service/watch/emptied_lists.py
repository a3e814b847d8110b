"""Keep a failed download from emptying a list that is in force, when a spec is read again from its file."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from meshnet.core.model.errors import MeshnetError
from meshnet.core.model.host_spec import AnySpec, HostSpec, ListFile
from meshnet.core.spec.host import list_files, map_lists
from meshnet.host.store_format import StoredSpec
from meshnet.host.user_files import is_unchanged, read_list, spec_directory
from meshnet.service.watch import list_files as lists
from meshnet.service.watch.log import Entry


def previous_lists(spec: AnySpec, stored: Iterable[StoredSpec]) -> dict[tuple[str, bool], ListFile]:
    """Return the applied content of each list that ``spec`` would empty, by its location and ``of_domains``."""
    if not isinstance(spec, HostSpec):
        return {}
    emptied = {file.key: _location(spec, file) for _, file in list_files(spec) if file.looks_failed}
    previous: dict[tuple[str, bool], ListFile] = {}
    if not emptied:
        return previous
    for entry in sorted(stored, key=lambda entry: entry.name != spec.name):
        for old, old_location in _applied_lists(entry):
            for (path, of_domains), location in emptied.items():
                is_same_file = bool(old_location) and os.path.realpath(old_location) == os.path.realpath(location)
                is_same_list = is_same_file or (entry.name, old.path) == (spec.name, path)
                if is_same_list and old.count and old.of_domains == of_domains:
                    previous.setdefault((location, of_domains), old)
    return previous


def with_previous_lists(spec: AnySpec, stored: Iterable[StoredSpec]) -> tuple[AnySpec, list[Entry]]:
    """Return the spec with the applied content in place of each emptied list, and a warning for each."""
    previous = previous_lists(spec, stored)
    if not (previous and isinstance(spec, HostSpec)):
        return spec, []
    kept = map_lists(spec, lambda file: file.with_content(previous.get((_location(spec, file), file.of_domains), file)))
    locations = dict.fromkeys(location for location, _ in previous)
    return kept, [keeping(location, lists.emptied_error(location)) for location in locations]


def keeping(path: str, error: MeshnetError) -> Entry:
    """Return the warning that a list's file is not loaded."""
    message, *details = error.lines()
    return Entry("warning", f"keeping the previous content of {path}: {message}", details=details)


def list_problems(entry: StoredSpec) -> Iterator[str]:
    """Yield a line for each list that is empty by accident, or whose file differs from what is in force."""
    for applied, location in _applied_lists(entry):
        if applied.looks_failed:
            yield f"the list {location or applied.path} was applied without entries, so it matches nothing"
        elif location and not is_unchanged(applied, location):
            yield from _file_problems(applied, location)


def _file_problems(applied: ListFile, location: str) -> Iterator[str]:
    try:
        content = read_list(Path(), location, of_domains=applied.domains is not None)
        if content.looks_failed and applied.count:
            raise lists.emptied_error(location)
    except MeshnetError as error:
        yield f"a list keeps its previous content: {error.lines()[0]}"
        return
    current = applied.with_content(content)
    if any(getattr(current, part) != getattr(applied, part) for part in ("addresses", "any_families", "domains")):
        yield (
            f"the list {location} has changed, but its previous content is in force. "
            "Apply the spec again, or see the log of `meshnet watch`, which keeps trying"
        )


def _applied_lists(entry: StoredSpec) -> list[tuple[ListFile, str]]:
    """Return each list with its location, which is empty for a relative path in a spec from no file."""
    if not isinstance(entry.spec, HostSpec):
        return []
    locations = lists.locations(entry)
    files = {file.key: file for _, file in list_files(entry.spec)}
    return [(file, locations.get(file.path, "")) for file in files.values()]


def _location(spec: AnySpec, file: ListFile) -> str:
    return str(spec_directory(spec.source.file).absolute() / file.path)
