"""The process that rolls back an unconfirmed change in its own network namespace. ``confirm.py`` starts it."""

import contextlib
import os
import pickle
import signal
import sys
import syslog
import time
from typing import BinaryIO

from meshnet.core.kernel import debug
from meshnet.core.kernel.netns import CURRENT_NAMESPACE
from meshnet.core.kernel.process.own_modules import keep_own_modules
from meshnet.core.model.errors import BusyError, MeshnetError, StoreError
from meshnet.core.model.plan import Plan
from meshnet.core.reconciler.restorable import rollback_plan
from meshnet.core.reconciler.session import BackendOption, Session
from meshnet.host import applied_specs, confirm, store, store_format
from meshnet.host.reapply import combine
from meshnet.host.store_format import Stored

POLL_SECONDS = 0.1
MAX_ATTEMPTS = 20
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)


def main() -> None:
    job = pickle.load(sys.stdin.buffer)  # noqa: S301 (our parent's)
    previous, backend, adopting, seconds, record_fd, hold_fd = job
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    with contextlib.suppress(OSError):
        keep_own_modules()
    if os.fork():
        os._exit(0)
    null = os.open(os.devnull, os.O_RDWR)
    for stream in range(3):
        os.dup2(null, stream)
    os.set_inheritable(record_fd, False)
    os.read(hold_fd, 1)  # returns when the change is complete, or its process is dead
    with open(record_fd, "r+b", buffering=0) as record:
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and not confirm.read_lines(record):
            if signal.sigtimedwait(STOP_SIGNALS, POLL_SECONDS):
                break  # nobody else would roll back
        if not confirm.is_settled(record):
            _finish(record, previous, backend, adopting)


def _finish(record: BinaryIO, previous: confirm.Previous, backend: BackendOption, adopting: bool) -> None:
    result = []
    for _ in range(MAX_ATTEMPTS):
        try:
            with Session(CURRENT_NAMESPACE, backend, adopting=adopting) as session:
                confirm.decide(session.namespace, record, "expired")
                if confirm.is_settled(record):
                    return
                result = _roll_back_beside_others(session, previous) or _roll_back(
                    session, previous.plan, previous.store
                )
                confirm.record_path(session.namespace).unlink(missing_ok=True)
                break
        except MeshnetError as error:
            result = error.lines()
            time.sleep(1)
    decision = confirm.read_lines(record)[:1] or ["expired"]
    os.pwrite(record.fileno(), "".join(f"{line}\n" for line in (*decision, *result)).encode(errors="replace"), 0)
    syslog.openlog("meshnet")
    syslog.syslog(syslog.LOG_WARNING, f"a change was not confirmed: {' '.join(result)}")


def _roll_back_beside_others(session: Session, previous: confirm.Previous) -> list[str]:
    """Restore only the changed specs, because a unit or a reload may have changed the others since.

    Returns [] if there are no others, or if only the previous rules as a whole can be restored.
    """
    try:
        before = store_format.decode(previous.store) if previous.store else Stored()
        current = store.read_store(session.namespace)
        others = [entry for entry in current.specs if entry.name not in previous.names]
        has_unstored_rules = bool(previous.plan.backends) and not before.specs
        if not previous.names or has_unstored_rules or not others:
            return []
        restored = [entry for entry in before.specs if entry.name in previous.names]
        with Session(CURRENT_NAMESPACE, before.backend or current.backend or "auto", lock=False) as inner:
            combine(inner, current, (*others, *restored)).apply()
    except BusyError:
        raise
    except (MeshnetError, ValueError, store_format.NewerVersion) as error:  # regaining access matters more
        syslog.syslog(syslog.LOG_WARNING, f"meshnet: the rollback also undoes later changes to other specs: {error}")
        return []
    return [confirm.ROLLED_BACK]


def _roll_back(session: Session, previous: Plan, previous_specs: bytes | None) -> list[str]:
    plan, _ = rollback_plan(previous, session.installed_plan())
    try:
        try:
            session.apply_plan(plan, applied_specs.Replace(session, previous_specs))
        except StoreError as error:  # the rules matter more, and no spec is better than the rejected one
            session.apply_plan(plan, applied_specs.Replace(session, None))
            return [*error.lines(), "the previous rules are back, but their specs must be applied again"]
    except BusyError:
        raise
    except MeshnetError as error:  # the unconfirmed rules may be locking everybody out, so they can't stay
        applied_specs.remove_all(session)
        return [*error.lines(), "the previous rules no longer load, so all of meshnet's rules were removed"]
    with debug.suppress(MeshnetError):  # the rules are back, and the addresses expire by themselves
        applied_specs.active(session).revise_admitted()
    return [confirm.ROLLED_BACK]


if __name__ == "__main__":
    main()
