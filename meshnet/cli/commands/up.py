"""``meshnet up``: apply specs, run their proxies, and keep both until a signal arrives."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from functools import partial
from typing import Any

import click

from meshnet.checks.warnings import apply_with_warnings
from meshnet.cli import output
from meshnet.cli.commands.apply import print_summary, print_warnings, reset_option
from meshnet.cli.commands.watch import print_entry
from meshnet.cli.conflicts import spec_beside_flags
from meshnet.cli.event_options import learn_option, log_option
from meshnet.cli.options import access_options, backend_option, output_option
from meshnet.core.kernel import systemd
from meshnet.core.kernel.process.command_line import hide_credentials
from meshnet.core.model.errors import EXIT_OK, UsageError
from meshnet.core.model.value import replace
from meshnet.core.reconciler.session import BackendOption
from meshnet.host import flag_spec
from meshnet.host.change_results import Changes
from meshnet.service.supervisor.services import prepare_process
from meshnet.service.supervisor.up import SpecArguments, Up
from meshnet.service.watch.log import Entry

PRINTED_PASSWORD_FILE = "upstream.secret"  # noqa: S105 (a file's name)
CONTAINER_GAP = (
    "each time a container starts, it connects freely until meshnet has found it. To confine it from its first "
    "packet, give it a network of its own, and pass that bridge to --from-interface"
)
WATCHER_EVENTS = ("watching", "waiting")
"""These describe the watcher itself, which is only a part of this command."""


@click.command()
@click.argument("files", metavar="[SPEC]...", nargs=-1)
@click.option("--from-user", "users", multiple=True, metavar="USER", help="Intercept this user. Can be repeated.")
@click.option("--from-interface", "interfaces", multiple=True, metavar="NAME", help="Intercept this interface's LAN.")
@click.option("--from-container", "containers", multiple=True, metavar="NAME", help="Intercept this container.")
@click.option("--proxy", metavar="URL", help="Connect through this proxy: http://, https:// or socks5://.")
@click.option(
    "--direct",
    multiple=True,
    metavar="HOSTS",
    help="With --proxy: reach these hosts without it. Takes the patterns of --allow, or the value of NO_PROXY.",
)
@click.option(
    "--resolver",
    metavar="ADDRESS",
    help="Ask this DNS server through --proxy.  [default: the client's or the host's, if public]",
)
@click.option("--password-file", metavar="FILE", help="Read the password for the user in --proxy from FILE.")
@access_options
@click.option(
    "--real-addresses",
    is_flag=True,
    default=None,
    help="Without --proxy: let the real addresses of allowed names pass in the kernel, with any other site on them.",
)
@click.option("--name", metavar="NAME", help="Name of the spec that the flags make.  [default: from the clients]")
@click.option("--print-spec", "--print", "prints", is_flag=True, help="Print the spec that the flags make, and exit.")
@log_option("log_path")
@learn_option
@click.option(
    "--workers",
    type=click.IntRange(1, 64),
    metavar="N",
    help="Processes that relay TCP for action: proxy.  [default: one for each core, up to 4]",
)
@reset_option
@backend_option
@output_option
def up(
    files: tuple[str, ...],
    prints: bool,
    log_path: str | None,
    learn: str | None,
    workers: int | None,
    reset_connections: bool,
    backend: BackendOption,
    output_format: str,
    **options: Any,
) -> int:
    """Send a user, a container or a LAN through a proxy, or let it reach only some names.

    This applies each SPEC, or the spec that the flags make, runs the proxies for `action: proxy`, `domains` and
    `unwrap`, and prints `ready`. It then restores the rules after a flush, replaces a proxy that dies or hangs, and
    reloads changed lists. SIGHUP reads the specs again, and applies all or none. SIGUSR1 reopens the log.

    Ctrl-C and SIGTERM remove the specs. After SIGQUIT or a crash the rules stay, so the selected traffic stops until
    the next `up`. To start at boot, put the specs in /etc/meshnet and see `meshnet systemd`.

    \b
    Examples:
      meshnet up --from-user alice --proxy socks5://127.0.0.1:9050
      meshnet up --from-interface br-lan --proxy socks5://127.0.0.1:1080
      meshnet up --from-interface br-agent --allow 'github.com, pypi.org, *.pythonhosted.org'
      meshnet up office.yaml
    """
    flags = _read_flags(files, options, prints=prints, is_logged=log_path is not None or learn is not None)
    if flags and flags.senders["containers"] and (flags.is_confined or flags.deny or flags.proxy):
        output.print_notes((CONTAINER_GAP,))
    if flags and prints:
        _print_spec(flags, output_format)
        _warn_of_unprinted(log_path, learn)
        return EXIT_OK
    if flags:
        flag_spec.require_known_users(flags)
    prepare_process()
    log = partial(_print_entry, output_format)
    command = Up(
        SpecArguments(files, flags), backend, apply_with_warnings, log, _print_changes, reset_connections, learn
    )
    command.run(log_path, workers, partial(_announce_ready, output_format))
    return EXIT_OK


def _read_flags(
    files: Sequence[str], options: dict[str, Any], *, prints: bool, is_logged: bool
) -> flag_spec.Flags | None:
    if options["proxy"] is not None:
        hide_credentials(options["proxy"])
    if files and (prints or any(value not in (None, ()) for value in options.values())):
        raise spec_beside_flags(files)
    if files:
        return None
    senders = {key: options.pop(key) for key in flag_spec.OPTIONS}
    if not any(senders.values()):
        raise UsageError("no SPEC and no client", hint="pass a spec, --from-user, --from-interface or --from-container")
    url = options.pop("proxy")
    return flag_spec.Flags(
        senders, is_logged=is_logged, proxy=None if url is None else flag_spec.parse_proxy_flag(url), **options
    )


def _print_spec(flags: flag_spec.Flags, output_format: str) -> None:
    from meshnet.core.spec.dump import to_document, to_yaml

    patterns = flag_spec.read_patterns(flags)
    spec = flag_spec.build_spec(flags, patterns)
    print_warnings(tuple(flag_spec.flag_warnings(flags, patterns)))
    if flags.proxy and flags.proxy.password:
        spec = replace(spec, upstreams=(replace(spec.upstreams[0], password_file=PRINTED_PASSWORD_FILE),))
        output.print_notes((f"a spec holds no password, so write it to {PRINTED_PASSWORD_FILE} beside the spec",))
    output.print_result(to_document(spec), output_format, to_yaml(spec))


def _warn_of_unprinted(log_path: str | None, learn: str | None) -> None:
    if log_path is not None:
        output.print_notes((f"a spec has no log, so pass --log {shlex.quote(log_path)} to `meshnet systemd` or `up`",))
    if learn is not None:
        output.print_notes(
            (f"nothing is learned with --print. To enforce the file, use --policy {shlex.quote(learn)}",)
        )


def _print_changes(changes: Changes) -> None:
    output.print_notes(changes.notices)
    print_summary(changes.summary)
    print_warnings(changes.warnings)


def _print_entry(output_format: str, entry: Entry) -> None:
    if entry.event not in WATCHER_EVENTS:
        print_entry(output_format, entry)


def _announce_ready(output_format: str) -> None:
    if output_format == "json":
        print_entry(output_format, Entry("ready", "ready"))
    else:
        click.echo("ready")
    systemd.notify_ready()
