"""Run the embedded sidecar in the current namespace: ``python -m meshnet.proxy '<settings as JSON>'``.

The process prints ``ready`` to stdout once it is listening, and its limits to stderr. It prints its counters to stderr,
as one line of JSON, on SIGUSR1 and on exit. It drains on SIGTERM, and exits at once on SIGINT. Injected pods and
the lab run this. Unlike ``meshnet sidecar``, it is one process, because the kubelet supervises it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from collections.abc import Callable

from meshnet.core.model.errors import (
    EXIT_FAILED,
    EXIT_UNAVAILABLE,
    EXIT_USAGE,
    InvalidValue,
    PermissionMissing,
    ToolError,
    describe_error,
)
from meshnet.proxy.connection_log import RecordWriter
from meshnet.proxy.limited_log import (
    INTERVAL_SECONDS,
    STDOUT_FD,
    print_line,
    protect_output,
    report_dropped,
)
from meshnet.proxy.poller import ProxyLoop
from meshnet.proxy.runtime.capabilities import check_capabilities
from meshnet.proxy.runtime.handover import take_ports
from meshnet.proxy.runtime.limits import claim_resources, describe_limits, fit_limits
from meshnet.proxy.runtime.privilege import die_with_parent
from meshnet.proxy.runtime.sidecar import CONFINED, Sidecar, all_ports
from meshnet.proxy.runtime.signals import REQUESTS, Request, ignore_all_but_stops
from meshnet.proxy.settings import Settings

NO_RELOAD = "its settings stay as they are; to change them, send SIGTERM and start the next one at once"


def main(arguments: list[str]) -> int:
    """Run the sidecar until it is stopped, and return an exit code from ``model.errors``."""
    try:
        settings = Settings.from_json(arguments[0] if len(arguments) == 1 else "")
    except InvalidValue as error:
        print_line(f"sidecar: {describe_error(error)}")
        return EXIT_USAGE
    return run(settings)


def run(settings: Settings) -> int:
    """Like ``main``, for a process that has the settings already."""
    ignore_all_but_stops()
    try:
        writer = None if settings.log is None else RecordWriter(settings.log)
    except OSError as error:
        print_line(f"sidecar: cannot open log file {settings.log}: {error.strerror}")
        return EXIT_FAILED
    with contextlib.ExitStack() as stack:
        return _start(settings, writer, stack)


def _start(settings: Settings, writer: RecordWriter | None, stack: contextlib.ExitStack) -> int:
    try:
        check_capabilities(settings)
        resources = claim_resources()
        settings = fit_limits(settings, resources)
        take_ports(all_ports(settings))
        sidecar = Sidecar(settings, writer, stack)
        # In a container, the parent is a thread of the runtime, which may end at any time.
        if settings.ends_with_parent and os.getppid():
            die_with_parent()
        with asyncio.Runner(loop_factory=ProxyLoop) as runner:
            runner.run(_run(sidecar, writer, describe_limits(settings, resources)))
    except PermissionMissing as error:
        print_line(f"sidecar: {error.message}; {error.hint}")
        return EXIT_UNAVAILABLE
    except PermissionError as error:
        print_line(f"sidecar: {error.strerror or error}; {CONFINED}")
        return EXIT_UNAVAILABLE
    except OSError as error:
        print_line(f"sidecar: {error.strerror or error}")
        return EXIT_FAILED
    except ToolError as error:
        print_line(f"sidecar: {error.message}")
        return EXIT_FAILED
    return 0


async def _run(sidecar: Sidecar, writer: RecordWriter | None, limits: str) -> None:
    """Serve connections until a signal arrives, and print the counters."""
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(sidecar.tcp.log.warn_of_exception)
    serving = await sidecar.start()
    draining: asyncio.Task[None] | None = None

    def terminate() -> None:
        nonlocal draining
        if draining:
            serving.cancel()
        else:
            draining = loop.create_task(sidecar.drain())
            draining.add_done_callback(lambda _: serving.cancel())

    def reload() -> None:
        _reopen_log(writer)  # many logrotate files send SIGHUP
        print_line(f"sidecar: {NO_RELOAD}")

    def report() -> None:
        _reopen_log(writer)
        sidecar.print_stats()

    answers: dict[Request, Callable[[], object]] = {
        "terminate": terminate,
        "interrupt": serving.cancel,
        "quit": serving.cancel,
        "reload": reload,
        "reopen-log": report,
    }
    for number, request in REQUESTS.items():
        loop.add_signal_handler(number, answers[request])
    loop.call_later(INTERVAL_SECONDS, _report_dropped_lines)
    print_line("ready", STDOUT_FD)
    print_line(f"sidecar: {limits}")
    with contextlib.suppress(asyncio.CancelledError):
        await serving
    sidecar.print_stats()


def _report_dropped_lines() -> None:
    report_dropped("sidecar")
    asyncio.get_running_loop().call_later(INTERVAL_SECONDS, _report_dropped_lines)


def _reopen_log(writer: RecordWriter | None) -> None:
    try:
        if writer is not None:
            writer.reopen()
    except OSError as error:
        remedy = f"create the new file for uid {os.geteuid()}"
        print_line(
            f"sidecar: cannot reopen the log, so the previous file stays in use: {describe_error(error)}; {remedy}"
        )


if __name__ == "__main__":
    protect_output()
    sys.exit(main(sys.argv[1:]))
