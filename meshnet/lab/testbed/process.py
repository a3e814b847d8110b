"""Start the lab's servers as child processes in a namespace, wait until they are ready, and stop them."""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from typing import IO, Any, Protocol

from meshnet.core.kernel import debug
from meshnet.core.model.errors import MAX_TOOL_OUTPUT_LINES, ToolError
from meshnet.core.model.text import MAX_DISPLAY_LENGTH, printable
from meshnet.lab.testbed.network import kernel_families
from meshnet.proxy.runtime.launch import module_command, module_environment
from meshnet.proxy.settings import Settings

READY_SECONDS = 15.0
STOP_SECONDS = 5.0
STDERR_BYTES = 65536
STATS_PREFIX = '{"stats"'
POLL_SECONDS = 0.01
"""How often to check a server that does not print ``ready``."""


class Enterable(Protocol):
    """Something that the calling thread can enter temporarily, such as a network namespace."""

    def entered(self) -> contextlib.AbstractContextManager[Any]: ...


class Child:
    """A running server process. As a context manager, it stops the process on exit."""

    def __init__(self, name: str, process: subprocess.Popen[bytes], stderr_file: IO[bytes]) -> None:
        self.name = name
        self._process = process
        self._stderr_file = stderr_file
        self._final_stderr: str | None = None

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def running(self) -> bool:
        return self._process.poll() is None

    @property
    def stderr(self) -> str:
        """The last ``STDERR_BYTES`` of the process's stderr output."""
        if self._final_stderr is not None:
            return self._final_stderr
        size = os.fstat(self._stderr_file.fileno()).st_size
        start = max(0, size - STDERR_BYTES)
        return os.pread(self._stderr_file.fileno(), STDERR_BYTES, start).decode(errors="replace")

    def terminate(self) -> None:
        """Send SIGTERM without waiting, so that several servers can shut down in parallel."""
        if self.running:
            self._process.terminate()

    def stop(self, *, timeout: float = STOP_SECONDS) -> int:
        """Send SIGTERM, then SIGKILL after ``timeout`` seconds, and return the exit code. Safe to call twice."""
        self.terminate()
        try:
            self._process.wait(timeout)
        except subprocess.TimeoutExpired:
            self._process.kill()
        code = self._process.wait()
        if self._final_stderr is None:  # on the first call, save the error output before closing its file
            self._final_stderr = self.stderr
            self._stderr_file.close()
            if self._process.stdout is not None:
                self._process.stdout.close()
        return code

    def stats(self, *, timeout: float = STOP_SECONDS) -> dict[str, Any]:
        """Return the embedded proxy's counters, which it prints to stderr on SIGUSR1 and when it exits.

        Raises ToolError if they do not appear within ``timeout`` seconds.
        """
        earlier_reports = self.stderr.count(STATS_PREFIX)
        if self.running:
            self._process.send_signal(signal.SIGUSR1)
        deadline = time.monotonic() + timeout
        while True:
            lines = [line for line in self.stderr.splitlines() if line.startswith(STATS_PREFIX) and line.endswith("}")]
            if lines and (len(lines) > earlier_reports or not self.running):
                counters: dict[str, Any] = json.loads(lines[-1])["stats"]
                return counters
            if time.monotonic() > deadline:
                raise ToolError(f"timed out waiting for {self.name} to report its counters", detail=self.stderr)
            time.sleep(0.01)

    def __enter__(self) -> Child:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()


def start(
    name: str,
    command: Sequence[str],
    namespace: Enterable | None = None,
    *,
    timeout: float = READY_SECONDS,
    ready: Callable[[Child], bool] | None = None,
) -> Child:
    """Start a server in ``namespace`` and wait until it is ready.

    By default, the server must print the line "ready". Pass a ``ready`` callback to poll for another condition instead.
    Keep the calling thread alive, because the lab's servers stop when that thread exits.

    Raises ToolError, after stopping the process, if it exits early or is not ready in time.
    """
    debug.log_program(command)
    # Use a file for stderr, because a full pipe would block the server.
    stderr_file = tempfile.TemporaryFile()  # noqa: SIM115  closed by Child.stop
    try:
        with namespace.entered() if namespace else contextlib.nullcontext():
            process = subprocess.Popen(
                list(command),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE if ready is None else stderr_file,
                stderr=stderr_file,
                env=module_environment(),
            )
    except BaseException:
        stderr_file.close()
        raise
    child = Child(name, process, stderr_file)
    try:
        if ready is None:
            _wait_for_ready_line(child, process, timeout)
        else:
            wait_until_ready(child, ready, timeout)
    except BaseException:
        child.stop()
        raise
    return child


def start_sidecar(settings: Settings, namespace: Enterable | None = None) -> Child:
    """Start the embedded proxy and wait until it listens. Raises ToolError on failure."""
    return start("sidecar", module_command("meshnet.sidecar", settings.to_json()), namespace)


def start_application(
    namespace: Enterable | None = None,
    *,
    port: int = 80,
    uid: int | None = None,
    gid: int | None = None,
    **options: Any,
) -> Child:
    """Start the HTTP echo application and wait until it listens. Raises ToolError on failure."""
    config = json.dumps({"port": port, "uid": uid, "gid": gid, "families": kernel_families(), **options})
    return start("application", module_command("meshnet.lab.testbed.application", config), namespace)


def wait_until_ready(child: Child, ready: Callable[[Child], bool], seconds: float) -> None:
    """Poll ``ready`` until it returns true. Raises ToolError if the server exits or the time runs out."""
    deadline = time.monotonic() + seconds
    while not ready(child):
        if not child.running:
            stderr = child.stderr
            raise ToolError(f"{child.name} {_describe_exit(child.stop())} before it was ready", detail=stderr)
        if time.monotonic() > deadline:
            raise ToolError(f"{child.name} was not ready within {seconds:g} s", detail=child.stderr)
        time.sleep(POLL_SECONDS)


def stderr_excerpt(stderr: str) -> str:
    """Return the last lines of a server's output, which usually say why it exited, for appending to a message."""
    lines = stderr.strip().expandtabs().splitlines()[-MAX_TOOL_OUTPUT_LINES:]
    return "".join(f"\n  stderr: {printable(line, MAX_DISPLAY_LENGTH)}" for line in lines)


def _describe_exit(code: int) -> str:
    """Describe a subprocess return code. A negative code means that a signal killed the process."""
    return f"exited with code {code}" if code >= 0 else f"was killed by {signal.Signals(-code).name}"


def _wait_for_ready_line(child: Child, process: subprocess.Popen[bytes], seconds: float) -> None:
    """Wait for the line ``ready`` on stdout. Raises ToolError on a timeout, an early exit or any other output."""
    assert process.stdout is not None
    stream = process.stdout.fileno()
    deadline = time.monotonic() + seconds
    output = b""
    while b"\n" not in output:
        readable, _, _ = select.select([stream], [], [], max(0.0, deadline - time.monotonic()))
        if not readable:
            raise ToolError(f"{child.name} was not ready within {seconds:g} s", detail=child.stderr)
        chunk = os.read(stream, 4096)
        if not chunk:
            code = child.stop()
            raise ToolError(f"{child.name} {_describe_exit(code)} before it was ready", detail=child.stderr)
        output += chunk
    if output.split(b"\n")[0] != b"ready":
        raise ToolError(f"{child.name} printed {output[:100]!r} instead of 'ready' at start-up", detail=child.stderr)
