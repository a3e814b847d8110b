"""The spec of one ``meshnet unwrap``: a return path that lasts as long as the command."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from meshnet.checks.loopback_drops import guard_warnings
from meshnet.core.kernel.netlink import events
from meshnet.core.kernel.netns import CURRENT_NAMESPACE, Namespace
from meshnet.core.model.errors import ToolError
from meshnet.core.model.host_spec import HostSpec
from meshnet.core.model.names import NFT_TABLE
from meshnet.core.model.observed.application import Application
from meshnet.core.model.value import replace
from meshnet.core.reconciler.session import BackendOption, Session
from meshnet.host import applied_specs, confirm, store
from meshnet.host.locks import is_locked
from meshnet.host.unwrap_specs import NAME as NAME
from meshnet.host.unwrap_specs import RETURN_PATH, is_from_unwrap, running_names
from meshnet.host.unwrap_specs import RUNNING as RUNNING
from meshnet.host.unwrap_specs import spec_name as spec_name
from meshnet.service.supervisor.service import NotYet
from meshnet.service.supervisor.slow_step import SlowStep
from meshnet.service.watch import event_filter
from meshnet.service.watch.forked_job import run_apart
from meshnet.service.watch.readings import STORE, Interest, Readings, survey


class _Applied(NamedTuple):
    """The result of applying the spec, with the lines to log. ``interest`` is empty if the spec is not applied."""

    interest: Interest
    readings: Readings
    is_stored: bool = False
    lines: tuple[str, ...] = ()


class Rules:
    """A context manager that applies the spec in a namespace, and removes it again.

    A running supervisor must not wait for that. It passes ``may_wait=False``, and calls ``apply``, ``repair`` and
    ``remove``. These work in a child, and raise NotYet until it has ended.

    ``marker`` is a socket whose name shows that the command is running. Unlike a lock file, it needs no writable
    /run, and commands in other containers that share the namespace see it too.
    """

    def __init__(
        self,
        namespace: Namespace,
        name: str,
        backend: BackendOption,
        log: Callable[[str], None],
        *,
        may_wait: bool = True,
        applications: Sequence[Application] = (),
    ) -> None:
        self.namespace = namespace
        self._backend = backend
        self._log = log
        self._applications = applications
        self._may_wait = may_wait
        self._ref = CURRENT_NAMESPACE if namespace.is_current else namespace.fd_ref
        self._spec = HostSpec(name, routing=RETURN_PATH)
        self._stack = contextlib.ExitStack()
        self._nft_reader = event_filter.NftReader()
        self._child: SlowStep[_Applied] = SlowStep()
        self._applied = _Applied(Interest(), {})
        self._is_damaged = False
        self._is_leaving = False

    def __enter__(self) -> Rules:
        with contextlib.ExitStack() as stack:
            with self.namespace.entered():
                self.marker = stack.enter_context(socket.socket(socket.AF_UNIX))
                # The inode makes the name unique, so nobody can take it first.
                inode = Path(f"/proc/self/fd/{self.marker.fileno()}").stat().st_ino
                self.marker.bind(f"\0meshnet/{self._spec.name}/{inode}")
                self._nft_events = stack.enter_context(contextlib.closing(events.subscribe_to_nftables()))
            self._child.shared_sockets = [self._nft_events.fd]  # a child discards the events that it causes
            if self._may_wait:
                self._record(self._apply_first())
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        with self._stack:
            may_have_rules = self._is_applied or self._child.is_busy
            self._child.close()
            self.marker.close()
            if may_have_rules:
                self._remove()

    def serves(self, namespace: Namespace, name: str) -> bool:
        """Return whether these are the rules with that name in that namespace, and still apply."""
        return self._is_applied and (namespace.inode, name) == (self.namespace.inode, self._spec.name)

    def apply(self) -> None:
        if not self._is_applied:
            self._run(self._apply_first)

    def needs_repair(self) -> bool:
        """Return whether another program may have changed the rules."""
        if self._child.is_busy:
            return True
        interest = self._applied.interest
        for event in self._nft_events.read():
            self._is_damaged |= self._nft_reader.cause(event, interest) is not None
        self._is_damaged |= self._read(interest) != self._applied.readings
        return self._is_damaged and self._is_applied

    def repair(self) -> None:
        """Restore the rules. If `meshnet remove` has removed them, they stay away."""
        self._run(self._repair)
        self._is_damaged = False

    def remove(self) -> None:
        if self._child.is_busy and not self._is_leaving:
            self._run(self._repair)  # only waits for the child that is running
        self._is_leaving = True
        self.marker.close()
        if self._is_applied:
            self._run(self._remove)

    @property
    def _is_applied(self) -> bool:
        return bool(self._applied.interest.names)

    def _run(self, job: Callable[[], _Applied]) -> None:
        if not self._child.is_busy and is_locked(self.namespace):
            raise NotYet
        self._record(self._child.result(job))

    def _record(self, applied: _Applied) -> None:
        self._applied = applied
        for line in applied.lines:
            self._log(line)

    def _apply_first(self) -> _Applied:
        with Session(self._ref, self._backend) as session:
            self._apply(session)
            applied = self._describe(session)
            lines = [str(notice) for notice in session.notices if notice.is_warning]
        try:
            warnings = run_apart(partial(guard_warnings, self.namespace, self._applications))  # keeps workers small
        except ToolError as error:
            warnings = [f"cannot check the rules against spoofing: {error.message}"]
        lines += (f"warning: {warning}" for warning in warnings)
        return applied._replace(lines=tuple(lines))

    def _repair(self) -> _Applied:
        with Session(self._ref, self._backend) as session:
            if self._applied.is_stored and not self._is_in_store():
                line = f"warning: the spec {self._spec.name} was removed, so clients may get no replies; restart"
                return _Applied(Interest(), {}, lines=(line,))
            has_changed = self._apply(session)
            return self._describe(session)._replace(lines=("restored the rules",) if has_changed else ())

    def _remove(self) -> _Applied:
        with Session(self._ref, self._backend) as session:
            before = store.read_store(self.namespace)
            kept = [entry for entry in before.specs if entry.name != self._spec.name]
            running = running_names()
            is_removed = self._applied.is_stored and len(kept) == len(before.specs)
            # Rules that no store records may also be those of a command in another container.
            is_shared = self._spec.name in running or (not kept and bool(running))
            if not (is_removed or is_shared):
                before = replace(before, rule_ids=before.rule_ids | applied_specs.rule_ids(session.compile(self._spec)))
                applied_specs.Update(session, before, kept, gone=self._spec.name).apply()
        return _Applied(Interest(), {})

    def _apply(self, session: Session) -> bool:
        """Apply the spec, and remove those of killed commands. Return whether the rules changed."""
        confirm.require_none(self.namespace)
        update = applied_specs.add_specs(session, self._spec)
        running = running_names()
        kept = [entry for entry in update.kept if entry.name in running or not is_from_unwrap(entry)]
        if len(kept) < len(update.kept):
            update = applied_specs.Update(session, update.before, kept, update.new)
        changes = update.apply()
        self._nft_events.discard()
        return not changes.empty

    def _describe(self, session: Session) -> _Applied:
        interest = Interest((self._spec.name,), session.backend, (NFT_TABLE,))
        return _Applied(interest, self._read(interest), self._is_in_store())

    def _is_in_store(self) -> bool:
        return any(entry.name == self._spec.name for entry in store.read_store(self.namespace).specs)

    def _read(self, interest: Interest) -> Readings:
        return survey(self.namespace, interest, {}, lambda subject: subject != STORE)
