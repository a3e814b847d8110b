"""``lab``: scenarios with real servers, and a lab to look around in."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

import click

import meshnet
from meshnet.cli import output
from meshnet.cli.options import choose_sidecar, output_option, sidecar_option, spec_argument
from meshnet.model.errors import EXIT_OK, EXIT_UNAVAILABLE

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from meshnet.lab.scenario import ApplicationKind, LabBackend
    from meshnet.lab.servers import ProxyKind

NEEDED = ("CAP_NET_ADMIN", "CAP_SYS_ADMIN", "CAP_NET_RAW")
PROGRESS_SECONDS = 10.0


@click.group()
def lab() -> None:
    """Reproduce the bugs of transparent interception, and their cures, with real servers in namespaces of their own."""


@lab.command("list")
@output_option
def list_command(output_format: str) -> None:
    """List the scenarios, and say which can't run here."""
    from meshnet.lab.catalog import list_scenarios, missing_conformance_notice
    from meshnet.model.layout import table

    output.print_notes(filter(None, [missing_conformance_notice()]))
    found = list_scenarios()
    rows = [(item.name, item.rows, item.about) for item in found]
    output.print_result({"scenarios": found}, output_format, table(("scenario", "rows", "about"), rows))
    output.print_notes(f"{item.name} can't run here: {item.skip_reason}" for item in found if item.skip_reason)


@lab.command()
@click.argument("names", nargs=-1, metavar="[NAME]...")
@click.option("--all", "everything", is_flag=True, help="Every scenario.")
@click.option("--report", metavar="DIR", help="Write the page, the data and the packets there.")
@click.option("--at-once", type=click.IntRange(1, 64), default=3, show_default=True, help="Rows at one time.")
@click.option("-v", "--verbose", is_flag=True, help="Every row with its evidence, and not only what differs.")
@output_option
def run(
    names: tuple[str, ...], everything: bool, report: str | None, at_once: int, verbose: bool, output_format: str
) -> int:
    """Run scenarios and compare what was measured with what should be.

    Each row has a client, a pod and a sidecar in namespaces without a name, which end with this command, however it
    ends. Nothing outside them is touched.

    \b
    Examples:
      meshnet lab run source-hidden source-kept
      meshnet lab run --all --report out
    """
    from meshnet.kernel.netns import require_capabilities
    from meshnet.lab import catalog, runner
    from meshnet.lab import report as reports

    if bool(names) == everything:
        raise meshnet.UsageError("name scenarios, or say --all", hint="meshnet lab list shows what there is")
    scenarios, skipped = catalog.select_scenarios(names)
    output.print_notes(filter(None, [catalog.missing_conformance_notice() if everything else ""]))
    output.print_notes(f"{name} is left out: {why}" for name, why in skipped.items())
    require_capabilities(NEEDED, "a lab")
    folder = _folder(report) if report is not None else None
    with _Progress(sum(len(item.rows) for item in scenarios)) as progress:
        ran = runner.run(scenarios, progress.hear, at_once=at_once, folder=folder)
    if folder is not None:
        reports.write_report(ran, folder)
        output.print_stderr(f"written: {folder / 'index.html'}")
    output.print_result(
        reports.report_data(ran),
        output_format,
        reports.format_details(ran) if verbose else reports.format_summary(ran),
        skipped=skipped,
    )
    return max((item.exit_code for item in ran), default=EXIT_OK) or (EXIT_UNAVAILABLE if skipped else EXIT_OK)


def _folder(name: str) -> Path:
    """Make the report's folder first: a run of minutes shouldn't end with the news that there is no place for it."""
    folder = Path(name)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if not os.access(folder, os.W_OK):
            raise PermissionError(0, "not permitted")
    except OSError as error:
        hint = "a directory's name for --report"
        raise meshnet.UsageError(f"can't write into {name}: {error.strerror}", hint=hint) from error
    return folder


class _Progress:
    """A bar on a terminal; elsewhere a line every ten seconds, and one for each row that isn't as expected."""

    def __init__(self, total: int) -> None:
        self._bar: Any = None
        self._total = total
        self._done = 0
        self._shown = time.monotonic()

    def __enter__(self) -> _Progress:
        if sys.stderr.isatty():
            self._bar = click.progressbar(
                length=self._total, file=sys.stderr, show_pos=True, item_show_func=lambda item: item
            )
            self._bar.__enter__()
        return self

    def __exit__(self, *said: Any) -> None:
        if self._bar is not None:
            self._bar.__exit__(*said)

    def hear(self, name: str, row: str, ok: bool) -> None:
        if self._bar is not None:
            self._bar.update(1, name)
            return
        self._done += 1
        if not ok:
            output.print_stderr(f"{name}, {row}: not as expected")
        if time.monotonic() - self._shown >= PROGRESS_SECONDS:
            self._shown = time.monotonic()
            output.print_stderr(f"{self._done} of {self._total} rows done")


def prefix_option(command: Any) -> Any:
    return click.option(
        "--prefix",
        default="mnlab-",
        show_default=True,
        help="What the lab's namespaces are called by, ahead of the place.",
    )(command)


@lab.command()
@spec_argument
@sidecar_option
@click.option("--application", type=click.Choice(["echo", "nginx"]), default="echo", show_default=True)
@click.option(
    "--backend",
    type=click.Choice(["iptables-nft", "iptables-legacy", "nftables"]),
    default="iptables-nft",
    show_default=True,
    help="Who loads the rules.",
)
@prefix_option
@output_option
def up(
    spec: str,
    sidecar: ProxyKind | None,
    application: ApplicationKind,
    backend: LabBackend,
    prefix: str,
    output_format: str,
) -> None:
    """Build a client and a pod for SPEC, with an application and a sidecar, and leave them running.

    One lab at a time: an earlier one of the same prefix goes. `lab shell` enters it, `lab down` ends it.
    """
    from meshnet.kernel.netns import require_capabilities
    from meshnet.lab import keeper

    require_capabilities(NEEDED, "a lab")
    output.print_result(
        keeper.start_lab(meshnet.load(spec), choose_sidecar(sidecar), application, backend, prefix), output_format
    )


@lab.command()
@prefix_option
@output_option
def down(prefix: str, output_format: str) -> None:
    """End what `up` started, also what is left of one that was killed."""
    from meshnet.lab.keeper import stop_lab

    ended, left = stop_lab(prefix)
    text = "there was no lab" if not ended and not left else "the lab is gone"
    output.print_result({"keepers": ended, "leftovers": left}, output_format, text)


@lab.command(context_settings={"ignore_unknown_options": True})
@click.argument("place", type=click.Choice(["client", "pod"]), default="pod")
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@prefix_option
def shell(place: str, command: tuple[str, ...], prefix: str) -> None:
    """Run a shell, or a command, in a place of the lab that `up` built.

    \b
    Examples:
      meshnet lab shell
      meshnet lab shell client -- curl -s http://10.244.9.10/peer
    """
    from meshnet.kernel.netns import namespace_ref, open_namespace

    words = list(command) or [os.environ.get("SHELL") or "/bin/sh"]
    try:
        opened = open_namespace(namespace_ref(f"{prefix}{place}"))
    except meshnet.NamespaceError as error:
        raise meshnet.NamespaceError(error.message, hint="meshnet lab up SPEC builds one") from error
    with opened as namespace, namespace.entered():
        try:
            os.execvp(words[0], words)  # noqa: S606
        except FileNotFoundError as error:
            raise meshnet.UsageError(f"there is no program {words[0]}") from error
