"""``meshnet watch``: restore the applied specs whenever the host changes."""

import contextlib
import datetime
import json
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path

import click

from meshnet.api.inputs import require_own_network
from meshnet.checks.warnings import apply_with_warnings
from meshnet.cli import output
from meshnet.cli.event_options import log_option
from meshnet.cli.options import backend_option, netns_options, output_option
from meshnet.core.kernel import systemd
from meshnet.core.kernel.netns import ContainerPid, Namespace, namespace_ref, open_namespace, require_capabilities
from meshnet.core.model.errors import EXIT_FAILED, EXIT_OK, NamespaceError, UsageError
from meshnet.core.model.text import printable
from meshnet.core.reconciler.session import BackendOption
from meshnet.host.backlog import hand_over
from meshnet.host.store import read_store
from meshnet.host.store_format import Stored
from meshnet.service.kernel_refusals import KernelRefusals
from meshnet.service.supervisor.events import EventHub, open_log
from meshnet.service.supervisor.followers import await_followers
from meshnet.service.supervisor.services import Supervisor, prepare_process
from meshnet.service.supervisor.stored_proxies import Options, StoredProxies
from meshnet.service.task import Task
from meshnet.service.watch.container_restarts import await_container, carry_over
from meshnet.service.watch.log import Entry, Log, warn_to
from meshnet.service.watch.loop import Folder, Watcher
from meshnet.service.watch.repair import Check, State
from meshnet.service.watch.spec_folder import Load, Loaded, is_from_folder

MAX_DETAILS = {"text": 10, "json": 100}
MAX_LINE = 1000


@click.command()
@netns_options
@click.option(
    "--dir",
    "directory",
    metavar="FOLDER",
    help="First apply FOLDER/*.yaml, and remove the specs whose file was deleted from it. SIGHUP does so again. "
    "Also run the proxies of these specs, as `meshnet up` does.",
)
@backend_option
@click.option("--once", is_flag=True, help="Repair once and exit. This also works beside a running watch.")
@click.option("--wait", is_flag=True, help="If the namespace already has a watch, take over when that one ends.")
@log_option("log_path")
@output_option
def watch(
    netns: str | None,
    pid: int | None,
    directory: str | None,
    backend: BackendOption,
    once: bool,
    wait: bool,
    log_path: str | None,
    output_format: str,
) -> int:
    """Restore the rules of the applied specs when another program changes them.

    This restores rules and routes that another program removed, follows cgroups, containers, links and IPv6, and
    reloads changed list files. Each repair is logged with its cause. `apply` and `remove` work beside it, and stopping
    it changes no rule. With -o json, the log goes to standard output, one object a line.

    With --container, it waits when the container stops, and applies the same specs at its next start.

    \b
    Examples:
      meshnet watch
      meshnet watch --dir /etc/meshnet
    """
    if backend != "auto" and directory is None:
        raise UsageError("--backend needs --dir", hint="applied specs keep their backend. Change it with `apply`")
    if once and log_path is not None:
        raise UsageError("--once runs no proxy, so it has nothing to log", hint="remove --once or --log")
    ref = namespace_ref(netns, pid)
    require_own_network(pid)
    require_capabilities(("CAP_NET_ADMIN",), "watching a network namespace")
    log = partial(print_entry, output_format)
    folder = None if directory is None else Folder(Path(directory).absolute(), backend, _was_killed())
    with open_namespace(ref) as namespace:
        if once:
            return _run_once(namespace, folder, log)
        prepare_process()
        with Supervisor(warn_to(log), EventHub(open_log(log_path))) as supervisor:
            watch_one = partial(_watch, supervisor, folder=folder, log=log, waits=wait)
            if isinstance(pid, ContainerPid):
                _follow(pid.name, namespace, watch_one, supervisor.signals, log)
            else:
                watch_one(namespace)
    if marker := _marker():
        marker.unlink(missing_ok=True)
    return EXIT_OK


def _watch(supervisor: Supervisor, namespace: Namespace, *, folder: Folder | None, log: Log, waits: bool) -> bool:
    """Watch a namespace, and run the proxies of the folder's specs. Return whether a signal has stopped that."""
    supervisor.report_in(namespace)
    tasks: list[Task] = [Watcher(namespace, log, folder, apply_with_warnings, waits=waits)]
    if folder is not None:
        is_wanted = partial(is_from_folder, folder.path)
        tasks.append(StoredProxies(supervisor, namespace, is_wanted, log, Options(folder=folder.path)))
    with KernelRefusals(namespace, supervisor.events) as refusals:
        return supervisor.run([*tasks, refusals], _announce_ready)


def _follow(name: str, first: Namespace, watch_one: Callable[[Namespace], bool], signals: int, log: Log) -> None:
    """Watch each namespace that the container gets, until a signal arrives."""
    namespace: Namespace | None = first
    stored = Stored()
    while namespace:
        with namespace:
            try:
                carry_over(stored, namespace, log)
                if watch_one(namespace):
                    return
                stored = read_store(namespace)
            except NamespaceError as error:  # it has stopped again
                log(Entry("warning", error.message))
        log(Entry("waiting", f"waiting for container {name} to start"))
        namespace = await_container(name, signals)


def _run_once(namespace: Namespace, folder: Folder | None, log: Log) -> int:
    loaded = Load(namespace, folder.path, folder.backend, log, apply_with_warnings).run() if folder else Loaded()
    if folder:
        hand_over(namespace, folder.path, loaded.backlog)
    outcome = Check(namespace, State(reported=loaded.warnings), ["--once"], log, None, apply_with_warnings).run()
    for warning in await_followers(namespace):
        log(Entry("warning", warning))
    return loaded.exit_code or (EXIT_FAILED if outcome.has_failed or outcome.has_unloaded_lists else EXIT_OK)


def _marker() -> Path | None:
    """Return a file that outlasts only a restart of the unit after a crash."""
    directory = Path(os.environ.get("RUNTIME_DIRECTORY", ""))
    return directory / "applied" if directory.name == systemd.RUNTIME_DIRECTORY else None


def _was_killed() -> bool:
    marker = _marker()
    return bool(marker and marker.exists())


def _announce_ready() -> None:
    with contextlib.suppress(OSError):
        if marker := _marker():
            marker.touch()
    systemd.notify_ready()


def print_entry(output_format: str, entry: Entry) -> None:
    """Print an event as one line. A log that can't be written must not end the repairs."""
    details = list(entry.details[: MAX_DETAILS[output_format]])
    if omitted := len(entry.details) - len(details):
        details.append(f"and {omitted:,} more")
    with contextlib.suppress(OSError):
        if output_format == "json":
            time = datetime.datetime.now(datetime.UTC).isoformat(timespec="milliseconds")
            fields = {"time": time, "event": entry.event, "message": entry.message, "causes": list(entry.causes)}
            click.echo(json.dumps({**fields, "details": details}))
            return
        level = f"{entry.event}: " if entry.event in ("warning", "error") else ""
        cause = f" (cause: {'; '.join(entry.causes)})" if entry.causes else ""
        # A whole ruleset after each flush would drown the causes.
        is_brief = entry.event == "repaired" and omitted
        rest = "" if is_brief else "; ".join(printable(line.strip(), MAX_LINE) for line in details)
        line = printable(f"meshnet: {level}{entry.message}{cause}", MAX_LINE)
        output.print_stderr(f"{line}: {rest}" if rest else line)
