"""The only place that starts processes: bounded in time, without a shell, without threads, without dead-locks.

``posix_spawn`` and not ``subprocess``: importing that module costs as much as the bare interpreter. And in this room
``posix``, the module in C, and not ``os`` around it, which costs a tenth of that. All three standard streams of a child
are memfds: it can write tens of megabytes before anybody reads, so that no pipe fills up while the other one is waited
on, and the child runs in the network namespace of the thread that started it.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # ``signal`` itself brings ``enum`` along
import posix
import select
import sys
import time

from meshnet.model.errors import MissingToolError, ToolError
from meshnet.model.value import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from typing import NoReturn

DEFAULT_TIMEOUT = 30.0
"""Seconds. A restore of 20,000 rules takes less than one; whatever takes 30 is waiting for somebody."""

SBIN = ("/usr/local/sbin", "/usr/sbin", "/sbin")
"""Minimal containers and cron have no sbin in PATH, and that is where all of these tools live."""

DEFAULT_SIGNALS = (_signal.SIGPIPE, _signal.SIGTERM, _signal.SIGXFSZ)
"""Signals that end a tool even if this process ignores them. Python ignores SIGPIPE and SIGXFSZ.

SIGINT and SIGHUP aren't here: a shell ignores SIGINT for a command in the background, and nohup ignores SIGHUP. If a
tool didn't, Ctrl-C would end a restore half-way while meshnet went on.
"""

PACKAGES = {"nft": "nftables", "ip": "iproute2", "ss": "iproute2", "conntrack": "conntrack", "modprobe": "kmod"}
"""Debian's name for the package, where it isn't that of the program."""


@value
class CommandResult:
    """A process that ended. ``code`` is its exit status, or minus the signal that ended it."""

    argv: tuple[str, ...]
    code: int
    out: str
    err: str

    @property
    def ok(self) -> bool:
        return self.code == 0


_BORN_WITH: dict[str, str] = {}


def environment() -> Mapping[str, str]:
    """This process's variables. Whoever has ``os`` changes them there, and ``posix`` isn't told."""
    if "os" in sys.modules:
        return sys.modules["os"].environ  # type: ignore[no-any-return]
    if not _BORN_WITH:
        encoding = sys.getfilesystemencoding()
        for name, text in posix.environ.items():
            _BORN_WITH[name.decode(encoding, "surrogateescape")] = text.decode(encoding, "surrogateescape")
    return _BORN_WITH


def find_program(program: str) -> str | None:
    """The path of a program in PATH and the sbin directories; None when it is not installed."""
    if "/" in program:
        return program if _executable(program) else None
    for folder in (*environment().get("PATH", "/bin:/usr/bin").split(":"), *SBIN):
        path = f"{folder or '.'}/{program}"
        if _executable(path):
            return path
    return None


class SignalsBlocked:
    """Hold signals back until the end of a ``with`` block.

    Python can raise KeyboardInterrupt after any step, also after a process was started and before its pid is stored.
    Nothing could end that process then.
    """

    __slots__ = ("_before",)

    def __enter__(self) -> None:
        self._before = _signal.pthread_sigmask(_signal.SIG_BLOCK, ())
        try:
            _signal.pthread_sigmask(_signal.SIG_BLOCK, _signal.valid_signals())
        except BaseException:  # from the handler of a signal that came just before
            _signal.pthread_sigmask(_signal.SIG_SETMASK, self._before)
            raise

    def __exit__(self, *_: object) -> None:
        _signal.pthread_sigmask(_signal.SIG_SETMASK, self._before)


def run(
    argv: Sequence[str],
    *,
    text: str = "",
    timeout: float = DEFAULT_TIMEOUT,
    env: Mapping[str, str] | None = None,
    keep_fds: Sequence[int] = (),
) -> CommandResult:
    """Run a program to its end; a non-zero exit status is an answer, not an exception.

    ``text`` is its standard input, ``timeout`` is in seconds, ``env`` is added to the environment (LC_ALL is C),
    ``keep_fds`` are inherited under their own numbers. MissingToolError when it is not installed, ToolError when it
    can't be started or was killed at the bound.
    """
    create = _spawn(argv, env, keep_fds)
    process = ChildProcess(argv, timeout)
    try:
        return process.launch(create, text).wait()
    finally:
        process.stop()


def start(
    argv: Sequence[str],
    *,
    text: str = "",
    timeout: float = DEFAULT_TIMEOUT,
    env: Mapping[str, str] | None = None,
    keep_fds: Sequence[int] = (),
) -> ChildProcess:
    """Start a program and return at once, so that two can run side by side. Arguments and errors as for ``run``."""
    create = _spawn(argv, env, keep_fds)
    return ChildProcess(argv, timeout).launch(create, text)


def start_fork(name: str, work: Callable[[int, int], NoReturn], *, timeout: float) -> ChildProcess:
    """Run ``work`` in a copy of this process; it gets the descriptors that become ``Ran.out`` and ``Ran.err``."""

    def create(streams: Sequence[int]) -> int:
        pid = posix.fork()
        if pid == 0:
            try:
                _signal.pthread_sigmask(_signal.SIG_SETMASK, ())
                work(streams[1], streams[2])
            finally:
                posix._exit(1)  # an exception must not go on here: this would be a second meshnet
        return pid

    return ChildProcess((name,), timeout).launch(create)


class ChildProcess:
    """A process under way. Call ``wait`` once, or use it as a context manager, which kills it if it still runs."""

    __slots__ = ("_deadline", "_pid", "_pidfd", "_streams", "_timeout", "argv")

    def __init__(self, argv: Sequence[str], timeout: float) -> None:
        self._pid, self._pidfd = 0, -1
        self._streams: list[int] = []
        self._timeout = timeout
        self._deadline = time.monotonic() + timeout
        self.argv = tuple(argv)

    def launch(self, create: Callable[[Sequence[int]], int], text: str = "") -> ChildProcess:
        """Call ``create`` with the descriptors of the three standard streams; it returns the new process's pid."""
        try:
            with SignalsBlocked():
                for name in ("stdin", "stdout", "stderr"):
                    self._streams.append(_memory_file(name))
                _fill(self._streams[0], text)
                self._pid = create(self._streams)
                self._pidfd = posix.pidfd_open(self._pid)
        except ProcessLookupError as error:
            self._pid = 0
            self.stop()
            raise _lost(self.argv[0]) from error
        except OSError as error:
            self.stop()
            raise ToolError(
                f"can't watch {self.argv[0]}: {error.strerror}", hint="meshnet needs Linux 5.3 or later"
            ) from error
        except BaseException:
            self.stop()
            raise
        return self

    def wait(self) -> CommandResult:
        """Wait until the process ends. ToolError when it took longer than its timeout, and was killed.

        Ctrl-C, or any other exception here, kills it as well.
        """
        try:
            if not self._ended(self._deadline - time.monotonic()):
                raise ToolError(f"{self.argv[0]} did not end within {self._timeout:g} s and was killed")
            code = self._reap()
            return CommandResult(self.argv, code, _content(self._streams[1]), _content(self._streams[2]))
        except BaseException as error:
            error.add_note(f"while waiting for {self.argv[0]}")
            raise
        finally:
            self.stop()

    def stop(self) -> None:
        """Kill what still runs, reap it, and close everything. Does nothing the second time."""
        if not self._streams:
            return
        with SignalsBlocked():
            try:
                if self._pid:
                    posix.kill(self._pid, _signal.SIGKILL)
                    if self._pidfd < 0 or self._ended(5.0):  # a child in an uninterruptible wait can't be reaped
                        self._reap()
            except (ProcessLookupError, ToolError):
                pass  # SIGCHLD is ignored, and the kernel has reaped it
            finally:
                _close([fd for fd in (self._pidfd, *self._streams) if fd >= 0])
                self._pid, self._pidfd, self._streams = 0, -1, []

    def __enter__(self) -> ChildProcess:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _ended(self, seconds: float) -> bool:
        poll = select.poll()
        poll.register(self._pidfd, select.POLLIN)
        return bool(poll.poll(max(0, int(seconds * 1000))))

    def _reap(self) -> int:
        with SignalsBlocked():
            pid, self._pid = self._pid, 0  # the kernel may give the number to another process from now on
            try:
                return posix.waitstatus_to_exitcode(posix.waitpid(pid, 0)[1])
            except ChildProcessError as error:
                raise _lost(self.argv[0]) from error


