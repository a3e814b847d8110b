"""Apply a container's specs again in the new network namespace that it gets when it restarts."""

from __future__ import annotations

import contextlib
import select
import time

from meshnet.core.kernel.engines import container_pid
from meshnet.core.kernel.netlink import events
from meshnet.core.kernel.netns import Namespace, namespace_ref, open_namespace
from meshnet.core.model.errors import NamespaceError
from meshnet.core.model.value import replace
from meshnet.core.reconciler.session import Session
from meshnet.host import store
from meshnet.host.reapply import combine
from meshnet.host.store_format import Stored, StoredSpec
from meshnet.proxy.runtime.signals import STOPS, read_requests
from meshnet.service.watch.log import Entry, Log
from meshnet.service.watch.schedule import FOLLOW_UP_SECONDS

IDLE_SECONDS = 300.0
"""A container without a network starts without an event."""


def await_container(name: str, signals: int) -> Namespace | None:
    """Return the container's namespace once it runs, or None if a signal stops the wait."""
    with contextlib.closing(events.subscribe_to_links()) as links:
        pauses = iter(FOLLOW_UP_SECONDS)
        while True:
            links.discard()
            with contextlib.suppress(NamespaceError):
                pid = container_pid(name)
                if not pid.is_on_host:
                    return open_namespace(namespace_ref(pid=pid))
            ready = select.select([signals, links.fd], [], [], next(pauses, IDLE_SECONDS))[0]
            if signals in ready and any(request in STOPS for request in read_requests(signals)):
                return None
            if ready:
                time.sleep(0.05)  # a start makes several events
                pauses = iter(FOLLOW_UP_SECONDS)


def carry_over(stored: Stored, namespace: Namespace, log: Log) -> None:
    """Apply the specs, unless somebody has already applied some to this namespace."""
    with Session(namespace.ref, stored.backend or "auto") as session:
        before = store.read_store(session.namespace)
        if stored.specs and not before.specs:
            entries = (StoredSpec(entry.spec, entry.path, replace(entry.facts, resolvers=())) for entry in stored.specs)
            combine(session, before, entries).apply()
            names = ", ".join(entry.name for entry in stored.specs)
            log(Entry("applied", f"applied {names} to {namespace.ref}", ["it started again"]))
