"""Legacy tables through python-iptables (libiptc), with the text of iptables-restore and -save as its language.

Every call forks: after TPROXY or REDIRECT was used for one family, the other family can't use them in the same process
(python-iptables 1.2.0; libxtables may end the process), and an ``exit`` in the library must not be ours.
"""

from __future__ import annotations

import os

from meshnet.kernel import netns
from meshnet.kernel.locks import acquire_lock
from meshnet.kernel.run import DEFAULT_TIMEOUT, pip_install_hint, start_fork
from meshnet.kernel.tasks import deferred_task, process_task
from meshnet.kernel.xtables import LOCK_WAIT, Xtables
from meshnet.model.errors import BusyError, ToolError, UnsupportedError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import NoReturn

    from meshnet.kernel.run import CommandResult
    from meshnet.kernel.tasks import Task
    from meshnet.model.cidr import Family

LOCK_PATH = "/run/xtables.lock"
"""What the tools lock when XTABLES_LOCKFILE says nothing else."""

REFUSED, BUSY, BROKEN = 101, 102, 103
"""Exit statuses of the child: the library or the kernel said no, the lock was taken, anything else. Above those with
which libxtables itself ends a process (enum xtables_exittype: 1 to 4), which would pass for an answer of ours."""


def unavailable_reason() -> str:
    """Why this backend can't be used here; empty when it can. Loads the library: half a second, once."""
    try:
        import iptc  # noqa: F401
    except ImportError as error:
        return f"python-iptables is not installed ({error}): {pip_install_hint('python-iptables')}"
    except Exception as error:  # its module level calls ldconfig and reads symbols of libraries that may be missing
        return f"python-iptables can't use libxtables, libip4tc and libip6tc here: {error}"
    return ""


class LegacyLibrary(Xtables):
    """``libiptc``: the same tables as iptables-legacy, without its programs.

    A restore takes the tools' own lock in the namespace that this process came up in, and none elsewhere.
    """

    __slots__ = ()

    def __init__(self) -> None:
        super().__init__("legacy")
        self.name = "libiptc"

    def begin_save(self, family: Family, counters: bool = False) -> Task[str]:
        """Start a ``save``, without comment lines. Only the tables that exist are opened: opening one creates it."""
        tables = self.existing_tables(family)
        if not tables:
            return deferred_task(str)

        def work() -> str:
            from meshnet.kernel import legacy_child

            return legacy_child.save(family, tables, counters)

        return start_in_child(work)

    def begin_restore(self, family: Family, text: str, *, test: bool = False) -> Task[str]:
        path = os.environ.get("XTABLES_LOCKFILE", LOCK_PATH) if netns.in_initial_namespace() else ""

        def work() -> str:
            from meshnet.kernel import legacy_child

            if path:
                # never closed: the lock goes with the child
                lock = os.open(path, os.O_RDONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
                acquire_lock(lock, LOCK_WAIT, f"somebody else holds the xtables lock {path}")
            legacy_child.restore(family, text, test=test)
            return ""

        return start_in_child(work)


def start_in_child(work: Callable[[], str]) -> Task[str]:
    """A child under way with ``work``; what that returns, or why it failed, comes back through memfds."""
    reason = unavailable_reason()
    if reason:
        raise UnsupportedError((reason,), hint="use --backend iptables-legacy")
    limit = DEFAULT_TIMEOUT + LOCK_WAIT
    child = start_fork("libiptc", lambda answer, chatter: _child(work, answer, chatter), timeout=limit)
    return process_task(child, _answered)


def _answered(ran: CommandResult) -> str:
    if ran.ok:
        return ran.out
    if ran.code == BUSY:
        raise BusyError(ran.out, hint="try again; lslocks")
    if ran.code == REFUSED:
        line, message, detail = ran.out.split("\n", 2)
        raise ToolError(message, detail=detail, line=int(line))
    how = f"by signal {-ran.code}" if ran.code < 0 else f"with status {ran.code}"
    raise ToolError(f"the libiptc child ended {how}", detail=ran.out + ran.err)


def _child(work: Callable[[], str], answer: int, chatter: int) -> NoReturn:
    """Never returns. libxtables prints rules to standard output and complaints to standard error: both are ours."""
    code, said = BROKEN, ""
    try:
        os.dup2(os.memfd_create("meshnet-printed"), 1)
        os.dup2(chatter, 2)
        said = work()
        code = 0
    except BusyError as error:
        code, said = BUSY, error.message
    except ToolError as error:
        code, said = REFUSED, f"{error.line}\n{error.message}\n{error.detail}"
    except BaseException as error:
        said = f"{type(error).__name__}: {error}\n"
    finally:
        rest = memoryview(said.encode())
        while rest:
            rest = rest[os.write(answer, rest) :]
        os._exit(code)