def debian_package(program: str) -> str:
    """Debian's package that has a program."""
    name = program.rpartition("/")[2]
    if name.startswith(("iptables", "ip6tables", "xtables")):
        return "iptables"
    return PACKAGES.get(name, name)


def install_hint(program: str) -> str:
    """How to install a program here: as a command on Debian, whose names of packages meshnet knows."""
    return f"apt-get install {debian_package(program)}" if find_program("apt-get") else f"install {program}"


def pip_install_hint(package: str) -> str:
    """The command that installs a Python package for this interpreter, whether meshnet is a checkout or a wheel."""
    return f"{sys.executable} -m pip install {package}"


def _spawn(
    argv: Sequence[str], env: Mapping[str, str] | None, keep_fds: Sequence[int]
) -> Callable[[Sequence[int]], int]:
    """Return what starts a program on given standard streams. MissingToolError."""
    path = find_program(argv[0])
    if path is None:
        raise MissingToolError(f"{argv[0]} is not installed", hint=install_hint(argv[0]))

    def create(streams: Sequence[int]) -> int:
        actions = [(posix.POSIX_SPAWN_DUP2, stream, number) for number, stream in enumerate(streams)]
        # a dup2 onto itself takes close-on-exec off, in the child only (posix_spawn_file_actions_adddup2(3))
        actions += [(posix.POSIX_SPAWN_DUP2, fd, fd) for fd in keep_fds]
        variables = {**environment(), "LC_ALL": "C", **(env or {})}
        try:
            return posix.posix_spawn(
                path, list(argv), variables, file_actions=actions, setsigmask=(), setsigdef=DEFAULT_SIGNALS
            )
        except OSError as error:
            raise ToolError(f"can't start {path}: {error.strerror}") from error

    return create


