"""``verify``: the proof, as a table."""

from __future__ import annotations

import sys

import click

import meshnet
from meshnet.cli import output
from meshnet.cli.options import backend_option, netns_options, output_option, spec_argument
from meshnet.model.errors import EXIT_NEGATIVE, EXIT_OK

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any


@click.command()
@spec_argument
@netns_options
@click.option("--peer", metavar="NAME|PATH", help="The namespace to send from; without it one is made, and taken away.")
@backend_option
@output_option
def verify(spec: str, output_format: str, **where: Any) -> int:
    """Send real packets for every flow that matters to SPEC and show where each lands. Exit 1 if any lands elsewhere.

    The namespace needs neither the application nor the proxy: verify brings listeners of its own, so their ports
    must be free. It leaves nothing behind. Rules that no packet touched are named at the end.

    \b
    Example:
      meshnet verify pod.yaml --netns pod
    """
    wanted = meshnet.load(spec)
    with click.progressbar(length=1, label="probes", file=sys.stderr, hidden=not sys.stderr.isatty()) as bar:

        def progress(done: int, total: int) -> None:
            bar.length = total
            bar.update(done - bar.pos)

        found = meshnet.verify(wanted, **where, progress=progress)
    output.print_notes(found.notices)
    output.print_result(found, output_format)
    return EXIT_OK if found.ok else EXIT_NEGATIVE
