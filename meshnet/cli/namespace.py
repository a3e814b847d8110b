"""``apply``, ``diff`` and ``remove``: the commands that read or change a namespace."""

from __future__ import annotations

import click

import meshnet
from meshnet.cli import output
from meshnet.cli.options import SECONDS, backend_option, netns_options, output_option, spec_argument, with_options
from meshnet.model.errors import EXIT_NEGATIVE, EXIT_OK

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from meshnet.reconciler.changes import Changes

dry_run_options = with_options(
    click.option("-n", "--dry-run", is_flag=True, help="Print what would change, and change nothing."),
    click.option("-v", "--verbose", is_flag=True, help="With --dry-run: print all that the tools would get."),
)


@click.command()
@spec_argument
@netns_options
@backend_option
@dry_run_options
@output_option
def apply(spec: str, dry_run: bool, verbose: bool, output_format: str, **where: Any) -> int:
    """Make a namespace do what SPEC says: all or nothing, repairing whatever half or tampered state is there.

    A spec that was applied before is replaced in one go; the second run of the same one changes nothing.

    \b
    Examples:
      meshnet apply pod.yaml --netns pod
      meshnet apply - --pid 4711 < pod.yaml
    """
    wanted = meshnet.load(spec)
    if dry_run:
        return _show(meshnet.diff(wanted, **where), output_format, "apply", verbose=verbose)
    changes = meshnet.apply(wanted, **where)
    return _tell(changes, output_format, f"applied {wanted.name} to {changes.namespace}")


@click.command()
@spec_argument
@netns_options
@backend_option
@output_option
def diff(spec: str, output_format: str, **where: Any) -> int:
    """Show what differs between SPEC and a namespace: + is missing there, - is too much. Exit 1 if anything differs.

    \b
    Example:
      meshnet diff pod.yaml --netns pod
    """
    changes = meshnet.diff(meshnet.load(spec), **where)
    _notices(changes)
    output.print_result(
        changes, output_format, output.colour_diff(changes) if changes else "in sync", in_sync=not changes
    )
    return EXIT_NEGATIVE if changes else EXIT_OK


@click.command()
@netns_options
@backend_option
@dry_run_options
@click.option("--drain", is_flag=True, help="Capture nothing new, and wait until all captured connections have ended.")
@click.option(
    "--patience",
    metavar="SECONDS",
    type=SECONDS,
    default=300.0,
    show_default=True,
    help="With --drain: how long to wait at most.",
)
@output_option
def remove(dry_run: bool, verbose: bool, drain: bool, patience: float, output_format: str, **where: Any) -> int:
    """Remove everything meshnet added to a namespace: rules, chains, policy rules, routes, addresses. Needs no spec.

    What is ours is known by its tag; what is anybody else's stays as it is. A connection that was captured may break
    with it, unless --drain waits for its end; when the patience is over first, the rules that carry it stay, nothing
    new is captured, and the exit code is 1.

    \b
    Examples:
      meshnet remove --netns pod
      meshnet remove --netns pod --drain --patience 60
    """

    def progress(count: int) -> None:
        output.print_stderr(f"… {_connections(count)} open; nothing new is captured")

    changes = meshnet.remove(**where, dry_run=dry_run, drain=patience if drain else None, progress=progress)
    if dry_run:
        return _show(changes, output_format, "remove", verbose=verbose)
    return _tell(changes, output_format, f"removed meshnet's rules from {changes.namespace}")


def _show(changes: Changes, output_format: str, verb: str, *, verbose: bool) -> int:
    _notices(changes)
    text = "\n".join(map(str, changes.steps)) if verbose else output.colour_diff(changes)
    output.print_result(changes, output_format, text if changes else f"nothing to {verb}", dry_run=True)
    return EXIT_OK


def _tell(changes: Changes, output_format: str, done: str) -> int:
    _notices(changes)
    if changes.superseded:
        done = "a spec was applied meanwhile: its rules stay"
    elif changes.left_open:
        done = f"{_connections(changes.left_open)} still open; what carries them stays: remove again when they end"
    elif changes:
        done += f": {len(changes)} change{'s' if len(changes) != 1 else ''}"
    else:
        done = "nothing to do: already as it should be"
    output.print_result(changes, output_format, done, changed=bool(changes))
    return EXIT_NEGATIVE if changes.left_open or changes.superseded else EXIT_OK


def _notices(changes: Changes) -> None:
    output.print_stderr(f"backend {changes.backend}: {changes.reason}")
    output.print_notes(changes.notices)


def _connections(count: int) -> str:
    return f"{count} captured connection{' is' if count == 1 else 's are'}"
