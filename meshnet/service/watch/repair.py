"""Check a namespace against its stored specs, and repair it. This runs in a process of its own."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, field

from meshnet.checks.other_rules import Reading
from meshnet.core.kernel.container_senders import look_up_senders
from meshnet.core.kernel.host_facts import vpn_marks
from meshnet.core.kernel.netfilter.nft_outline import read_outlines
from meshnet.core.kernel.netlink.events import Subscription
from meshnet.core.kernel.netns import Namespace
from meshnet.core.kernel.process.locks import NamespaceLock
from meshnet.core.model.errors import MeshnetError, ToolError, describe_error
from meshnet.core.model.names import NFT_TABLE
from meshnet.core.model.observed.containers import NamedSender
from meshnet.core.model.plan import ChangeSet
from meshnet.core.model.value import replace
from meshnet.core.reconciler.session import Session
from meshnet.host import store
from meshnet.host.reapply import Apply, Restore, combine
from meshnet.host.store_format import Stored, StoredSpec
from meshnet.host.user_files import is_unchanged
from meshnet.service.watch import list_files
from meshnet.service.watch.emptied_lists import keeping
from meshnet.service.watch.escapes import Unchecked, can_escape, end_escapes
from meshnet.service.watch.forked_job import Failed
from meshnet.service.watch.log import Entry, Log, count
from meshnet.service.watch.readings import (
    CONTAINER_LINKS,
    DOCKER,
    STORE,
    VALID_MARK,
    VALID_MARK_SYSCTL,
    Interest,
    Readings,
    list_subject,
    store_signature,
    survey,
)
from meshnet.service.watch.schedule import MAX_CAUSES
from meshnet.service.watch.valid_mark import restore_valid_mark


@dataclass(slots=True)
class State:
    """What one check leaves for the next.

    ``readings`` are those that the rules were last checked with. ``list_states`` are those in which the list files were
    last read. ``reported`` keeps a lasting problem from being logged again.
    ``containers`` is the engines' last answer, which holds until a link changes. Without it, they are asked again.
    """

    interest: Interest = field(default_factory=Interest)
    readings: Readings = field(default_factory=dict)
    reported: set[str] = field(default_factory=set)
    list_states: dict[str, object] = field(default_factory=dict)
    containers: tuple[NamedSender, ...] = ()
    unchecked: Unchecked | None = None
    was_valid_mark_off: bool = False
    neighbours: frozenset[object] | None = None  # other programs' tables, and the marks of VPNs


@dataclass(slots=True)
class RepairResult:
    """The result of one check and any repair.

    ``is_undone``: the rules were wrong again right after the repair. ``found_store``: its signature before.

    ``has_unloaded_lists``: a list failed to load for a reason that can pass while its file stays the same.
    """

    state: State
    is_repaired: bool = False
    is_undone: bool = False
    has_failed: bool = False
    found_store: object = None
    has_unloaded_lists: bool = False


class Check:
    """One comparison of a namespace with its stored specs, with the repair and the reloads of lists that it needs."""

    def __init__(
        self,
        namespace: Namespace,
        last: State,
        causes: list[str],
        log: Log,
        nft_events: Subscription | None,
        apply: Apply,
    ) -> None:
        self._apply = apply
        self._namespace = namespace
        self._last = last
        self._causes = causes
        self._log = log
        self._nft_events = nft_events
        self._state = State(last.interest, dict(last.readings), list_states=dict(last.list_states))
        self._state.unchecked = last.unchecked
        self._state.was_valid_mark_off = last.was_valid_mark_off
        self._state.neighbours = last.neighbours
        self._outcome = RepairResult(self._state)
        self._lock = NamespaceLock(namespace)

    def run(self) -> RepairResult:
        try:
            self._run()
            self._end_escapes()
            self._check_new_neighbours()
        except (MeshnetError, OSError) as error:
            self._outcome.has_failed = True
            failure = Failed.of(error)
            message = f"cannot keep the specs applied: {failure.message}"
            self._report(Entry("error", message, self._causes, failure.details))
            self._forget_own_changes()  # a rollback is no reason to try again at once
        return self._outcome

    def _run(self) -> None:
        with self._lock:  # also waits for an apply that is under way
            if not self._last.readings or store_signature(self._namespace) == self._last.readings.get(STORE):
                self._repair()
                return
        # After an apply, there is rarely anything to repair, and the next apply shouldn't have to wait.
        if not self._is_in_sync():
            with self._lock:
                self._repair()

    def _end_escapes(self) -> None:
        """Reset the connections that opened while the rules were missing."""
        # A reload or an ``unwrap`` may have restored the rules first, which shows as a new store.
        has_new_store = self._outcome.found_store != self._last.readings.get(STORE)
        if self._outcome.is_undone or not (self._outcome.is_repaired or has_new_store):
            return
        try:
            stored = store.read_store(self._namespace)
            if not can_escape(stored):
                self._state.unchecked = None
                return
            with self._session(stored) as session:
                update = Restore(session, stored, stored.specs)
                self._state.unchecked, ended = end_escapes(update, self._last.unchecked)
        except (MeshnetError, OSError) as error:
            self._report(Entry("warning", f"connections that open during a flush may stay: {describe_error(error)}"))
            return
        if ended:
            self._log(Entry("warning", f"reset {count(ended, 'connection')} that passed while the rules were missing"))

    def _check_new_neighbours(self) -> None:
        """Name the rules of a new VPN or firewall that drop the packets on lo. That is too slow for every check."""
        try:
            with self._namespace.entered():
                tables = [table for table in read_outlines() if not table.name.startswith(NFT_TABLE)]
                neighbours = frozenset((*vpn_marks(), *((table.family, table.name) for table in tables)))
            self._state.neighbours = neighbours
            if self._last.neighbours is None or neighbours <= self._last.neighbours or self._outcome.is_undone:
                return
            stored = store.read_store(self._namespace)
            if not stored.specs:
                return
            with self._session(stored) as session:
                combined = Restore(session, stored, stored.specs).combined.as_new()
                for blocked in Reading(session).blocked(combined):
                    self._report(Entry("warning", str(blocked)))
        except (MeshnetError, OSError) as error:
            self._report(Entry("warning", f"cannot check the rules against spoofing: {describe_error(error)}"))

    def _is_in_sync(self) -> bool:
        """Return whether nothing needs a repair, without taking the lock."""
        try:
            stored = self._read()
            if not stored.specs:
                return True
            if any(self._with_list(stored.specs, path) for path in self._unread_lists()):
                return False
            with self._session(stored) as session:
                update = Restore(session, stored, stored.specs)
                self._restore_sysctl(update)
                return update.changes().empty and not update.misses_log_reader()
        except MeshnetError:
            return False

    def _repair(self) -> None:
        stored = self._read()
        if not stored.specs:  # any rules are not ours to keep, as in a pod or during a drain
            return
        adds_log_rules = False
        with self._session(stored) as session:
            update = Restore(session, stored, stored.specs)
            if not update.changes().empty:
                self._restore(update)
            elif update.misses_log_reader():
                adds_log_rules = True
                update.repair()
            self._restore_sysctl(update)
            self._report_warnings(session)
            reloaded = self._reload_lists(session, update)
            self._state.readings[STORE] = store_signature(self._namespace)
        if self._outcome.is_repaired or adds_log_rules or reloaded is not update:
            # Another program's change can hide among our own, so look once more.
            self._forget_own_changes()
            self._outcome.is_undone = not self._matches(reloaded.after, reloaded.kept)

    def _restore(self, update: Restore) -> None:
        causes = list(dict.fromkeys([*self._causes, *self._late_causes()]))[:MAX_CAUSES]
        if not (changes := update.repair()).empty:
            self._outcome.is_repaired = True
            message = f"restored {', '.join(self._state.interest.names)} with {_size(changes)}"
            self._log(Entry("repaired", message, causes, changes.differences))

    def _restore_sysctl(self, update: Restore) -> None:
        state = self._state
        is_on = state.readings.get(VALID_MARK)
        if is_on is False:
            state.was_valid_mark_off = True
        try:
            if is_on and state.was_valid_mark_off and restore_valid_mark(update.combined):
                state.readings[VALID_MARK] = False
                self._log(Entry("repaired", f"set {VALID_MARK_SYSCTL} back to 0", ["another program turned it on"]))
        except ToolError as error:  # /proc/sys is read-only in most containers
            self._report(Entry("warning", error.message))

    def _late_causes(self) -> Iterator[str]:
        """Name each reading that has changed by now. The loop can't see what changes and is repaired in one check."""
        last = self._last.readings
        readings = survey(self._namespace, self._state.interest, last, lambda subject: subject in last)
        for subject, reading in readings.items():
            if reading not in (last[subject], list_files.Unfinished.RECENT):
                yield subject.cause

    def _matches(self, stored: Stored, entries: tuple[StoredSpec, ...]) -> bool:
        with self._session(stored) as session:
            return Restore(session, stored, entries).changes().empty

    def _read(self) -> Stored:
        """Take all readings before the rules are read, so that no change falls in between."""
        if self._nft_events:
            self._nft_events.discard()
        signature = store_signature(self._namespace)
        self._outcome.found_store = signature
        self._state.readings[STORE] = signature
        stored = store.read_store(self._namespace)
        interest = Interest.of(stored)
        self._state.interest = interest
        self._state.readings = survey(self._namespace, interest, self._last.readings, lambda _: True)
        self._state.readings[STORE] = signature
        known = self._last.list_states if signature == self._last.readings.get(STORE) else {}
        self._state.containers = self._containers() if interest.containers else ()
        self._state.list_states = {path: known[path] for path in interest.lists if path in known}
        return stored

    def _containers(self) -> tuple[NamedSender, ...]:
        """Return the containers. The engines are asked only after a change, so that a repair needn't wait for them."""
        last = self._last.readings
        now = self._state.readings
        subjects = (STORE, CONTAINER_LINKS, DOCKER)
        if self._last.containers and all(last.get(subject) == now.get(subject) for subject in subjects):
            return self._last.containers
        with self._namespace.entered():
            return look_up_senders(self._state.interest.containers)

    @contextlib.contextmanager
    def _session(self, stored: Stored) -> Iterator[Session]:
        with Session(self._namespace.fd_ref, stored.backend or "auto", lock=False) as session:
            session.facts = replace(session.facts, containers=self._state.containers)
            yield session

    def _forget_own_changes(self) -> None:
        if self._nft_events:
            self._nft_events.discard()
        self._state.readings |= survey(self._namespace, self._state.interest, {}, lambda subject: subject.is_own)

    def _reload_lists(self, session: Session, update: Restore) -> Restore:
        """Load each changed list on its own, so that a bad one doesn't hold back the others."""
        for path in self._unread_lists():
            entries: tuple[StoredSpec, ...] = ()
            try:
                if entries := self._with_list(update.kept, path):
                    update = self._reload(session, update, entries, path)
            except (MeshnetError, OSError) as error:
                self._report(
                    keeping(path, error if isinstance(error, MeshnetError) else ToolError(describe_error(error)))
                )
                if entries or _may_pass(error):
                    del self._state.list_states[path]
                    self._outcome.has_unloaded_lists = True
        return update

    def _reload(self, session: Session, update: Restore, entries: tuple[StoredSpec, ...], path: str) -> Restore:
        names = [new.name for new, old in zip(entries, update.kept, strict=True) if new is not old]
        reloaded = combine(session, update.before, entries, names)
        changes = self._apply(reloaded)
        size = list_files.describe_names(update.kept, entries, path) or _size(changes)
        self._log(Entry("applied", f"reloaded {path} with {size}", ["the file changed"]))
        self._report_warnings(session)
        return reloaded

    def _unread_lists(self) -> list[str]:
        known = self._state.list_states
        current = self._state.readings
        paths = self._state.interest.lists
        return [path for path in paths if path not in known or known[path] != current.get(list_subject(path))]

    def _with_list(self, entries: tuple[StoredSpec, ...], path: str) -> tuple[StoredSpec, ...]:
        """Return the entries with a list's current content, or () if they have it."""
        state = self._state.readings.get(list_subject(path))
        self._state.list_states[path] = state
        if all(is_unchanged(file, path) for file in list_files.uses(entries, path)):
            return ()
        changed = entries
        for of_domains in {file.of_domains for file in list_files.uses(entries, path)}:
            content = list_files.read_finished(path, state, of_domains=of_domains)
            if content is None:
                return ()
            changed = tuple(list_files.with_list(entry, path, content) for entry in changed)
        return () if changed == entries else changed

    def _report_warnings(self, session: Session) -> None:
        for notice in session.notices:
            if notice.is_warning:
                self._report(Entry("warning", notice.text))

    def _report(self, entry: Entry) -> None:
        if entry.message not in self._last.reported | self._state.reported:
            self._log(entry)
        self._state.reported.add(entry.message)


def _may_pass(error: Exception) -> bool:
    """Return whether reading a list can succeed later, although its file stays the same."""
    cause = error if isinstance(error, OSError) else error.__cause__
    return isinstance(cause, OSError) and not isinstance(cause, FileNotFoundError | IsADirectoryError)


def _size(changes: ChangeSet) -> str:
    return count(len(changes.differences), "change")


Outcome = RepairResult  # deprecated
