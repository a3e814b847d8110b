"""``meshnet.run``: the Python API for the ``meshnet run`` command."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from meshnet.core.kernel import libc
from meshnet.core.model import arguments
from meshnet.core.model.errors import UsageError
from meshnet.proxy.connection_log import ConnectionRecord
from meshnet.proxy.runtime.launch import module_command, module_environment
from meshnet.sandbox.launch.error_json import error_from_json


@dataclass(frozen=True, slots=True)
class RunResult:
    """A command's exit code and connections. ``stdout`` and ``stderr`` are empty unless they were captured."""

    exit_code: int
    connections: tuple[ConnectionRecord, ...]
    stdout: str = ""
    stderr: str = ""

    @property
    def refused(self) -> tuple[ConnectionRecord, ...]:
        """The connections that were refused."""
        return tuple(connection for connection in self.connections if not connection.allowed)


def run(
    command: Sequence[str],
    *,
    allow: str | Iterable[str] | None = None,
    deny: str | Iterable[str] = (),
    policy: str | os.PathLike[str] | None = None,
    proxy: str | None = None,
    resolver: str | None = None,
    transparent_proxy: str | None = None,
    ca: str | os.PathLike[str] | None = None,
    udp: bool = False,
    host_ports: Iterable[int] = (),
    user: str | None = None,
    cwd: str | os.PathLike[str] | None = None,
    capture_output: bool = False,
    timeout: float | None = None,
) -> RunResult:
    """Run a command with all of its network traffic going through a proxy, and return its exit code and connections.

    ``allow`` and ``deny`` take hosts such as ``example.org``, ``*.example.org:443`` or ``10.0.0.0/8``. By default all
    hosts are allowed, and ``allow=[]`` allows none. ``cwd``, ``capture_output`` and ``timeout`` work as in
    ``subprocess.run``. The other arguments match the options of ``meshnet run``.

    Raises MeshnetError if an option is invalid or the sandbox cannot be created, and subprocess.TimeoutExpired after
    ``timeout`` seconds.

    Example:

        result = meshnet.run(["./installer.sh"], allow=["registry.example.com", "*.example.org:443"])
        print([record.host for record in result.refused])
    """
    command = _as_command(command)
    arguments.check_flags(udp=udp, capture_output=capture_output)
    arguments.check_optional_seconds("timeout", timeout)
    if cwd is not None:
        arguments.as_path("cwd", cwd)
    texts = {
        "policy": policy,
        "proxy": proxy,
        "resolver": resolver,
        "transparent_proxy": transparent_proxy,
        "user": user,
    }
    options = {
        "allow": None if allow is None else _as_hosts("allow", allow),
        "deny": _as_hosts("deny", deny),
        "udp": bool(udp),
        "host_ports": _as_ports(host_ports),
        **{name: arguments.as_path(name, text) for name, text in texts.items() if text is not None},
        **({} if ca is None else {"ca_file": arguments.as_path("ca", ca)}),
    }
    log_fd = libc.memfd_create("connections")
    error_fd = libc.memfd_create("failure")
    try:
        # Use a new interpreter: the sandbox forks without exec, which is unsafe if the caller has threads.
        process = subprocess.run(
            module_command("meshnet.sandbox", str(log_fd), str(error_fd), json.dumps(options), *command),
            env=module_environment(),
            cwd=cwd,
            pass_fds=[log_fd, error_fd],
            capture_output=capture_output,
            text=True,
            timeout=timeout,
            check=False,
        )
        if error := _read_from_start(error_fd):
            raise error_from_json(error.encode())
        records = tuple(map(ConnectionRecord.from_json, _read_from_start(log_fd).splitlines()))
    except subprocess.TimeoutExpired as error:
        error.cmd = list(command)
        raise
    finally:
        os.close(log_fd)
        os.close(error_fd)
    return RunResult(process.returncode, records, process.stdout or "", process.stderr or "")


def _as_command(command: Sequence[str]) -> list[str]:
    if isinstance(command, str):
        raise UsageError(
            "the command must be a list of arguments, not a string", hint=f"pass {command.split()} instead"
        )
    words = [arguments.as_path("command", word) for word in arguments.as_tuple("command", command)]
    if not words or not words[0]:
        raise arguments.invalid("command", words, "start the list with the program to run")
    return words


def _as_hosts(name: str, hosts: str | Iterable[str]) -> tuple[str, ...]:
    entries = (hosts,) if isinstance(hosts, str) else arguments.as_tuple(name, hosts)
    for entry in entries:
        arguments.check_text(name, entry)
    return entries


def _as_ports(host_ports: Iterable[int]) -> list[int]:
    ports = arguments.as_tuple("host_ports", host_ports)
    for port in ports:
        arguments.check_number("host_ports", port, arguments.PORTS)
    return [int(port) for port in ports]


def _read_from_start(fd: int) -> str:
    with open(fd, encoding="utf-8", closefd=False) as file:
        file.seek(0)
        return file.read()
