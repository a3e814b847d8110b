"""Apply the specs in a folder, such as /etc/meshnet. They change together or not at all.

At a start, a file that fails doesn't keep the others from being added, because their senders would be unrestricted.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from meshnet.checks.writable import writable_warning
from meshnet.core.kernel import systemd
from meshnet.core.kernel.netns import Namespace
from meshnet.core.kernel.process.locks import NamespaceLock
from meshnet.core.model.errors import EXIT_OK, BusyError, MeshnetError, SpecError, UsageError
from meshnet.core.model.facts import Facts
from meshnet.core.reconciler.session import BackendOption, Session
from meshnet.host import confirm, store
from meshnet.host.reapply import Apply
from meshnet.host.store_format import StoredSpec
from meshnet.host.unfinished import intended_store
from meshnet.host.user_files import as_spec
from meshnet.service.spec_set import apply_set
from meshnet.service.watch.log import Entry, Log, count
from meshnet.service.watch.readings import store_signature


@dataclass(slots=True)
class Loaded:
    """The result of applying a folder of specs.

    ``pending`` are valid files that this host refused, for example because it doesn't know a user yet.
    """

    exit_code: int = EXIT_OK
    pending: list[str] = field(default_factory=list)
    store_signature: object = None
    warnings: set[str] = field(default_factory=set)


def spec_files(folder: Path) -> list[Path]:
    """Raises UsageError if the folder can't be read."""
    try:
        return sorted(path for path in folder.iterdir() if path.suffix == ".yaml" and not path.name.startswith("."))
    except OSError as error:
        raise UsageError(f"cannot read {folder}: {error.strerror}", "create it, and put the specs in it") from error


def read_entry(path: Path) -> StoredSpec:
    if not path.is_file():
        raise UsageError(f"{path} is not a regular file")
    return StoredSpec(as_spec(path), str(path), Facts())


def is_from_folder(folder: Path, entry: StoredSpec) -> bool:
    return bool(entry.path) and _is_same(Path(entry.path).parent, folder)


