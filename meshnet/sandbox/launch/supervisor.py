"""Run a command in a sandboxed child process, while this process runs the proxy and forwards signals to the child."""

from __future__ import annotations

import contextlib
import errno
import json
import os
import signal
import socket
import sys
from collections.abc import Callable, Coroutine, Sequence
from importlib import import_module
from typing import NoReturn

from meshnet.core.kernel import debug, libc
from meshnet.core.kernel.netlink.sockets import processes_in, socket_namespace
from meshnet.core.kernel.process.run import SignalsBlocked
from meshnet.core.model import errors
from meshnet.core.model.errors import MeshnetError, SandboxInterrupted, describe_error
from meshnet.proxy.runtime.privilege import CAP_KILL, CAP_NET_ADMIN, CAP_SYS_PTRACE, drop_privileges, set_subreaper
from meshnet.sandbox.journal import MAX_LISTED
from meshnet.sandbox.launch import isolation, transparent
from meshnet.sandbox.launch.enter import (
    MAX_SOCKETS,
    MSG_CONTINUE,
    MSG_MAP_IDS,
    MSG_READY,
    Sandbox,
    enter_sandbox,
    finish_setup,
)
from meshnet.sandbox.launch.error_json import error_from_json, error_to_json
from meshnet.sandbox.notices import print_notice

Sockets = dict[str, list[socket.socket]]
"""The sandbox's sockets, keyed by label: "tcp", "udp", "dns", "sock_diag" or "conntrack"."""

Serve = Callable[[Sockets], Coroutine[None, None, None]]

MSG_FAILED = b"e"
MAX_MESSAGE_BYTES = 1 << 16
PRELOADED_MODULES = ("encodings.idna", "encodings.utf_8_sig", "encodings.utf_16", "resource")
"""Modules that are normally imported on demand, and so must be loaded before ``sys.path`` is cleared."""

RESTORED_SIGNALS = (signal.SIGPIPE, signal.SIGXFSZ)
"""Python ignores these signals, and the command would otherwise inherit that setting."""

