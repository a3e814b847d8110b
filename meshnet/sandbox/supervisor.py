"""Run a command in a new sandbox, with the proxy in this process: signals, terminal and exit code are the command's."""

from __future__ import annotations

import contextlib
import errno
import json
import os
import signal
import socket
import sys
from importlib import import_module

from meshnet.kernel.run import SignalsBlocked
from meshnet.kernel.sockets import processes_in, socket_namespace
from meshnet.model import errors
from meshnet.model.errors import MeshnetError, SandboxInterrupted
from meshnet.sandbox import isolation, transparent
from meshnet.sandbox.enter import GO, MAP_IDS, MOST_SOCKETS, READY, Sandbox, enter, settle
from meshnet.sandbox.error_text import error_as_json, error_from_json
from meshnet.sandbox.journal import MOST_NAMED, tell
from meshnet.sidecar.privilege import CAP_KILL, CAP_NET_ADMIN, CAP_SYS_PTRACE, drop_privileges, set_subreaper

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Sequence
    from typing import NoReturn

    Sockets = dict[str, list[socket.socket]]
    """The sandbox's sockets by their purpose."""

    Serve = Callable[[Sockets], Coroutine[None, None, None]]

FAILED = b"e"
LONGEST_MESSAGE = 1 << 16
LATE_MODULES = ("encodings.idna", "encodings.utf_8_sig", "encodings.utf_16", "resource")
"""Those that Python or this package import when they are needed, which may be after the command has started."""

RESTORED_SIGNALS = (signal.SIGPIPE, signal.SIGXFSZ)
"""Python ignores them, and a command would inherit that."""

