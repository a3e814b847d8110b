"""``python -m meshnet.sidecar '<settings as JSON>'``: one sidecar in the namespace that it was started in.

Writes ``ready`` on stdout when it listens, its counters as one line of JSON on stderr at SIGUSR1 and at its end.
SIGTERM and SIGINT end it, and so does the end of the process that started it.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import resource
import signal
import sys

from meshnet.model.errors import EXIT_FAILED, EXIT_UNAVAILABLE, EXIT_USAGE, InvalidValue
from meshnet.model.value import replace
from meshnet.sidecar.config import Settings
from meshnet.sidecar.listener import Listener, close_all, open_listeners
from meshnet.sidecar.privilege import CAP_NET_ADMIN, CAP_NET_BIND_SERVICE, become, die_with_parent, keep_only
from meshnet.sidecar.proxy import Proxy
from meshnet.sidecar.record import RecordWriter

SPARE_FILES = 256


def main(arguments: list[str]) -> int:
    """Run a sidecar to its end; the exit code is one of those in ``model.errors``."""
    try:
        settings = Settings.from_json(arguments[0] if len(arguments) == 1 else "")
    except InvalidValue as error:
        print(f"sidecar: {error}", file=sys.stderr)
        return EXIT_USAGE
    try:
        writer = None if settings.log is None else RecordWriter(settings.log)
    except OSError as error:
        print(f"sidecar: can't open the log {settings.log}: {error.strerror}", file=sys.stderr)
        return EXIT_FAILED
    try:
        settings = _with_files(settings)
        listeners = _prepared(settings)
    except PermissionError as error:
        print(
            f"sidecar: needs CAP_NET_ADMIN, and CAP_SETUID and CAP_SETGID to change its ids: {error}", file=sys.stderr
        )
        return EXIT_UNAVAILABLE
    except OSError as error:
        print(f"sidecar: {error}", file=sys.stderr)
        return EXIT_FAILED
    try:
        asyncio.run(_run(Proxy(settings, report=writer.write if writer else None), listeners, writer))
    finally:
        close_all(listeners)
    return 0


def _prepared(settings: Settings) -> list[Listener]:
    become(settings.uid, settings.gid, (CAP_NET_ADMIN, CAP_NET_BIND_SERVICE))
    die_with_parent()
    listeners = open_listeners(settings)
    keep_only((CAP_NET_ADMIN,))
    return listeners


def _with_files(settings: Settings) -> Settings:
    """Return the settings with no more connections than this process can have open files for, two each."""
    files = 2 * (settings.listens_inbound + settings.listens_outbound)
    wanted = files * settings.connections + SPARE_FILES
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return settings
    allowed = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
    if allowed == wanted:
        return settings
    connections = max(1, (allowed - SPARE_FILES) // files)
    print(f"sidecar: at most {connections} connections: the limit of open files is {hard}", file=sys.stderr)
    return replace(settings, connections=connections, client_connections=min(settings.client_connections, connections))


async def _run(proxy: Proxy, listeners: list[Listener], writer: RecordWriter | None) -> None:
    loop = asyncio.get_running_loop()
    serving = loop.create_task(proxy.serve(listeners))
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, serving.cancel)
    loop.add_signal_handler(signal.SIGUSR1, _print_stats, proxy, writer)
    print("ready", flush=True)
    with contextlib.suppress(asyncio.CancelledError):
        await serving
    _print_stats(proxy, writer)


def _print_stats(proxy: Proxy, writer: RecordWriter | None) -> None:
    stats = proxy.ledger.stats() | ({} if writer is None else {"records_lost": writer.lost})
    print(json.dumps({"stats": stats}), file=sys.stderr, flush=True)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
