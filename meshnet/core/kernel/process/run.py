"""Run child processes with a timeout, without a shell or threads.

This uses ``os.posix_spawn`` directly, because importing ``subprocess`` would slow down start-up. A child's
standard streams are memfds rather than pipes, so large output cannot cause a deadlock. A child runs in the network
namespace of the thread that started it.
"""

from __future__ import annotations

import os
import select
import signal
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from typing import NoReturn

from meshnet.core.kernel import debug, libc
from meshnet.core.kernel.process import packed
from meshnet.core.kernel.release import is_gvisor
from meshnet.core.model.errors import MissingToolError, ToolError
from meshnet.core.model.value import rare_value

DEFAULT_TIMEOUT = 30.0
"""In seconds. Restoring 20,000 rules takes under a second, so a tool that takes this long is stuck."""

NO_TIMEOUT = float("inf")

SBIN = ("/usr/local/sbin", "/usr/sbin", "/sbin")
"""Searched after PATH. The tools are installed here, but minimal containers and cron leave sbin out of PATH."""

INTERRUPTING_SIGNALS = tuple(
    signal.Signals[f"SIG{name}"] for name in ("HUP", "INT", "QUIT", "TERM", "ALRM", "USR1", "USR2")
)
"""Signals whose handlers may raise. The list is short because pthread_sigmask converts each one to an enum, slowly."""

DEFAULT_SIGNALS = (signal.SIGPIPE, signal.SIGTERM, signal.SIGXFSZ)
"""Signals reset to their default action in the child. Python itself ignores SIGPIPE and SIGXFSZ.

SIGINT and SIGHUP are deliberately inherited. Background jobs ignore SIGINT and nohup ignores SIGHUP, and resetting
them could kill a restore half-way while meshnet keeps running.
"""

PACKAGES = {"nft": "nftables", "ip": "iproute2", "ss": "iproute2", "conntrack": "conntrack", "modprobe": "kmod"}
"""The Debian package for each program. Programs not listed are assumed to be in a package of the same name."""


@rare_value
class CommandResult:
    """The result of a finished process. ``code`` is its exit status, or -N if it was killed by signal N."""

    argv: tuple[str, ...]
    code: int
    out: str
    err: str

    @property
    def ok(self) -> bool:
        return self.code == 0


def find_program(program: str) -> str | None:
    """Return the path of a program in PATH or the sbin directories, or None if it is not installed."""
    if "/" in program:
        return program if _is_executable_file(program) else None
    for directory in (*os.environ.get("PATH", "/bin:/usr/bin").split(":"), *SBIN):
        path = f"{directory or '.'}/{program}"
        if _is_executable_file(path):
            return path
    return None


class SignalsBlocked:
    """A context manager that defers signals until the block exits.

    Otherwise KeyboardInterrupt could be raised between starting a process and storing its pid, leaking the process.
    """

    __slots__ = ("_is_nested", "_previous_mask")

    def __enter__(self) -> None:
        self._previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())  # only reads the mask
        self._is_nested = self._previous_mask.issuperset(INTERRUPTING_SIGNALS)
        if self._is_nested:
            return
        try:
            signal.pthread_sigmask(signal.SIG_BLOCK, INTERRUPTING_SIGNALS)
        except BaseException:  # raised by the handler of a signal that was already pending
            signal.pthread_sigmask(signal.SIG_SETMASK, self._previous_mask)
            raise

    def __exit__(self, *_: object) -> None:
        if not self._is_nested:
            signal.pthread_sigmask(signal.SIG_SETMASK, self._previous_mask)


def run(
    argv: Sequence[str],
    *,
    text: str = "",
    timeout: float = DEFAULT_TIMEOUT,
    env: Mapping[str, str] | None = None,
    keep_fds: Sequence[int] = (),
) -> CommandResult:
    """Run a program and return its result. A non-zero exit status does not raise an exception.

    ``text`` is its standard input, and ``timeout`` is in seconds. The program gets the current environment plus
    LC_ALL=C and ``env``, and inherits the descriptors in ``keep_fds``.

    Raises MissingToolError if the program is not installed, and ToolError if it cannot be started or times out.
    """
    spawn = _make_spawner(argv, env, keep_fds)
    debug.log_program(argv, text)
    process = ChildProcess(argv, timeout)
    try:
        return process.launch(spawn, text).wait()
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
    """Start a program with ``text`` as its standard input, and return without waiting for it to exit."""
    spawn = _make_spawner(argv, env, keep_fds)
    debug.log_program(argv, text)
    return ChildProcess(argv, timeout).launch(spawn, text)


def start_fork(name: str, child_main: Callable[[int, int], NoReturn], *, timeout: float) -> ChildProcess:
    """Fork and call ``child_main(stdout_fd, stderr_fd)`` in the child. ``name`` is used in error messages."""

    from meshnet.core.kernel.process.fork import fork

    def enter_child(streams: Sequence[int]) -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        _, stdout_fd, stderr_fd = streams
        child_main(stdout_fd, stderr_fd)

    debug.log(f"fork {name}")
    return ChildProcess((name,), timeout).launch(lambda streams: fork(lambda: enter_child(streams)))


