"""Entry point of ``meshnet-cni``: reads one CNI request from the environment and stdin, and replies on stdout."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from typing import Any, NoReturn

from meshnet import __version__
from meshnet.cni.plugin.config import decode_config, get_cni_version, parse_config
from meshnet.cni.plugin.errors import to_cni_error
from meshnet.cni.plugin.limits import Deadline, limit_memory
from meshnet.cni.plugin.log import Logger
from meshnet.cni.protocol import (
    IO_FAILURE,
    LATEST_VERSION,
    SUPPORTED_VERSIONS,
    TRY_LATER,
    UNDECODABLE,
    Request,
    parse_request,
)
from meshnet.core.model.errors import CniError
from meshnet.core.spec.jsontext import encode

STDIN_FD = 0
STDOUT_FD = 1
STDERR_FD = 2
READ_CHUNK_BYTES = 64 * 1024

MAX_CONFIG_BYTES = 4 * 1024 * 1024
"""Generous: the results and annotations that runtimes add are bounded by etcd's limit of 1.5 MB per object."""

TIMEOUT_SECONDS = 15.0
"""Time limit for a whole request. Runtimes wait two minutes for a pod."""

VERSION_TIMEOUT_SECONDS = 1.0

USAGE = f"""\
meshnet-cni is a CNI plugin. A container runtime runs it with CNI_COMMAND set and a network configuration on stdin.
Supported CNI versions: {", ".join(SUPPORTED_VERSIONS)}.
To use it, add this entry to a configuration list, after the plugin that creates the interface:
  {{"type": "meshnet-cni", "interception": {{}}}}"""


def run() -> None:
    """Run the plugin and exit. Failures produce a CNI error object and a non-zero exit code, never a traceback."""
    if len(sys.argv) > 1:
        os._exit(_print_version_or_usage(sys.argv[1:]))
    if os.environ.get("CNI_COMMAND") not in ("VERSION", "DEL"):
        limit_memory()
    code, reply = handle_request(os.environ, read_input)
    _reply_and_exit(code, reply)


def handle_request(environment: Mapping[str, str], read_stdin: Callable[[], bytes]) -> tuple[int, str]:
    """Handle one CNI request and return (exit code, text for standard output)."""
    if environment.get("CNI_COMMAND") == "DEL":
        from meshnet.cni.plugin.delete import delete

        delete(environment, read_stdin)
        return 0, ""
    version = LATEST_VERSION
    try:
        request = parse_request(environment)
        if request.verb == "VERSION":
            return 0, _version_reply(read_stdin)
        with Deadline(request.verb, TIMEOUT_SECONDS, give_up=lambda: _give_up(request.verb)):
            raw_config = decode_config(read_stdin())
            version = _reply_version(raw_config)
            return 0, _dispatch(request, raw_config)
    except BaseException as error:  # the runtime expects a JSON error, not a traceback
        return 1, _error_reply(error, version)


def read_input() -> bytes:
    """Return all of standard input. Raises CniError if it is unreadable or exceeds ``MAX_CONFIG_BYTES``."""
    data = bytearray()
    while True:
        try:
            chunk = os.read(STDIN_FD, READ_CHUNK_BYTES)
        except OSError as error:
            raise CniError(IO_FAILURE, f"cannot read the network configuration: {error.strerror}") from None
        if not chunk:
            return bytes(data)
        data += chunk
        if len(data) > MAX_CONFIG_BYTES:
            raise CniError(UNDECODABLE, f"the network configuration exceeds the limit of {MAX_CONFIG_BYTES >> 20} MiB")


def _dispatch(request: Request, raw_config: dict[str, Any]) -> str:
    """Run the handler for the request's verb and return its output. Failures are logged and raised as CniError."""
    config = parse_config(request.verb, raw_config)
    if request.verb == "STATUS":
        from meshnet.cni.plugin.recent_status import RecentStatus

        if RecentStatus(config).has_succeeded():
            return ""
    from meshnet.cni.plugin.verbs import HANDLERS

    logger = Logger(f"{request.verb} {config.network}", config.log_level, config.log_file)
    try:
        return HANDLERS[request.verb](request, config, logger)
    except BaseException as error:
        cni_error = to_cni_error(error)
        logger.cni_error(request.container, cni_error)
        raise cni_error from None


def _version_reply(read_stdin: Callable[[], bytes]) -> str:
    """Return the JSON reply to VERSION. It echoes the request's ``cniVersion`` if that is supported (CNI section 5)."""
    try:
        with Deadline("VERSION", VERSION_TIMEOUT_SECONDS):
            version = _reply_version(decode_config(read_stdin()))
    except CniError:
        version = LATEST_VERSION  # the oldest runtimes send nothing
    return encode({"cniVersion": version, "supportedVersions": list(SUPPORTED_VERSIONS)})


def _reply_version(raw_config: dict[str, Any]) -> str:
    """Return the CNI version to reply in: the requested one if it is supported, and otherwise the latest."""
    requested = get_cni_version(raw_config)
    return requested if requested in SUPPORTED_VERSIONS else LATEST_VERSION


def _error_reply(error: BaseException, version: str) -> str:
    """Format an exception as a CNI error object in JSON."""
    cni_error = to_cni_error(error)
    reply = {"cniVersion": version, "code": cni_error.code, "msg": cni_error.message}
    if cni_error.detail:
        reply["details"] = cni_error.detail
    return encode(reply)


def _give_up(verb: str) -> NoReturn:
    """Reply with an error and exit, for a request that timed out and could not be rolled back in time."""
    error = CniError(TRY_LATER, f"{verb} timed out, and the rollback of its changes also timed out")
    _reply_and_exit(1, _error_reply(error, LATEST_VERSION))


def _reply_and_exit(code: int, reply: str) -> NoReturn:
    """Write ``reply`` to standard output and exit immediately."""
    try:
        unwritten = memoryview(reply.encode("ascii"))
        while unwritten:
            written = os.write(STDOUT_FD, unwritten)
            unwritten = unwritten[written:]
    except OSError:
        code = 1  # the runtime closed the pipe
    os._exit(code)  # skip interpreter shutdown, which would add about 10% to the run time


def _print_version_or_usage(arguments: list[str]) -> int:
    """Print the version or the usage text, and return the exit code."""
    if arguments in (["--version"], ["-V"]):
        os.write(STDOUT_FD, f"meshnet-cni, version {__version__}\n".encode())
        return 0
    if arguments in (["--help"], ["-h"]):
        os.write(STDOUT_FD, f"{USAGE}\n".encode())
        return 0
    os.write(STDERR_FD, f"{USAGE}\n".encode())
    return 2
