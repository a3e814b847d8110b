"""Roll a change back unless it is confirmed in time.

A watchdog (``confirm_watchdog.py``) holds the previous state, and a lock on a record file for as long as it lives.
The record's first line is the decision, which is only written under the namespace's lock. The watchdog adds the result.

The previous state is the plan and the specs. The record is in /run/meshnet, and because it holds the one decision, a
confirmation and a rollback exclude each other. Beside other specs, a rollback compiles the previous specs again.

A rollback keeps what the service or a list reload has meanwhile changed in another spec, unless the two conflict.
"""

import contextlib
import fcntl
import os
import pickle
import subprocess
import sys
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import BinaryIO, Literal, NamedTuple

from meshnet.core.kernel import debug, systemd
from meshnet.core.kernel.netns import Namespace
from meshnet.core.kernel.process.locks import LOCK_DIRECTORIES, acquire_lock
from meshnet.core.kernel.process.run import find_program
from meshnet.core.model.errors import BusyError, ToolError, UnsupportedError, describe_error
from meshnet.core.model.plan import Plan
from meshnet.core.reconciler.restorable import rollback_plan
from meshnet.core.reconciler.session import Session
from meshnet.host.probe_counts import store_for_rollback

Decision = Literal["confirmed", "removed", "rejected", "expired"]
WITHOUT_ROLLBACK = ("confirmed", "removed")
ROLLED_BACK = "rolled back"
START_TIMEOUT_SECONDS = 30
ROLLBACK_TIMEOUT_SECONDS = 300


class Previous(NamedTuple):
    """The rules and the store before a change to the specs with these ``names``."""

    plan: Plan
    store: bytes | None
    names: frozenset[str]


def record_path(namespace: Namespace) -> Path:
    return Path(LOCK_DIRECTORIES[0], f"unconfirmed.{namespace.device}.{namespace.inode}")


def open_record(namespace: Namespace) -> BinaryIO | None:
    """Return the record of the change that the namespace's watchdog waits for, or None if there is none."""
    try:
        record = record_path(namespace).open("r+b", buffering=0)
    except (FileNotFoundError, NotADirectoryError, PermissionError):  # only root can start a watchdog
        return None
    if is_watched(record):
        return record
    record.close()
    return None


def is_watched(record: BinaryIO) -> bool:
    try:
        fcntl.flock(record, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    fcntl.flock(record, fcntl.LOCK_UN)
    return False


def read_lines(record: BinaryIO) -> list[str]:
    return os.pread(record.fileno(), 1 << 16, 0).decode(errors="replace").splitlines()


def is_settled(record: BinaryIO) -> bool:
    """Return whether it has been decided that there is nothing to roll back."""
    return any(line in WITHOUT_ROLLBACK for line in read_lines(record))


def decide(namespace: Namespace, record: BinaryIO, decision: Decision) -> bool:
    """Record a decision unless there is one already, and return whether it stands. Needs the namespace's lock."""
    if not read_lines(record):
        record.write(f"{decision}\n".encode())
        if decision in WITHOUT_ROLLBACK:
            record_path(namespace).unlink(missing_ok=True)
    return read_lines(record)[0] == decision


def await_result(record: BinaryIO) -> bool:
    """Wait for the watchdog to end. Return True if the change stays, and False if it is gone."""
    acquire_lock(record.fileno(), ROLLBACK_TIMEOUT_SECONDS, "the rollback is still running")
    fcntl.flock(record, fcntl.LOCK_UN)
    decision, *result = read_lines(record) or [""]
    if decision not in WITHOUT_ROLLBACK and result != [ROLLED_BACK]:
        raise ToolError(
            "the unconfirmed change could not be rolled back",
            hint="run `meshnet diff` to see the current state, then run apply or remove",
            detail="\n".join(result) or "the process that watched it was killed",
        )
    return decision == "confirmed"


def require_none(namespace: Namespace) -> None:
    if record := open_record(namespace):
        record.close()
        raise BusyError(
            f"an earlier change to {namespace.ref} is waiting for confirmation",
            hint="keep it with `meshnet confirm`, or undo it with `meshnet confirm --reject`",
        )


def cancel_rollback(session: Session) -> None:
    """Keep a watchdog from bringing back rules after their removal."""
    if record := open_record(session.namespace):
        with record:
            if decide(session.namespace, record, "removed"):
                session.note("the rollback of the unconfirmed change was cancelled")


@contextlib.contextmanager
def rollback_unless_confirmed(session: Session, seconds: float, names: Collection[str] = ()) -> Iterator[list[str]]:
    """Watch the changes made in the block, and yield warnings. The time starts when the block or this process ends.

    If the block changes only the specs with these ``names``, a rollback keeps later changes to the others.
    """
    if session.lock_warning:
        raise UnsupportedError([f"cannot wait for a confirmation while {session.lock_warning}"])
    previous = session.installed_plan()
    previous_specs = store_for_rollback(session.namespace)
    _, losses = rollback_plan(previous, Plan())
    warnings = [f"a rollback cannot restore {loss}" for loss in dict.fromkeys(losses)]
    path = record_path(session.namespace)
    path.unlink(missing_ok=True)  # left by a watchdog that was killed
    hold_read, hold_write = os.pipe()
    with path.open("x+b", buffering=0) as record, open(hold_read, "rb"), open(hold_write, "wb"):
        fcntl.flock(record, fcntl.LOCK_EX)
        before = Previous(previous, previous_specs, frozenset(names))
        job = (before, session.backend, session.kernel.adopting, seconds, record.fileno(), hold_read)
        try:
            yield warnings + _start_watchdog(pickle.dumps(job), (record.fileno(), hold_read))
        except BaseException:
            if session.installed_plan() == previous:
                decide(session.namespace, record, "removed")
            raise


def _start_watchdog(job: bytes, fds: tuple[int, ...]) -> list[str]:
    """Start the watchdog in this thread's network namespace, and outside the login session's cgroup."""
    command = [sys.executable, "-P", "-m", "meshnet.host.confirm_watchdog"]
    warnings = []
    if systemd.is_booted():
        scope = [find_program("systemd-run") or "systemd-run", "--scope", "--quiet", "--collect"]
        problem = _launch([*scope, "--description=Rollback of an unconfirmed meshnet change", *command], job, fds)
        if not problem:
            return []
        warnings.append(f"the rollback will not happen if systemd kills this session's processes: {problem}")
    if problem := _launch(command, job, fds):
        raise ToolError("cannot start the process that would roll back, so nothing was changed", detail=problem)
    return warnings


def _launch(command: list[str], job: bytes, fds: tuple[int, ...]) -> str:
    """Run a command that exits once the watchdog is ready. Return why it failed, or ""."""
    debug.log_program(command)
    try:
        result = subprocess.run(
            command,
            input=job,
            capture_output=True,
            pass_fds=fds,
            start_new_session=True,
            cwd="/",
            env=os.environ | {"PYTHONPATH": os.pathsep.join(str(Path(entry).absolute()) for entry in sys.path)},
            timeout=START_TIMEOUT_SECONDS,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return describe_error(error)
    if result.returncode == 0:
        return ""
    return result.stderr.decode(errors="replace").strip() or f"exit code {result.returncode}"