class Load:
    """One attempt to apply the specs in a folder.

    With ``only``, try those files again, and report nothing but success.

    It is a start if ``is_start`` says so, or if no spec of the folder is applied.
    """

    def __init__(
        self,
        namespace: Namespace,
        folder: Path,
        backend: BackendOption,
        log: Log,
        apply: Apply,
        only: list[str] | None = None,
        *,
        is_start: bool = False,
    ) -> None:
        self._apply_update = apply
        self._is_start = is_start
        self._namespace = namespace
        self._folder = folder
        self._backend = backend
        self._log = log
        self._only = only
        self._result = Loaded()
        self._paths: list[str] = []

    def run(self) -> Loaded:
        try:
            entries = self._read_files()
            with NamespaceLock(self._namespace):
                confirm.require_none(self._namespace)
                self._apply_all(entries)
                self._result.store_signature = store_signature(self._namespace)
        except MeshnetError as error:
            self._fail(f"nothing in {self._folder} was applied", error)
            self._result.pending = self._paths if self._is_start or isinstance(error, BusyError) else []
            self._result.store_signature = store_signature(self._namespace)
        return self._result

    def _read_files(self) -> list[StoredSpec]:
        entries = []
        self._paths = [path for path in map(str, spec_files(self._folder)) if self._only is None or path in self._only]
        for path in map(Path, self._paths):
            try:
                entries.append(read_entry(path))
            except MeshnetError as error:
                self._fail(f"skipped {path}", error)
        if not self._only:
            for path in sorted(self._folder.glob("[!.]*.yml")):
                self._log(Entry("warning", f"skipped {path}: only names that end in .yaml are applied"))
        return entries

    def _apply_all(self, entries: list[StoredSpec]) -> None:
        stored = store.read_store(self._namespace).specs
        applied = [entry for entry in stored if is_from_folder(self._folder, entry)]
        is_whole = len(self._paths) == len(spec_files(self._folder))
        deleted = [entry for entry in applied if is_whole and self._is_deleted(entry)]
        entries = self._without_rivals(entries, [entry for entry in stored if entry not in deleted])
        self._create_cgroups(entries)
        adds_what_it_can = self._is_start or not applied
        if len(entries) == len(self._paths):
            try:
                self._apply(entries, deleted)
            except MeshnetError as error:
                if not adds_what_it_can:
                    raise
                if applied:
                    self._fail(f"keeping the previous specs of {self._folder}", error)
            else:
                return
        elif applied and self._only is None:
            self._log(Entry("error", f"keeping the previous specs of {self._folder} until every file is valid"))
        if adds_what_it_can:
            self._add_each([new for new in entries if not any(_replaces(new, old) for old in applied)])

    def _add_each(self, entries: list[StoredSpec]) -> None:
        """Add the entries together, or else those that the host accepts."""
        with suppress(MeshnetError):
            self._apply(entries, [])
            return
        for entry in entries:
            try:
                self._apply([entry], [])
            except MeshnetError as error:
                self._fail(f"skipped {entry.path}", error)
                self._result.pending.append(entry.path)

    def _apply(self, entries: list[StoredSpec], deleted: list[StoredSpec]) -> None:
        if not (entries or deleted):
            return
        with Session(self._namespace.ref, self._backend, lock=False) as session:
            replaced = (old for old in intended_store(session).specs if any(_replaces(new, old) for new in entries))
            causes = {old.name: "another spec replaces it" for old in replaced}
            causes |= {old.name: f"{old.path} is gone" for old in deleted}
            specs = [entry.spec for entry in entries]
            changes = apply_set(session, specs, self._apply_update, gone=causes, is_patient=True)
        for name in sorted(causes.keys() - {entry.name for entry in entries}):
            self._log(Entry("applied", f"removed {name}", [causes[name]]))
        if entries:
            message = f"applied {', '.join(entry.path for entry in entries)} with {count(len(changes), 'change')}"
            self._log(Entry("applied", message, details=changes.summary))
        for warning in filter(None, (*changes.warnings, writable_warning(self._folder))):
            if warning not in self._result.warnings:
                self._result.warnings.add(warning)
                self._log(Entry("warning", warning))

    def _is_deleted(self, entry: StoredSpec) -> bool:
        """A file that can't be examined is not deleted."""
        path = self._folder / Path(entry.path).name
        return path not in self._folder.iterdir()

    def _without_rivals(self, entries: list[StoredSpec], stored: list[StoredSpec]) -> list[StoredSpec]:
        """Of two files that can't be active together, the one that is applied wins, even if it is broken now."""
        valid = {entry.path for entry in entries}
        files = set(map(str, spec_files(self._folder)))
        winners = [entry for entry in stored if entry.path in files - valid]
        applied = {(entry.path, entry.name) for entry in stored}
        for entry in sorted(entries, key=lambda entry: (entry.path, entry.name) not in applied):
            if rival := next((winner for winner in winners if _replaces(entry, winner)), None):
                problem = f"has the name {entry.name}" if rival.name == entry.name else "is an Interception"
                hint = "give each spec its own `name`, and use at most one Interception"
                self._fail(f"skipped {entry.path}", SpecError(f"{rival.path} also {problem}", hint))
            else:
                winners.append(entry)
        return sorted((entry for entry in winners if entry.path in valid), key=lambda entry: entry.path)

    def _create_cgroups(self, entries: Iterable[StoredSpec]) -> None:
        """A service that starts later adopts its cgroup, so even its first connection is selected."""
        if not (systemd.is_booted() and self._namespace.is_current):
            return
        for path in (path for entry in entries for path in entry.spec.cgroup_paths):
            try:
                systemd.create_cgroups([path] if systemd.cgroup_unit(path) else [])
            except MeshnetError:  # it is followed once it exists
                continue

    def _fail(self, outcome: str, error: MeshnetError) -> None:
        self._result.exit_code = self._result.exit_code or error.exit_code
        if self._only is None:
            message, *details = error.lines()
            self._log(Entry("error", f"{outcome}: {message}", details=details))


def _replaces(new: StoredSpec, old: StoredSpec) -> bool:
    return new.name == old.name or _is_same(Path(new.path), Path(old.path)) or not (new.is_host or old.is_host)


def _is_same(first: Path, second: Path) -> bool:
    return os.path.realpath(first) == os.path.realpath(second)
