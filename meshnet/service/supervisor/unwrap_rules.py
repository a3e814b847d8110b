"""The spec of one ``meshnet unwrap``: a return path that lasts as long as the command."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable
from pathlib import Path

from meshnet.core.kernel.netlink import events
from meshnet.core.kernel.netns import CURRENT_NAMESPACE, Namespace
from meshnet.core.model.host_spec import HostSpec
from meshnet.core.model.names import NFT_TABLE
from meshnet.core.model.value import replace
from meshnet.core.reconciler.session import BackendOption, Session
from meshnet.host import applied_specs, confirm, store
from meshnet.host.unwrap_specs import NAME as NAME
from meshnet.host.unwrap_specs import RETURN_PATH, is_from_unwrap, running_names
from meshnet.host.unwrap_specs import RUNNING as RUNNING
from meshnet.host.unwrap_specs import spec_name as spec_name
from meshnet.service.watch import event_filter
from meshnet.service.watch.readings import STORE, Interest, Readings, survey


class Rules:
    """A context manager that applies the spec in a namespace, and removes it again.

    ``marker`` is a socket whose name shows that the command is running. Unlike a lock file, it needs no writable
    /run, and commands in other containers that share the namespace see it too.
    """

    def __init__(self, namespace: Namespace, name: str, backend: BackendOption, log: Callable[[str], None]) -> None:
        self._namespace = namespace
        self._backend = backend
        self._log = log
        self._ref = CURRENT_NAMESPACE if namespace.is_current else namespace.fd_ref
        self._spec = HostSpec(name, routing=RETURN_PATH)
        self._stack = contextlib.ExitStack()
        self._nft_reader = event_filter.NftReader()
        self._interest = Interest()
        self._readings: Readings = {}
        self._is_stored = False
        self._is_damaged = False

    def __enter__(self) -> Rules:
        with contextlib.ExitStack() as stack:
            with self._namespace.entered():
                self.marker = stack.enter_context(socket.socket(socket.AF_UNIX))
                # The inode makes the name unique, so nobody can take it first.
                inode = Path(f"/proc/self/fd/{self.marker.fileno()}").stat().st_ino
                self.marker.bind(f"\0meshnet/{self._spec.name}/{inode}")
                self._nft_events = stack.enter_context(contextlib.closing(events.subscribe_to_nftables()))
            with Session(self._ref, self._backend) as session:
                self._apply(session)
                for notice in session.notices:
                    if notice.is_warning:
                        self._log(str(notice))
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        with self._stack, Session(self._ref, self._backend) as session:
            self.marker.close()
            before = store.read_store(self._namespace)
            kept = [entry for entry in before.specs if entry.name != self._spec.name]
            running = running_names()
            is_removed = self._is_stored and len(kept) == len(before.specs)
            # Rules that no store records may also be those of a command in another container.
            is_shared = self._spec.name in running or (not kept and bool(running))
            if not (is_removed or is_shared):
                before = replace(before, rule_ids=before.rule_ids | applied_specs.rule_ids(session.compile(self._spec)))
                applied_specs.Update(session, before, kept, gone=self._spec.name).apply()

    def needs_repair(self) -> bool:
        """Return whether another program may have changed the rules."""
        for event in self._nft_events.read():
            self._is_damaged |= self._nft_reader.cause(event, self._interest) is not None
        readings = self._read()
        self._is_damaged |= readings != self._readings
        self._readings = readings
        return self._is_damaged and bool(self._interest.names)

    def repair(self) -> None:
        """Restore the rules. If `meshnet remove` has removed them, they stay away."""
        with Session(self._ref, self._backend) as session:
            if self._is_stored and not self._is_in_store():
                self._log(f"warning: the spec {self._spec.name} was removed, so clients may get no replies; restart")
                self._interest = Interest()
                self._readings = {}
            elif self._apply(session):
                self._log("restored the rules")
        self._is_damaged = False

    def _apply(self, session: Session) -> bool:
        """Apply the spec, and remove those of killed commands. Return whether the rules changed."""
        confirm.require_none(self._namespace)
        update = applied_specs.add_specs(session, self._spec)
        running = running_names()
        kept = [entry for entry in update.kept if entry.name in running or not is_from_unwrap(entry)]
        if len(kept) < len(update.kept):
            update = applied_specs.Update(session, update.before, kept, update.new)
        changes = update.apply()
        self._is_stored = self._is_in_store()
        self._interest = Interest((self._spec.name,), session.backend, (NFT_TABLE,))
        self._nft_events.discard()
        self._readings = self._read()
        return not changes.empty

    def _is_in_store(self) -> bool:
        return any(entry.name == self._spec.name for entry in store.read_store(self._namespace).specs)

    def _read(self) -> Readings:
        return survey(self._namespace, self._interest, {}, lambda subject: subject != STORE)
