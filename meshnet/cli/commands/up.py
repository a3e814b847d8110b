"""``meshnet up``: apply specs, run their proxies, and keep both until a signal arrives."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Sequence
from functools import cache, partial
from typing import Any

import click

import meshnet
from meshnet.api.warnings import apply_with_warnings
from meshnet.cli import output
from meshnet.cli.commands.apply import print_summary, print_warnings
from meshnet.cli.commands.run import validate_log_path
from meshnet.cli.commands.watch import print_entry
from meshnet.cli.options import access_options, backend_option, output_option
from meshnet.host import flag_spec
from meshnet.host.store import read_store
from meshnet.host.supervisor.egress_plans import Passwords, upstream_address
from meshnet.host.supervisor.services import POLL_SECONDS
from meshnet.host.supervisor.stored_proxies import Options, StoredProxies
from meshnet.host.user_files import as_spec, spec_directory
from meshnet.host.watch import list_files
from meshnet.host.watch.lock import only_supervisor
from meshnet.host.watch.log import Entry, Log
from meshnet.host.watch.loop import Watcher, signal_pipe
from meshnet.kernel import systemd
from meshnet.kernel.netns import Namespace, open_namespace, require_capabilities
from meshnet.kernel.process.command_line import hide_credentials
from meshnet.kernel.process.locks import NamespaceLock
from meshnet.model.errors import EXIT_OK, MeshnetError, UsageError
from meshnet.model.host_spec import AnySpec, HostSpec
from meshnet.model.value import replace
from meshnet.proxy.connection_log import RecordWriter
from meshnet.reconciler.session import BackendOption

PRINTED_PASSWORD_FILE = "upstream.secret"  # noqa: S105 (a file's name)
WATCHER_EVENTS = ("watching", "waiting")
"""These describe the watcher itself, which is only a part of this command."""


@click.command()
@click.argument("files", metavar="[SPEC]...", nargs=-1)
@click.option("--from-user", "users", multiple=True, metavar="USER", help="Take this user's traffic. Can be repeated.")
@click.option("--from-interface", "interfaces", multiple=True, metavar="NAME", help="Take the traffic of this LAN.")
@click.option("--from-container", "containers", multiple=True, metavar="NAME", help="Take this container's traffic.")
@click.option("--proxy", metavar="URL", help="Connect through this proxy: http://, https:// or socks5://.")
@click.option("--password-file", metavar="FILE", help="Read the password for the user in --proxy from FILE.")
@access_options
@click.option("--name", metavar="NAME", help="Name of the spec that the flags make.  [default: from the senders]")
@click.option("--print", "prints", is_flag=True, help="Print the spec that the flags make, and exit.")
@click.option(
    "--log",
    "log_path",
    metavar="FILE",
    callback=validate_log_path,
    help="Log each connection to FILE as a line of JSON. Use - for standard error.",
)
@click.option(
    "--workers",
    type=click.IntRange(1, 64),
    metavar="N",
    help="Processes that relay TCP for action: proxy.  [default: one for each core, up to 4]",
)
@backend_option
@output_option
def up(
    files: tuple[str, ...],
    prints: bool,
    log_path: str | None,
    workers: int | None,
    backend: BackendOption,
    output_format: str,
    **options: Any,
) -> int:
    """Send a user, a container or a LAN through a proxy, or let it reach only some names.

    This applies each SPEC, or the spec that the flags make, runs the proxies for `action: proxy`, `domains` and
    `unwrap`, and prints `ready`. It then restores the rules after a flush, restarts a proxy that dies, and reloads
    changed lists. SIGHUP reads the specs again.

    Ctrl-C and SIGTERM remove the specs. If it is killed, the rules stay, so the selected traffic stops. To start at
    boot, put the specs in /etc/meshnet and see `meshnet systemd`.

    \b
    Examples:
      meshnet up --from-user alice --proxy socks5://127.0.0.1:9050
      meshnet up --from-interface br-lan --proxy socks5://127.0.0.1:1080
      meshnet up --from-container agent --allow 'github.com, pypi.org, *.pythonhosted.org'
      meshnet up office.yaml
    """
    flags = _read_flags(files, options, prints=prints)
    if flags and prints:
        _print_spec(flags, output_format)
        return EXIT_OK
    source = _Source(files, flags)
    specs = source.read()
    require_capabilities(("CAP_NET_ADMIN",), "changing the rules")
    if any(isinstance(spec, HostSpec) and spec.uses_own_proxy for spec in specs):
        require_capabilities(("CAP_SETUID", "CAP_SETGID"), "running the proxy as a user of its own")
    names = [spec.name for spec in specs]
    settings = Options(_open_log(log_path), source.passwords, workers, names)
    log = partial(_print_entry, output_format)
    with signal_pipe() as signals, open_namespace() as namespace, contextlib.ExitStack() as stack:
        with NamespaceLock(namespace):  # which creates the folder of the other locks
            for name in names:
                stack.enter_context(only_supervisor(namespace, name))
        _apply_all(namespace, specs, backend)
        with _Proxies(namespace, source, backend, log, settings) as proxies:
            on_ready = cache(partial(_announce_ready, output_format))  # a watcher that waited is ready twice
            watcher = Watcher(namespace, log, None, on_ready, apply_with_warnings, proxies, proxies.reload)
            watcher.run(waits=True, signals=signals)
            proxies.drain(signals)
        # An error above leaves the rules, as a crash does.
        for name in _remove(namespace, names, backend):
            log(Entry("stopped", f"removed {name}"))
    return EXIT_OK


def _read_flags(files: Sequence[str], options: dict[str, Any], *, prints: bool) -> flag_spec.Flags | None:
    if options["proxy"] is not None:
        hide_credentials(options["proxy"])
    if files and (prints or any(value not in (None, ()) for value in options.values())):
        raise UsageError("a SPEC cannot be combined with the flags that make one", hint="put them in the spec")
    if files:
        return None
    senders = {key: options.pop(key) for key in flag_spec.OPTIONS}
    if not any(senders.values()):
        raise UsageError("no SPEC and no sender", hint="pass a spec, --from-user, --from-interface or --from-container")
    url = options.pop("proxy")
    return flag_spec.Flags(senders, proxy=None if url is None else flag_spec.parse_proxy_flag(url), **options)


def _print_spec(flags: flag_spec.Flags, output_format: str) -> None:
    from meshnet.spec.dump import to_document, to_yaml

    spec = flag_spec.build_spec(flags)
    if flags.proxy and flags.proxy.password:
        spec = replace(spec, upstreams=(replace(spec.upstreams[0], password_file=PRINTED_PASSWORD_FILE),))
        output.print_notes((f"a spec holds no password, so write it to {PRINTED_PASSWORD_FILE} beside the spec",))
    output.print_result(to_document(spec), output_format, to_yaml(spec))


class _Source:
    """The specs of the command line."""

    def __init__(self, files: Sequence[str], flags: flag_spec.Flags | None) -> None:
        self._files, self._flags = files, flags
        self.passwords: Passwords = flags.passwords if flags else {}
        self.policy = flags.policy if flags else None
        self._policy_state: object = None

    def read(self) -> list[AnySpec]:
        """Return the specs. Raises a MeshnetError if one is invalid, or a password can't be read."""
        self._policy_state = self.policy and list_files.signature(self.policy)
        specs: list[AnySpec] = [flag_spec.build_spec(self._flags)] if self._flags else list(map(as_spec, self._files))
        if len({spec.name for spec in specs}) < len(specs):
            raise UsageError("two of the specs have the same name", hint="give each its own `name`")
        for spec in specs:
            for upstream in spec.upstreams if isinstance(spec, HostSpec) else ():
                upstream_address(upstream, spec_directory(spec.source.file), self.passwords)
        return specs

    def has_new_policy(self) -> bool:
        """Return whether the policy file has changed, and is no longer being written."""
        state = list_files.state(self.policy, self._policy_state) if self.policy else None
        return isinstance(state, list_files.Signature) and state.is_regular and state != self._policy_state


