"""The libiptc backend: read and write legacy tables via python-iptables, in iptables-save format.

Every operation runs in a forked child, for two reasons. With python-iptables 1.2.0, one process cannot use TPROXY or
REDIRECT for both IPv4 and IPv6. libxtables may also call ``exit`` on errors.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import NoReturn

from meshnet.core.kernel import libc, netns
from meshnet.core.kernel.libiptc import legacy_child
from meshnet.core.kernel.netfilter.label_names import numbered_iptables
from meshnet.core.kernel.netfilter.xtables import LOCK_TIMEOUT_SECONDS, Xtables
from meshnet.core.kernel.process.locks import acquire_lock
from meshnet.core.kernel.process.run import DEFAULT_TIMEOUT, CommandResult, pip_install_hint, start_fork
from meshnet.core.kernel.process.tasks import Task, deferred_task, process_task
from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import BusyError, ToolError, UnsupportedError

LOCK_PATH = "/run/xtables.lock"
"""The lock file that the iptables tools use unless XTABLES_LOCKFILE is set."""

# Exit statuses of the child, chosen not to clash with those of libxtables (1 to 4, enum xtables_exittype).
EXIT_REJECTED = 101
EXIT_BUSY = 102
EXIT_CRASHED = 103


def unavailable_reason() -> str:
    """Return why this backend cannot be used, or "" if it can. The first call takes about half a second."""
    try:
        import iptc  # noqa: F401
    except ImportError as error:
        return f"python-iptables is not installed ({error}): {pip_install_hint('python-iptables')}"
    except Exception as error:  # importing it runs ldconfig and loads shared libraries that may be missing
        return f"python-iptables cannot load libxtables, libip4tc or libip6tc: {error}"
    return ""


class LegacyLibrary(Xtables):
    """Manages the same tables as iptables-legacy, using libiptc instead of the programs.

    Writing takes the host's xtables lock, unless this process has switched to another network namespace.
    """

    __slots__ = ()

    def __init__(self) -> None:
        super().__init__("legacy")
        self.name = "libiptc"

    def begin_save(self, family: Family, counters: bool = False) -> Task[str]:
        """Start reading the rules in the background. Missing tables are skipped, because opening one creates it."""
        tables = self.existing_tables(family)
        if not tables:
            return deferred_task(lambda: "")

        def operation() -> str:
            return numbered_iptables(legacy_child.save(family, tables, counters))

        return start_in_child(operation)

    def begin_restore(self, family: Family, text: str, *, test: bool = False) -> Task[str]:
        """Start applying iptables-restore input in the background. With ``test``, only validate it."""
        lock_path = os.environ.get("XTABLES_LOCKFILE", LOCK_PATH) if netns.in_initial_namespace() else ""

        def operation() -> str:
            if lock_path:
                # The lock is released when the child exits.
                lock = os.open(lock_path, os.O_RDONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
                acquire_lock(lock, LOCK_TIMEOUT_SECONDS, f"another process holds the xtables lock {lock_path}")
            legacy_child.restore(family, text, test=test)
            return ""

        return start_in_child(operation)


def start_in_child(operation: Callable[[], str]) -> Task[str]:
    """Run ``operation`` in a forked child. The task returns its result or raises its error.

    Raises UnsupportedError if python-iptables is unavailable.
    """
    reason = unavailable_reason()
    if reason:
        raise UnsupportedError((reason,), hint="use --backend iptables-legacy")
    timeout = DEFAULT_TIMEOUT + LOCK_TIMEOUT_SECONDS
    child = start_fork(
        "libiptc", lambda result_fd, stderr_fd: _child_main(operation, result_fd, stderr_fd), timeout=timeout
    )
    return process_task(child, _parse_child_result)


def _parse_child_result(result: CommandResult) -> str:
    """Return the child's output, or re-raise the error that it reported."""
    if result.ok:
        return result.out
    if result.code == EXIT_BUSY:
        raise BusyError(result.out, hint="try again, or run `lslocks` to see which process holds the lock")
    if result.code == EXIT_REJECTED:
        line, message, detail = result.out.split("\n", 2)
        raise ToolError(message, detail=detail, line=int(line))
    failure = f"was killed by signal {-result.code}" if result.code < 0 else f"failed with status {result.code}"
    raise ToolError(f"the libiptc child process {failure}", detail=result.out + result.err)


def _child_main(operation: Callable[[], str], result_fd: int, stderr_fd: int) -> NoReturn:
    """Run ``operation``, write its result or error to ``result_fd``, and exit.

    Stdout and stderr are redirected, because libxtables prints rules and errors to them.
    """
    code = EXIT_CRASHED
    output = ""
    try:
        os.dup2(libc.memfd_create("meshnet-printed"), 1)
        os.dup2(stderr_fd, 2)
        output = operation()
        code = 0
    except BusyError as error:
        code = EXIT_BUSY
        output = error.message
    except ToolError as error:
        code = EXIT_REJECTED
        output = f"{error.line}\n{error.message}\n{error.detail}"
    except BaseException as error:
        output = f"{type(error).__name__}: {error}\n"
    finally:
        unwritten = memoryview(output.encode())
        while unwritten:
            unwritten = unwritten[os.write(result_fd, unwritten) :]
        os._exit(code)