def start_job(name: str, job: Callable[[], bytes], *, timeout: float) -> ChildProcess:
    """Call ``job`` in a forked process. ``ChildProcess.job_result`` returns what it returned.

    The result is bytes, because only the caller knows whether it may trust the child enough to unpickle them.
    """

    def child_main(stdout_fd: int, _stderr_fd: int) -> NoReturn:
        _write_bytes(stdout_fd, job())
        os._exit(0)

    return start_fork(name, child_main, timeout=timeout)


class ChildProcess:
    """A running child process. Call ``wait`` once, or use it as a context manager that kills the child on exit."""

    __slots__ = ("_deadline", "_pid", "_pidfd", "_streams", "_timeout", "argv")

    def __init__(self, argv: Sequence[str], timeout: float) -> None:
        self._pid = 0
        self._pidfd = -1
        self._streams: list[int] = []
        self._timeout = timeout
        self._deadline = time.monotonic() + timeout
        self.argv = tuple(argv)

    def launch(self, spawn: Callable[[Sequence[int]], int], text: str = "") -> ChildProcess:
        """Start the process with ``text`` as its input, and return self.

        ``spawn`` receives the stdin, stdout and stderr descriptors and must return the child's pid.
        """
        try:
            with SignalsBlocked():
                for name in ("stdin", "stdout", "stderr"):
                    self._streams.append(_create_memfd(name))
                stdin_fd, _, _ = self._streams
                _write_bytes(stdin_fd, text.encode("utf-8", "surrogateescape"))
                self._pid = spawn(self._streams)
                self._pidfd = _exit_pipe(self._pid) if is_gvisor() else libc.pidfd_open(self._pid)
        except ProcessLookupError as error:  # the child has already exited and been reaped
            self._pid = 0
            self.stop()
            raise _lost_status_error(self.argv[0]) from error
        except OSError as error:
            self.stop()
            raise ToolError(
                f"cannot monitor the child process {self.argv[0]}: {error.strerror}",
                hint="check the kernel version: meshnet uses pidfd_open, which needs Linux 5.3 or later",
            ) from error
        except BaseException:
            self.stop()
            raise
        return self

    def wait(self, max_output: int = sys.maxsize) -> CommandResult:
        """Wait for the exit and return the result. Raises ToolError on timeout, or above ``max_output`` bytes.

        A timeout or any other exception, including KeyboardInterrupt, kills the process.
        """
        code, out, err = self._collect(max_output)
        return CommandResult(self.argv, code, out.decode("utf-8", "replace"), err.decode("utf-8", "replace"))

    def job_result(self) -> bytes:
        """Wait for a process from ``start_job``, and return its result. Raises ToolError if it crashes or times out."""
        code, out, _ = self._collect(sys.maxsize)
        if code:
            raise ToolError(f"{self.argv[0]} {f'was killed by signal {-code}' if code < 0 else 'crashed'}")
        return bytes(out)

    @property
    def pid(self) -> int:
        """The process's id, or 0 once it has been reaped."""
        return self._pid

    def fileno(self) -> int:
        """Return a descriptor that becomes readable when the process exits."""
        return self._pidfd

    def _collect(self, max_output: int) -> tuple[int, bytearray, bytearray]:
        try:
            if not self._wait_for_exit(self._deadline - time.monotonic()):
                raise ToolError(f"{self.argv[0]} timed out after {self._timeout:g} s and was killed")
            code = self._reap()
            debug.log(f"{self.argv[0]} exited with {code}")
            _, stdout_fd, stderr_fd = self._streams
            if os.fstat(stdout_fd).st_size + os.fstat(stderr_fd).st_size > max_output:
                raise ToolError(f"{self.argv[0]} printed more than {max_output} bytes")
            return code, _read_bytes(stdout_fd), _read_bytes(stderr_fd)
        except BaseException as error:
            error.add_note(f"while waiting for {self.argv[0]}")
            raise
        finally:
            self.stop()

    def stop(self, patience: float = 5.0) -> None:
        """Kill and reap the process if it is still running, and close its descriptors. Safe to call twice.

        A process that is stuck in the kernel is left behind after ``patience`` seconds.
        """
        if not self._streams:  # never started, or already stopped
            return
        with SignalsBlocked():
            try:
                if self._pid:
                    os.kill(self._pid, signal.SIGKILL)
                    if self._pidfd < 0 or self._wait_for_exit(patience):
                        self._reap()
            except (ProcessLookupError, ToolError):
                pass  # the kernel has already reaped the child, which happens if SIGCHLD is ignored
            finally:
                _close_all([fd for fd in (self._pidfd, *self._streams) if fd >= 0])
                self._pid = 0
                self._pidfd = -1
                self._streams = []

    def __enter__(self) -> ChildProcess:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _wait_for_exit(self, seconds: float) -> bool:
        """Wait up to ``seconds`` and return whether the process has exited."""
        poll = select.poll()
        poll.register(self._pidfd, select.POLLIN)
        return bool(poll.poll(None if seconds == NO_TIMEOUT else max(0, int(seconds * 1000))))

    def _reap(self) -> int:
        with SignalsBlocked():
            pid = self._pid
            self._pid = 0  # forget the pid, since it can be reused once reaped
            try:
                _, wait_status = os.waitpid(pid, 0)
                return os.waitstatus_to_exitcode(wait_status)
            except ChildProcessError as error:
                raise _lost_status_error(self.argv[0]) from error


