"""Run the embedded sidecar in the current namespace: ``python -m meshnet.sidecar '<settings as JSON>'``.

The process prints ``ready`` to stdout once it is listening. It prints its counters to stderr, as one line of JSON, on
SIGUSR1 and on exit. It exits on SIGTERM or SIGINT, or when its parent process exits.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import resource
import signal
import sys
from dataclasses import replace

from meshnet.compat import with_old_keys
from meshnet.model.errors import EXIT_FAILED, EXIT_UNAVAILABLE, EXIT_USAGE, InvalidValue
from meshnet.sidecar.config import Settings
from meshnet.sidecar.listener import Listener, close_all, open_listeners
from meshnet.sidecar.privilege import (
    CAP_NET_ADMIN,
    CAP_NET_BIND_SERVICE,
    die_with_parent,
    drop_privileges,
    limit_capabilities,
)
from meshnet.sidecar.proxy import Proxy
from meshnet.sidecar.record import RecordWriter

FILES_PER_CONNECTION = 2
SPARE_FILES = 256


def main(arguments: list[str]) -> int:
    """Run the sidecar until it is stopped, and return an exit code from ``model.errors``."""
    try:
        settings = Settings.from_json(arguments[0] if len(arguments) == 1 else "")
    except InvalidValue as error:
        print(f"sidecar: {error}", file=sys.stderr)
        return EXIT_USAGE
    try:
        writer = None if settings.log is None else RecordWriter(settings.log)
    except OSError as error:
        print(f"sidecar: cannot open log file {settings.log}: {error.strerror}", file=sys.stderr)
        return EXIT_FAILED
    try:
        settings = _fit_open_file_limit(settings)
        # This may import modules, which the sidecar's user may be unable to read.
        proxy = Proxy(settings, report=writer.write if writer else None)
        listeners = _drop_root_and_listen(settings)
    except PermissionError as error:
        print(
            f"sidecar: {error.strerror or error}; it needs CAP_NET_ADMIN, CAP_SETUID and CAP_SETGID",
            file=sys.stderr,
        )
        return EXIT_UNAVAILABLE
    except OSError as error:
        print(f"sidecar: {error.strerror or error}", file=sys.stderr)
        return EXIT_FAILED
    try:
        asyncio.run(_run(proxy, listeners, writer))
    finally:
        close_all(listeners)
    return 0


def _drop_root_and_listen(settings: Settings) -> list[Listener]:
    """Switch to the sidecar's user, open the listeners, then drop every capability except CAP_NET_ADMIN."""
    drop_privileges(settings.uid, settings.gid, (CAP_NET_ADMIN, CAP_NET_BIND_SERVICE))
    die_with_parent()
    listeners = open_listeners(settings)
    limit_capabilities((CAP_NET_ADMIN,))
    return listeners


def _fit_open_file_limit(settings: Settings) -> Settings:
    """Raise the open file limit to fit the connection limits, and return the settings to use.

    If the hard limit is too low, print a warning and return settings with lower connection limits.
    """
    direction_count = settings.listens_inbound + settings.listens_outbound
    files_needed = direction_count * settings.max_connections * FILES_PER_CONNECTION + SPARE_FILES
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= files_needed:
        return settings
    new_limit = files_needed if hard == resource.RLIM_INFINITY else min(files_needed, hard)
    resource.setrlimit(resource.RLIMIT_NOFILE, (new_limit, hard))
    if new_limit == files_needed:
        return settings
    max_connections = max(1, (new_limit - SPARE_FILES) // (direction_count * FILES_PER_CONNECTION))
    print(
        f"sidecar: allowing only {max_connections} connections because the open file limit (ulimit -n) is {hard}",
        file=sys.stderr,
    )
    return replace(
        settings, max_connections=max_connections, max_per_client=min(settings.max_per_client, max_connections)
    )


async def _run(proxy: Proxy, listeners: list[Listener], writer: RecordWriter | None) -> None:
    """Serve connections until SIGTERM or SIGINT arrives, then print the counters."""
    loop = asyncio.get_running_loop()
    serve_task = loop.create_task(proxy.serve(listeners))
    for signum in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signum, serve_task.cancel)
    loop.add_signal_handler(signal.SIGUSR1, _print_stats, proxy, writer)
    print("ready", flush=True)
    with contextlib.suppress(asyncio.CancelledError):
        await serve_task
    _print_stats(proxy, writer)


def _print_stats(proxy: Proxy, writer: RecordWriter | None) -> None:
    stats = proxy.ledger.stats() | ({} if writer is None else {"records_lost": writer.lost})
    print(json.dumps(with_old_keys("sidecar", {"stats": stats})), file=sys.stderr, flush=True)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