FORWARDED_SIGNALS = (signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
"""Signals for this process that are meant for the command. Those of the terminal reach both."""


def run_command(
    sandbox: Sandbox, command: tuple[str, ...], variables: dict[str, str], load_proxy: Callable[[], Serve]
) -> int:
    """Run a command with these environment variables in a new sandbox; return its exit status, or minus the signal that
    ended it. MeshnetError."""

    def execute() -> NoReturn:
        for number in RESTORED_SIGNALS:
            signal.signal(number, signal.SIG_DFL)
        try:
            os.execvpe(command[0], command, variables)  # noqa: S606
        except OSError as error:
            # A folder of PATH that this user can't read is no reason to say more than that.
            missing = error.errno in (errno.ENOENT, errno.EACCES) and not (
                os.sep in command[0] and os.path.exists(command[0])
            )
            reason = "command not found" if missing else error.strerror
            _complain([f"{command[0]}: {reason}"])
            os._exit(127 if missing else 126)

    return supervise(sandbox, execute, load_proxy)


def supervise(sandbox: Sandbox, work: Callable[[], NoReturn], load_proxy: Callable[[], Serve]) -> int:
    """Do ``work`` in a child process in a new sandbox, and return how the child ended. MeshnetError.

    ``load_proxy`` is called while the child makes the sandbox, because both take as long, and returns what serves it.
    """
    own_end, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    parent = os.getpid()
    set_subreaper(enabled=bool(sandbox.transparent_proxy))
    with SignalsBlocked():
        pid = os.fork()
        if pid:
            _forward_signals(pid)
        elif signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            signal.signal(signal.SIGINT, signal.SIG_DFL)
    if pid == 0:
        own_end.close()
        _child(sandbox, work, child_end, parent)
    child_end.close()
    try:
        with own_end:
            if sandbox.privileged:
                _receive(own_end, MAP_IDS)
                isolation.map_all_ids(pid)
                own_end.send(GO)
            serve = load_proxy()
            sockets, proxy_pid = _receive_sockets(own_end)
            set_subreaper(enabled=False)
            _end_imports()
            if sandbox.groups is not None:  # root's work is done
                drop_privileges(sandbox.uid, sandbox.gid, (CAP_KILL, CAP_NET_ADMIN, CAP_SYS_PTRACE))
            with contextlib.suppress(BrokenPipeError):  # a signal has ended the child
                own_end.send(GO)
        namespace = socket_namespace(sockets["dns"][-1])  # the command's, which may have ended already
        try:
            code = _serve_until_end(pid, sockets, serve)
            _tell_what_remains(namespace)
            return code
        finally:
            if proxy_pid:
                transparent.stop(proxy_pid)
    except SandboxInterrupted:
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    except BaseException:
        with contextlib.suppress(ProcessLookupError, ChildProcessError):
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
        raise


def _tell_what_remains(namespace: os.stat_result) -> None:
    """Name the processes that the command has left in its sandbox, since they have no network from now on."""
    names = [f"{process.name} (pid {process.pid})" for process in processes_in(namespace)]
    if names:
        more = f" and {len(names) - MOST_NAMED} more" if len(names) > MOST_NAMED else ""
        tell(f"the command has ended; without network from now on: {', '.join(names[:MOST_NAMED])}{more}")


def _child(sandbox: Sandbox, work: Callable[[], NoReturn], channel: socket.socket, parent: int) -> NoReturn:
    code = errors.EXIT_FAILED
    try:
        try:
            network = enter(sandbox, channel, parent)
        except (MeshnetError, OSError) as error:
            channel.send(FAILED + error_as_json(error))
            os._exit(code)
        if channel.recv(1) != GO:
            os._exit(code)  # the parent says why
        channel.close()
        settle(sandbox, network, parent)
        work()
    except MeshnetError as error:
        code = error.exit_code
        _complain(error.lines())
    except OSError as error:
        _complain([f"can't make the sandbox: {error}"])
    finally:
        os._exit(code)


def _complain(lines: Sequence[str]) -> None:
    os.write(2, "".join(f"meshnet: {line}\n" for line in lines).encode(errors="backslashreplace"))


def _receive_sockets(channel: socket.socket) -> tuple[Sockets, int]:
    """Return the sockets of a sandbox that a child process makes, and the pid of its transparent proxy or 0.

    MeshnetError if the child fails.
    """
    text, descriptors = _receive(channel, READY)
    proxy_pid, *purposes = json.loads(text)
    sockets: Sockets = {}
    for purpose, descriptor in zip(purposes, descriptors, strict=True):
        sockets.setdefault(purpose, []).append(socket.socket(fileno=descriptor))
    return sockets, proxy_pid


def _receive(channel: socket.socket, expected: bytes) -> tuple[bytes, list[int]]:
    """Return the text and the descriptors of the next message. MeshnetError if it isn't of the expected kind."""
    message, descriptors, _, _ = socket.recv_fds(channel, LONGEST_MESSAGE, MOST_SOCKETS)
    if message[:1] == FAILED:
        raise error_from_json(message[1:])
    if message[:1] != expected:
        raise SandboxInterrupted
    return message[1:], descriptors


def _end_imports() -> None:
    """Let this process import nothing more that isn't part of a package it knows.

    The command could write a module into the current folder, or into that of meshnet's program, and so run outside.
    """
    for name in LATE_MODULES:
        import_module(name)
    sys.path.clear()


def _forward_signals(pid: int) -> None:
    """Leave it to a child process what signals mean. Those of the terminal reach it as well."""
    child = os.pidfd_open(pid)  # its number may soon be that of another process

    def forward(number: int, _: object) -> None:
        with contextlib.suppress(ProcessLookupError):
            signal.pidfd_send_signal(child, number)

    for number in (signal.SIGINT, signal.SIGQUIT):
        signal.signal(number, signal.SIG_IGN)
    for number in FORWARDED_SIGNALS:
        signal.signal(number, forward)


def _serve_until_end(pid: int, sockets: Sockets, serve: Serve) -> int:
    """Serve a sandbox until its first process ends, and return how it ended."""
    import asyncio

    async def serve_and_wait() -> None:
        loop = asyncio.get_running_loop()
        ended = asyncio.Event()
        pidfd = os.pidfd_open(pid)
        loop.add_reader(pidfd, ended.set)
        serving = loop.create_task(serve(sockets))
        waiting = loop.create_task(ended.wait())
        try:
            await asyncio.wait((serving, waiting), return_when=asyncio.FIRST_COMPLETED)
        finally:
            loop.remove_reader(pidfd)
            os.close(pidfd)
            waiting.cancel()
            serving.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await serving

    asyncio.run(serve_and_wait())
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