def _exit_pipe(pid: int) -> int:
    """Return a descriptor that becomes readable when a child exits, for a kernel without pidfd_open."""
    import contextlib
    import threading

    read_fd, write_fd = os.pipe()

    def close_on_exit() -> None:
        with contextlib.suppress(ChildProcessError):  # already reaped
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        os.close(write_fd)

    threading.Thread(target=close_on_exit, daemon=True).start()
    return read_fd


def debian_package(program: str) -> str:
    """Return the Debian package that provides a program."""
    name = os.path.basename(program)
    if name.startswith(("iptables", "ip6tables", "xtables")):
        return "iptables"
    return PACKAGES.get(name, name)


def install_hint(program: str) -> str:
    """Return an apt-get command that installs a program, or a generic hint on systems without apt-get."""
    return f"apt-get install {debian_package(program)}" if find_program("apt-get") else f"install {program}"


def pip_install_hint(package: str) -> str:
    """Return the command that installs a Python package for the running interpreter."""
    from importlib.machinery import PathFinder

    if packed.command():
        return packed.install_hint(package)
    if sys.prefix == packed.IMAGE_PREFIX and package == "scapy":
        return "the default image has no scapy, which is GPL-2.0-only: build it with --build-arg WITH_SCAPY=1"
    if PathFinder.find_spec("pip") is None:  # the other finders include one of setuptools, which has side effects
        with_uv = f"uv pip install --python {sys.executable} {package}"
        return f"{with_uv}, or `pipx inject meshnet-intercept {package}` if pipx installed meshnet"
    return f"{sys.executable} -m pip install {package}"


def _make_spawner(
    argv: Sequence[str], env: Mapping[str, str] | None, keep_fds: Sequence[int]
) -> Callable[[Sequence[int]], int]:
    """Return a function that starts the program on the given standard streams and returns its pid.

    Raises MissingToolError if the program is not installed.
    """
    path = find_program(argv[0])
    if path is None:
        raise MissingToolError(f"{argv[0]} is not installed", hint=install_hint(argv[0]))

    def spawn(streams: Sequence[int]) -> int:
        actions = [(os.POSIX_SPAWN_DUP2, stream, child_fd) for child_fd, stream in enumerate(streams)]
        # Duplicating a descriptor onto itself clears close-on-exec in the child (posix_spawn_file_actions_adddup2(3)).
        actions += [(os.POSIX_SPAWN_DUP2, fd, fd) for fd in keep_fds]
        overrides = {os.fsencode(name): os.fsencode(text) for name, text in (env or {}).items()}
        variables = {**os.environb, b"LC_ALL": b"C", **overrides}  # bytes, to skip decoding and encoding them all
        try:
            return os.posix_spawn(
                path, list(argv), variables, file_actions=actions, setsigmask=(), setsigdef=DEFAULT_SIGNALS
            )
        except OSError as error:
            raise ToolError(f"cannot start {path}: {error.strerror}") from error

    return spawn


def _is_executable_file(path: str) -> bool:
    return os.access(path, os.X_OK) and not os.path.isdir(path)


def _create_memfd(name: str) -> int:
    """Create a memfd whose descriptor is above the standard streams (0 to 2)."""
    fd = libc.memfd_create(f"meshnet-{name}")
    if fd > 2:
        return fd
    # Some daemons start meshnet with its standard streams closed. A memfd numbered 0, 1 or 2 could be overwritten
    # while the child's streams are set up, so duplicate it until the number is higher.
    copies = [fd]
    try:
        while copies[-1] <= 2:
            copies.append(os.dup(copies[-1]))
    finally:
        _close_all([fd for fd in copies if fd <= 2])
    return copies[-1]


def _write_bytes(fd: int, data: bytes) -> None:
    body = memoryview(data)
    written = 0
    while written < len(body):
        written += os.pwrite(fd, body[written:], written)  # pwrite leaves the file offset at 0 for the child


def _read_bytes(fd: int) -> bytearray:
    size = os.fstat(fd).st_size
    data = bytearray()
    while len(data) < size:
        chunk = os.pread(fd, size - len(data), len(data))
        if not chunk:
            break
        data += chunk
    return data


def _lost_status_error(program: str) -> ToolError:
    """Return the error for a child that the kernel reaped automatically because SIGCHLD is ignored."""
    return ToolError(
        f"cannot get the exit status of {program} because SIGCHLD is ignored",
        hint="reset SIGCHLD to its default action in the process that starts meshnet",
    )


def _close_all(fds: Sequence[int]) -> None:
    for fd in fds:
        os.close(fd)
