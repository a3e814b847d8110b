"""``meshnet apply``, ``diff`` and ``remove``: change the specs of a namespace, or show what would change."""

from __future__ import annotations

import contextlib
import shlex
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import click

import meshnet
from meshnet.api.changes import MAX_CONFIRM_SECONDS, ssh_ports_at_risk
from meshnet.cli import output
from meshnet.cli.commands import confirm
from meshnet.cli.options import (
    SECONDS,
    backend_option,
    netns_options,
    optional_spec_argument,
    output_option,
    pod_manifest_option,
    spec_argument,
    with_options,
)
from meshnet.core.kernel.netns import ContainerPid
from meshnet.core.model.errors import EXIT_FAILED, EXIT_NEGATIVE, EXIT_OK
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.model.layout import paragraph
from meshnet.core.model.plan import BackendOption
from meshnet.core.model.spec import Spec
from meshnet.host.backlog import as_reload
from meshnet.host.change_results import Changes

dry_run_options = with_options(
    click.option("-n", "--dry-run", is_flag=True, help="Print the changes without making them."),
    click.option(
        "-v",
        "--verbose",
        is_flag=True,
        help="Say which backend is used. With --dry-run, also print the exact input for iptables-restore, nft and ip.",
    ),
)
reset_option = click.option(
    "--reset-connections", is_flag=True, help="End the open connections that the rules would now treat differently."
)


@click.command()
@spec_argument
@netns_options
@backend_option
@dry_run_options
@reset_option
@click.option(
    "--confirm-within",
    metavar="SECONDS",
    type=click.IntRange(1, MAX_CONFIRM_SECONDS),
    help="Roll back after this time, unless the change is confirmed at the prompt or with `meshnet confirm`.",
)
@output_option
def apply(
    spec: str, dry_run: bool, verbose: bool, confirm_within: int | None, output_format: str, **options: Any
) -> int:
    """Apply the rules and routes of SPEC to a network namespace.

    A Host replaces the Host of the same name, and an Interception the previous Interception. Other specs stay, and
    missing or modified rules are repaired. If a step fails, all changes are rolled back. Standard error says what is
    now captured, and why the spec will not work on this host.

    On a terminal, meshnet asks before an Interception sends the current namespace's SSH to a proxy that isn't running.

    With --confirm-within, the rollback happens even if the terminal is gone. On a terminal, meshnet waits, and the exit
    code is 1 after a rollback. Otherwise it returns at once.

    \b
    Examples:
      meshnet apply pod.yaml --netns pod
      meshnet apply - --container web < pod.yaml
      meshnet apply host.yaml --confirm-within 60
    """
    is_elsewhere = options["netns"] is not None or options["pid"] is not None
    is_final_here = not (dry_run or confirm_within or is_elsewhere)
    may_ask = is_final_here and output_format == "text" and confirm.has_terminal() and sys.stderr.isatty()
    with as_reload(Path(spec)) if is_final_here else contextlib.nullcontext():
        accepted = _load_unless_declined(spec, options["backend"]) if may_ask else spec
        changes = meshnet.apply(accepted, **options, dry_run=dry_run, confirm_within=confirm_within)
    if dry_run:
        return _print_dry_run(changes, output_format, "apply", verbose=verbose)
    source = "the spec" if spec == "-" else spec
    summary = f"applied {source} to {changes.namespace}"
    if isinstance(pid := options["pid"], ContainerPid):
        command = f"meshnet watch --container {shlex.quote(pid.name)}"
        print_warnings([f"a restart of {pid.name} removes these rules, unless `{command}` runs"])
    if confirm_within is None:
        return print_outcome(changes, output_format, summary, verbose=verbose)
    _print_notices(changes, verbose=verbose)
    return _await_confirmation(changes, output_format, summary, confirm_within, options["netns"], options["pid"])


def _load_unless_declined(path: str, backend: BackendOption) -> AnySpec:
    """Return a spec. If it would cut off SSH, ask first, and exit with code 1 unless the user agrees."""
    spec = meshnet.load(path)
    ports = ssh_ports_at_risk(spec, backend) if isinstance(spec, Spec) else []
    if not ports:
        return spec
    warning = (
        f"{path} would intercept SSH in the current namespace, where no proxy listens for it, so you couldn't log in "
        f"again. For a pod, pass --netns, --pid or --container. For this host, add {ports} to inbound.excludePorts"
    )
    print_warnings([warning])
    if not confirm.agrees("Apply it here anyway? Type yes or no: "):
        output.print_stderr("nothing was applied")
        raise click.exceptions.Exit(EXIT_NEGATIVE)
    return spec


def _await_confirmation(
    changes: Changes, output_format: str, summary: str, seconds: int, netns: str | None, pid: int | None
) -> int:
    target = ""
    if netns:
        target = f" --netns {shlex.quote(netns)}"
    elif pid:
        target = f" --pid {pid}"
    output.print_stderr(f"rolling back in {seconds} s, unless you run `meshnet confirm{target}`, best from a new login")
    stays = confirm.ask(netns, pid) if confirm.has_terminal() else None
    state = {None: "waiting", True: "confirmed", False: "rolled back"}[stays]
    text = "not confirmed: rolled back" if stays is False else _summarise(changes, summary)
    output.print_result(changes, output_format, text, changed=bool(changes) and stays is not False, confirmation=state)
    return EXIT_NEGATIVE if stays is False else EXIT_OK