class _Proxies(StoredProxies):
    """Also applies the specs again when their source changes."""

    def __init__(
        self, namespace: Namespace, source: _Source, backend: BackendOption, log: Log, options: Options
    ) -> None:
        super().__init__(namespace, lambda entry: entry.name in options.held, log, options)
        self._source, self._backend = source, backend

    @property
    def due(self) -> float:
        # Beside another watcher, no event announces a change of the store.
        return min(super().due, math.inf if self.services else time.monotonic() + POLL_SECONDS)

    def step(self) -> None:
        if self._source.has_new_policy():
            self.reload()
        super().step()

    def reload(self) -> None:
        try:
            specs = self._source.read()
            if {spec.name for spec in specs} != set(self._options.held):
                raise UsageError("the name of a spec has changed", hint="restart meshnet up")
            _apply_all(self._namespace, specs, self._backend)
        except MeshnetError as error:
            message, *details = error.lines()
            self._log(Entry("error", f"keeping the previous rules: {message}", details=details))


def _apply_all(namespace: Namespace, specs: Sequence[AnySpec], backend: BackendOption) -> None:
    """Apply the specs. If one fails, remove those that were not applied before."""
    before = {entry.name for entry in read_store(namespace).specs}
    for spec in specs:
        try:
            changes = meshnet.apply(spec, backend=backend)
        except MeshnetError:
            _remove(namespace, [one.name for one in specs if one.name not in before], backend)
            raise
        output.print_notes(changes.notices)
        print_summary(line for line in changes.summary if line.partition(": ")[0] == spec.name)
        print_warnings(changes.warnings)


def _remove(namespace: Namespace, names: Sequence[str], backend: BackendOption) -> list[str]:
    """Remove those of the specs that are still stored, and return their names."""
    stored = [entry.name for entry in read_store(namespace).specs if entry.name in names]
    for name in stored:
        meshnet.remove(name=name, backend=backend)
    return stored


def _open_log(path: str | None) -> RecordWriter | None:
    try:
        return None if path is None else RecordWriter(path)
    except OSError as error:
        raise UsageError(f"cannot write to {path}: {error.strerror}", hint="pass another path to --log") from error


def _print_entry(output_format: str, entry: Entry) -> None:
    if entry.event not in WATCHER_EVENTS:
        print_entry(output_format, entry)


def _announce_ready(output_format: str) -> None:
    if output_format == "json":
        print_entry(output_format, Entry("ready", "ready"))
    else:
        with contextlib.suppress(OSError):
            click.echo("ready")
    systemd.notify_ready()
