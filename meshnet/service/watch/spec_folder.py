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
from meshnet.core.model.errors import EXIT_OK, MeshnetError, SpecError, UsageError
from meshnet.core.model.facts import Facts
from meshnet.core.reconciler.session import BackendOption, Session
from meshnet.host import confirm, store
from meshnet.host.backlog import Backlog, Unmet
from meshnet.host.reapply import Apply
from meshnet.host.store_format import StoredSpec
from meshnet.host.unfinished import intended_store
from meshnet.host.user_files import as_spec
from meshnet.service.outdated import OnLocked, apply_latest
from meshnet.service.spec_set import apply_set
from meshnet.service.watch.log import Entry, Log, count


@dataclass(slots=True)
class Loaded:
    """The result of applying a folder of specs. ``backlog`` has what is not in force."""

    exit_code: int = EXIT_OK
    backlog: Backlog = field(default_factory=Backlog)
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

    With the backlog of an ``earlier`` attempt, it tries only those files again, and logs no problem twice.

    It is a start if ``is_start`` says so, or if no spec of the folder is applied.
    """

    def __init__(
        self,
        namespace: Namespace,
        folder: Path,
        backend: BackendOption,
        log: Log,
        apply: Apply,
        earlier: Backlog | None = None,
        *,
        is_start: bool = False,
    ) -> None:
        self._apply_update = apply
        self._is_start = is_start
        self._namespace = namespace
        self._folder = folder
        self._backend = backend
        self._log = log
        self._earlier = earlier
        self._result = Loaded()
        self._paths: list[Path] = []
        self._pending: set[str] = set()
        self._spec_names: dict[str, str] = {}  # of the applied specs, by their file's name
        self._unmet: list[Unmet] = []

    def run(self) -> Loaded:
        try:
            apply_latest(lambda: self._folder.glob("[!.]*.yaml"), self._read_and_apply)
        except MeshnetError as error:
            self._fail(f"nothing in {self._folder} was applied", error, self._spec_names.values())
        if self._unmet:
            pending = tuple(sorted(self._pending))
            self._result.backlog = Backlog(tuple(self._unmet), pending, tuple(self._spec_names), self._is_start)
        return self._result

    def _read_and_apply(self, on_locked: OnLocked) -> None:
        """Read the files and apply them. The problems of an outdated reading no longer count."""
        self._result = Loaded()
        self._unmet.clear()
        self._pending = set(self._earlier.pending) if self._earlier else set()
        self._choose_files()
        entries = self._read_files()
        if self._pending or not self._earlier:
            self._apply_locked(entries, on_locked)

    def _read_applied(self) -> tuple[StoredSpec, ...]:
        """Return all stored specs, and note those of the folder."""
        stored = tuple(store.read_store(self._namespace).specs)
        self._spec_names = {_file_name(entry): entry.name for entry in stored if is_from_folder(self._folder, entry)}
        return stored

    def _choose_files(self) -> None:
        """Decide which files this attempt covers. They include the deleted files of applied specs."""
        stored = self._read_applied()
        paths = spec_files(self._folder)
        if not self._pending:
            self._pending = {*self._spec_names, *(path.name for path in paths)}
        if self._earlier:  # a retry must not undo `meshnet remove`
            removed = set(self._earlier.applied).difference(self._spec_names)
            self._pending -= removed
            if removed and not stored:
                self._pending.clear()
        self._paths = [path for path in paths if path.name in self._pending]

    def _read_files(self) -> list[StoredSpec]:
        entries = []
        for path in self._paths:
            try:
                entries.append(read_entry(path))
            except MeshnetError as error:
                self._skip(path, error)
        if not self._earlier:
            for path in sorted(self._folder.glob("[!.]*.yml")):
                self._log(Entry("warning", f"skipped {path}: only names that end in .yaml are applied"))
        return entries

    def _apply_locked(self, entries: list[StoredSpec], on_locked: OnLocked) -> None:
        with NamespaceLock(self._namespace):
            on_locked()
            confirm.require_none(self._namespace)
            if self._earlier:  # a removal may have had the lock first
                self._choose_files()
                entries = [entry for entry in entries if _file_name(entry) in self._pending]
            self._apply_all(entries)
            if self._unmet:
                self._read_applied()

    def _apply_all(self, entries: list[StoredSpec]) -> None:
        stored = self._read_applied()
        applied = [entry for entry in stored if is_from_folder(self._folder, entry)]
        deleted = [entry for entry in applied if _file_name(entry) in self._pending and self._is_deleted(entry)]
        entries = self._without_rivals(entries, [entry for entry in stored if entry not in deleted])
        self._create_cgroups(entries)
        adds_what_it_can = self._is_start or not applied
        changes_applied = not self._pending.isdisjoint(self._spec_names)
        if len(entries) == len(self._paths):
            try:
                self._apply(entries, deleted)
            except MeshnetError as error:
                if not adds_what_it_can:
                    raise
                if changes_applied:
                    self._fail(f"keeping the previous specs of {self._folder}", error, self._spec_names.values())
            else:
                return
        elif applied and not self._earlier:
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
                self._skip(Path(entry.path), error)

    def _apply(self, entries: list[StoredSpec], deleted: list[StoredSpec]) -> None:
        if not (entries or deleted):
            return
        with Session(self._namespace.ref, self._backend, lock=False) as session:
            replaced = (old for old in intended_store(session).specs if any(_replaces(new, old) for new in entries))
            causes = {old.name: "another spec replaces it" for old in replaced}
            causes |= {old.name: f"{old.path} is gone" for old in deleted}
            specs = [entry.spec for entry in entries]
            changes = apply_set(session, specs, self._apply_update, gone=causes, is_patient=True)
        self._pending -= {_file_name(entry) for entry in (*entries, *deleted)}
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
        """Return whether the folder no longer lists a spec's file. A file that can't be examined is not deleted."""
        path = self._folder / Path(entry.path).name
        return path not in self._folder.iterdir()

    def _without_rivals(self, entries: list[StoredSpec], stored: list[StoredSpec]) -> list[StoredSpec]:
        """Return the entries that can be active together. Of two rivals, the applied one wins, even if it is broken."""
        valid = {entry.path for entry in entries}
        files = set(map(str, spec_files(self._folder)))
        winners = [entry for entry in stored if entry.path in files - valid]
        applied = {(entry.path, entry.name) for entry in stored}
        for entry in sorted(entries, key=lambda entry: (entry.path, entry.name) not in applied):
            if rival := next((winner for winner in winners if _replaces(entry, winner)), None):
                problem = f"has the name {entry.name}" if rival.name == entry.name else "is an Interception"
                hint = "give each spec its own `name`, and use at most one Interception"
                self._skip(Path(entry.path), SpecError(f"{rival.path} also {problem}", hint))
            else:
                winners.append(entry)
        return sorted((entry for entry in winners if entry.path in valid), key=lambda entry: entry.path)

    def _create_cgroups(self, entries: Iterable[StoredSpec]) -> None:
        """Create the services' cgroups. A service adopts its cgroup, so even its first connection is selected."""
        if not (systemd.is_booted() and self._namespace.is_current):
            return
        for path in (path for entry in entries for path in entry.spec.cgroup_paths):
            try:
                systemd.create_cgroups([path] if systemd.cgroup_unit(path) else [])
            except MeshnetError:  # it is followed once it exists
                continue

    def _skip(self, path: Path, error: MeshnetError) -> None:
        self._fail(f"skipped {path}", error, [self._spec_names.get(path.name, path.name)])

    def _fail(self, outcome: str, error: MeshnetError, specs: Iterable[str]) -> None:
        self._result.exit_code = self._result.exit_code or error.exit_code
        message, *details = error.lines()
        problem = f"{outcome}: {message}"
        names = list(specs) or [self._folder.name]
        self._unmet += (Unmet(name, problem) for name in names)
        is_logged = self._earlier and any(unmet.problem == problem for unmet in self._earlier.unmet)
        if not is_logged:
            self._log(Entry("error", problem, details=details))


def _file_name(entry: StoredSpec) -> str:
    return Path(entry.path).name


def _replaces(new: StoredSpec, old: StoredSpec) -> bool:
    return new.name == old.name or _is_same(Path(new.path), Path(old.path)) or not (new.is_host or old.is_host)


def _is_same(first: Path, second: Path) -> bool:
    return os.path.realpath(first) == os.path.realpath(second)