@click.command()
@optional_spec_argument
@pod_manifest_option
@netns_options
@backend_option
@click.option("-v", "--verbose", is_flag=True, help="Say which backend is used.")
@output_option
def diff(spec: str | None, verbose: bool, output_format: str, **options: Any) -> int:
    """Show the differences between SPEC and a network namespace.

    Without SPEC or --pod, diff uses the applied specs, or else a pod's record, or else its rules.

    Lines that start with + are missing from the namespace, and lines that start with - should not be there. The other
    applied specs stay, as with `apply`. The exit code is 1 if there are differences, and 3 if the rules can't be read.
    For a pod, it is 0 if every packet is treated as the spec says, and 1 if not, whichever lines differ.

    \b
    Examples:
      meshnet diff
      meshnet diff pod.yaml --netns pod
    """
    changes = meshnet.diff(spec, **options)
    _print_notices(changes, verbose=verbose)
    if changes.mismatch and changes.differences and not changes.has_losses:
        output.print_notes([changes.mismatch])
    output.print_result(changes, output_format, _diff_text(changes), in_sync=not changes)
    if changes.mismatch and changes.follows is None:
        return EXIT_FAILED
    return EXIT_NEGATIVE if changes else EXIT_OK


def _diff_text(changes: Changes) -> str:
    if changes:
        return output.colour_diff(changes) if changes.differences else changes.mismatch
    if not changes.differences:
        return output.colour_success("in sync")
    answer = output.colour_success("in sync: the pod follows the spec, although apply would change these lines")
    return f"{answer}\n{output.colour_diff(changes)}"


@click.command()
@optional_spec_argument
@netns_options
@backend_option
@click.option("--name", metavar="NAME", help="Remove only the spec of this name, and keep the others.")
@dry_run_options
@reset_option
@click.option("--drain", is_flag=True, help="Stop intercepting new connections, and wait for open ones to close first.")
@click.option(
    "--timeout",
    "--patience",
    "patience",
    metavar="SECONDS",
    type=SECONDS,
    default=300.0,
    show_default=True,
    help="With --drain, the maximum time to wait.",
)
@output_option
def remove(
    spec: str | None, dry_run: bool, verbose: bool, drain: bool, patience: float, output_format: str, **options: Any
) -> int:
    """Remove all rules, chains, policy rules, routes and addresses that meshnet added to a namespace.

    With a SPEC file or --name, remove only the applied spec of that name. Other programs' rules are not touched.

    Removing the rules can break intercepted connections. With --drain, meshnet first stops intercepting new connections
    and waits for the open ones to close. If the wait exceeds --timeout seconds, it keeps the remaining rules and exits
    with code 1. It can't drain one spec among several.

    \b
    Examples:
      meshnet remove --netns pod
      meshnet remove lan.yaml
      meshnet remove --name lan
      meshnet remove --netns pod --drain --timeout 60
    """

    def progress(count: int) -> None:
        output.print_stderr(f"draining: {_connections_phrase(count)} still open")

    if spec is not None:
        options["name"] = _name_in_file(spec, options["name"])
    changes = meshnet.remove(**options, dry_run=dry_run, drain=patience if drain else None, progress=progress)
    if dry_run:
        return _print_dry_run(changes, output_format, "remove", verbose=verbose)
    removed = "meshnet's rules" if options["name"] is None else f"the spec {options['name']}"
    return print_outcome(changes, output_format, f"removed {removed} from {changes.namespace}", verbose=verbose)


def _name_in_file(path: str, name_option: str | None) -> str:
    if name_option is not None:
        raise meshnet.UsageError("SPEC cannot be combined with --name", hint="use only one of them")
    try:
        return meshnet.load(path).name
    except (meshnet.UsageError, meshnet.SpecError) as error:
        error.hint = "to remove a spec without its file, use --name NAME. `meshnet status` lists the names"
        raise


def _print_dry_run(changes: Changes, output_format: str, command: str, *, verbose: bool) -> int:
    """Print the changes that a dry run would make, and return the exit code."""
    _print_notices(changes, verbose=verbose)
    text = "\n".join(map(str, changes.steps)) if verbose else output.colour_diff(changes)
    output.print_result(changes, output_format, text if changes else f"nothing to {command}", dry_run=True)
    return EXIT_OK


def print_outcome(changes: Changes, output_format: str, summary: str, *, verbose: bool = False) -> int:
    """Print the result of an apply or remove, and return the exit code. ``summary`` is the message for success."""
    _print_notices(changes, verbose=verbose)
    text = _summarise(changes, summary)
    is_incomplete = changes.left_open or changes.superseded
    output.print_result(
        changes, output_format, text if is_incomplete else output.colour_success(text), changed=bool(changes)
    )
    return EXIT_NEGATIVE if is_incomplete else EXIT_OK


def _summarise(changes: Changes, summary: str) -> str:
    if changes.superseded:
        summary = "removal cancelled: another spec was applied while meshnet waited for connections to close"
    elif changes.left_open:
        summary = (
            f"drain timed out: {_connections_phrase(changes.left_open)} still open, so some rules were kept. "
            "Run `meshnet remove` again later"
        )
    elif changes:
        summary += f": {len(changes)} change{'s' if len(changes) != 1 else ''}"
    else:
        summary = "nothing to do: already up to date"
    return summary


def _print_notices(changes: Changes, *, verbose: bool) -> None:
    if verbose or not changes.is_usual_backend:
        output.print_stderr(f"using backend {changes.backend} (reason: {changes.reason})")
    output.print_notes(changes.notices)
    print_summary(changes.summary)
    print_warnings(changes.warnings)


def print_summary(lines: Iterable[str]) -> None:
    for line in lines:
        name, separator, text = line.partition(": ")
        output.print_stderr(paragraph(text, name + separator))


def print_warnings(warnings: Iterable[str]) -> None:
    for warning in warnings:
        output.print_stderr(paragraph(warning, "warning: "))


def _connections_phrase(count: int) -> str:
    """Return "1 intercepted connection is" or "N intercepted connections are"."""
    return f"{count} intercepted connection{' is' if count == 1 else 's are'}"