FORWARDED_SIGNALS = (signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
"""SIGINT and SIGQUIT are not listed, because the terminal sends them to both processes."""


def run_command(
    sandbox: Sandbox, command: tuple[str, ...], environment: dict[str, str], load_proxy: Callable[[], Serve]
) -> int:
    """Run a command in a new sandbox. Return its exit code, or -N if signal N killed it.

    As in a shell, the code is 127 if the command is not found and 126 if it cannot be executed. ``load_proxy`` returns
    the function that runs the proxy. Raises MeshnetError if the sandbox cannot be created.
    """

    def execute() -> NoReturn:
        debug.log_program(command[:1])
        for signum in RESTORED_SIGNALS:
            signal.signal(signum, signal.SIG_DFL)
        try:
            os.execvpe(command[0], command, environment)  # noqa: S606
        except OSError as error:
            # An unreadable directory on PATH causes EACCES. Report that as "command not found" too.
            is_existing_path = os.sep in command[0] and os.path.exists(command[0])
            missing = error.errno in (errno.ENOENT, errno.EACCES) and not is_existing_path
            reason = "command not found" if missing else error.strerror
            _print_errors([f"{command[0]}: {reason}"])
            os._exit(127 if missing else 126)

    return supervise(sandbox, execute, load_proxy)


def supervise(sandbox: Sandbox, child_main: Callable[[], NoReturn], load_proxy: Callable[[], Serve]) -> int:
    """Call ``child_main`` in a sandboxed child process. Return its exit code, or -N if signal N killed it.

    While the child sets up the sandbox, this process calls ``load_proxy``, which imports the proxy and returns the
    function that runs it. Raises MeshnetError if the sandbox cannot be created.
    """
    parent_end, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    parent_pid = os.getpid()
    # The child may start a third-party proxy (--with) as a daemon. As a subreaper, this process becomes its parent.
    set_subreaper(enabled=bool(sandbox.transparent_proxy))
    with SignalsBlocked():
        child_pid = os.fork()
        if child_pid:
            _forward_signals(child_pid)
        elif signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C should kill the child without a traceback
    if child_pid == 0:
        parent_end.close()
        _run_child(sandbox, child_main, child_end, parent_pid)
    child_end.close()
    try:
        with parent_end:
            if sandbox.privileged:  # the child waits for this process to write its uid_map and gid_map
                _receive(parent_end, MSG_MAP_IDS)
                isolation.map_all_ids(child_pid)
                parent_end.send(MSG_CONTINUE)
            serve = load_proxy()
            sockets, transparent_proxy_pid = _receive_sockets(parent_end)
            set_subreaper(enabled=False)
            _lock_down_imports()
            has_user_option = sandbox.groups is not None  # only --user sets the groups
            if has_user_option:
                drop_privileges(sandbox.uid, sandbox.gid, (CAP_KILL, CAP_NET_ADMIN, CAP_SYS_PTRACE))
            with contextlib.suppress(BrokenPipeError):  # the child was killed by a signal
                parent_end.send(MSG_CONTINUE)
        # The child may already have exited, so identify its network namespace by one of the sockets it opened there.
        namespace = socket_namespace(sockets["dns"][-1])
        try:
            exit_code = _serve_until_exit(child_pid, sockets, serve)
            _warn_about_background_processes(namespace)
            return exit_code
        finally:
            if transparent_proxy_pid:
                transparent.stop(transparent_proxy_pid)
    except SandboxInterrupted:
        return _wait_for_exit_code(child_pid)
    except BaseException:
        with contextlib.suppress(ProcessLookupError, ChildProcessError):
            os.kill(child_pid, signal.SIGKILL)
            os.waitpid(child_pid, 0)
        raise


def _warn_about_background_processes(namespace: os.stat_result) -> None:
    """Warn about background processes that are still in the sandbox, because they lose network access."""
    names = [f"{process.name} (pid {process.pid})" for process in processes_in(namespace)]
    if names:
        suffix = f" and {len(names) - MAX_LISTED} more" if len(names) > MAX_LISTED else ""
        listed = ", ".join(names[:MAX_LISTED])
        print_notice(
            f"the command has exited, so its background processes no longer have network access: {listed}{suffix}"
        )


def _run_child(
    sandbox: Sandbox, child_main: Callable[[], NoReturn], channel: socket.socket, parent_pid: int
) -> NoReturn:
    """Set up the sandbox in the forked child, then call ``child_main``. On failure, report the error and exit."""
    exit_code = errors.EXIT_FAILED
    try:
        try:
            network = enter_sandbox(sandbox, channel, parent_pid)
        except (MeshnetError, OSError) as error:
            channel.send(MSG_FAILED + error_to_json(error))
            os._exit(exit_code)
        if channel.recv(1) != MSG_CONTINUE:
            os._exit(exit_code)  # setup failed in the parent, which prints its own error
        channel.close()
        finish_setup(sandbox, network, parent_pid)
        child_main()
    except MeshnetError as error:
        exit_code = error.exit_code
        _print_errors(error.lines())
    except OSError as error:
        _print_errors([f"cannot create the sandbox: {describe_error(error)}"])
    finally:
        os._exit(exit_code)


def _print_errors(lines: Sequence[str]) -> None:
    os.write(2, "".join(f"meshnet: {line}\n" for line in lines).encode(errors="backslashreplace"))


def _receive_sockets(channel: socket.socket) -> tuple[Sockets, int]:
    """Receive the sandbox's sockets from the child, along with the transparent proxy's pid (0 if there is none).

    Raises MeshnetError if the child reports a failure.
    """
    payload, descriptors = _receive(channel, MSG_READY)
    proxy_pid, *labels = json.loads(payload)
    sockets: Sockets = {}
    for label, descriptor in zip(labels, descriptors, strict=True):
        sockets.setdefault(label, []).append(socket.socket(fileno=descriptor))
    return sockets, proxy_pid


def _receive(channel: socket.socket, expected_type: bytes) -> tuple[bytes, list[int]]:
    """Return the payload and file descriptors of the child's next message.

    Raises the child's error if it reports one, and SandboxInterrupted if it exits without sending ``expected_type``.
    """
    message, descriptors, _, _ = socket.recv_fds(channel, MAX_MESSAGE_BYTES, MAX_SOCKETS)
    message_type, payload = message[:1], message[1:]
    if message_type == MSG_FAILED:
        raise error_from_json(payload)
    if message_type != expected_type:
        raise SandboxInterrupted
    return payload, descriptors


def _lock_down_imports() -> None:
    """Clear ``sys.path``, so that only submodules of already loaded packages can be imported.

    Otherwise the command could plant a module in a directory on the path, and have it run outside the sandbox.
    """
    for name in PRELOADED_MODULES:
        import_module(name)
    sys.path.clear()


def _forward_signals(pid: int) -> None:
    """Forward signals to the child. Ignore SIGINT and SIGQUIT, which the child gets directly from the terminal."""
    pidfd = libc.pidfd_open(pid)  # unlike a pid, a pidfd cannot be reused by another process

    def forward(signum: int, _: object) -> None:
        with contextlib.suppress(ProcessLookupError):
            libc.pidfd_send_signal(pidfd, signum)

    for signum in (signal.SIGINT, signal.SIGQUIT):
        signal.signal(signum, signal.SIG_IGN)
    for signum in FORWARDED_SIGNALS:
        signal.signal(signum, forward)


def _serve_until_exit(pid: int, sockets: Sockets, serve: Serve) -> int:
    """Run the proxy until process ``pid`` exits. Return its exit code, or -N if signal N killed it."""
    import asyncio  # ``load_proxy`` has loaded it while the child was busy

    async def serve_and_wait() -> None:
        loop = asyncio.get_running_loop()
        exited = asyncio.Event()
        pidfd = libc.pidfd_open(pid)
        loop.add_reader(pidfd, exited.set)
        serve_task = loop.create_task(serve(sockets))
        exit_task = loop.create_task(exited.wait())
        try:
            await asyncio.wait((serve_task, exit_task), return_when=asyncio.FIRST_COMPLETED)
        finally:
            loop.remove_reader(pidfd)
            os.close(pidfd)
            exit_task.cancel()
            serve_task.cancel()  # the proxy now delivers the remaining data, unless it is cancelled again
            for signum in (signal.SIGINT, signal.SIGQUIT, signal.SIGTERM):
                signal.signal(signum, lambda *_: serve_task.done() or loop.call_soon_threadsafe(serve_task.cancel))
            with contextlib.suppress(asyncio.CancelledError):
                await serve_task

    asyncio.run(serve_and_wait())
    return _wait_for_exit_code(pid)


def _wait_for_exit_code(pid: int) -> int:
    _, status = os.waitpid(pid, 0)
    return os.waitstatus_to_exitcode(status)