def _executable(path: str) -> bool:
    return posix.access(path, posix.X_OK) and not posix.access(f"{path}/", posix.F_OK)  # which only a folder has


def _memory_file(name: str) -> int:
    fd = posix.memfd_create(f"meshnet-{name}")
    if fd > 2:
        return fd
    # Started with standard streams closed (some daemons do): the memfd got number 0, 1 or 2, and laying out the
    # child's streams would overwrite one with another.
    low = [fd]
    try:
        while low[-1] <= 2:
            low.append(posix.dup(low[-1]))
    finally:
        _close([fd for fd in low if fd <= 2])
    return low[-1]


def _fill(fd: int, text: str) -> None:
    body, done = memoryview(text.encode("utf-8", "surrogateescape")), 0
    while done < len(body):
        done += posix.pwrite(fd, body[done:], done)  # and so the child reads from the start


def _content(fd: int) -> str:
    size = posix.fstat(fd).st_size
    read = bytearray()
    while len(read) < size:
        piece = posix.pread(fd, size - len(read), len(read))
        if not piece:
            break
        read += piece
    return read.decode("utf-8", "replace")


def _lost(program: str) -> ToolError:
    """The kernel reaped the child by itself, at its end or even before we could look."""
    return ToolError(
        f"the exit status of {program} is lost",
        hint="start meshnet without SIGCHLD ignored: whoever starts it told the kernel to forget its children",
    )


def _close(fds: Sequence[int]) -> None:
    for fd in fds:
        posix.close(fd)
