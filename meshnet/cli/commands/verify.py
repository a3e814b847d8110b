"""``meshnet verify``: test the rules with packets, and a running pod with real connections."""

from __future__ import annotations

import io
import sys
from typing import Any

import click

import meshnet
from meshnet.cli import output
from meshnet.cli.options import (
    backend_option,
    netns_options,
    optional_spec_argument,
    output_option,
    pod_manifest_option,
)
from meshnet.cli.signals import clean_up_on_termination
from meshnet.core.model.errors import EXIT_NEGATIVE, EXIT_OK


@click.command()
@optional_spec_argument
@pod_manifest_option
@netns_options
@click.option(
    "--connect",
    metavar="PORT[/PATH]",
    multiple=True,
    help="Also make real connections to this port of the application. PATH must get an HTTP status below 400. "
    "Can be repeated.",
)
@click.option(
    "--reach",
    metavar="HOST:PORT",
    multiple=True,
    help="Also connect from the pod to this real server. Can be repeated.",
)
@click.option("--peer", metavar="NAME|PATH", help="Namespace to send inbound packets from.  [default: a temporary one]")
@backend_option
@click.option("-v", "--verbose", is_flag=True, help="Also list the stages, passed probes and unproven rules.")
@output_option
@clean_up_on_termination()
def verify(spec: str | None, output_format: str, verbose: bool, **options: Any) -> int:
    """Send test packets through a namespace, and say whether it follows SPEC.

    Without SPEC or --pod, verify uses the applied specs, or else the spec that a pod's rules add up to.

    It tests both directions of each leg: client to proxy, proxy to application, and outbound. It also compares a
    running proxy's ids, sockets and configuration with the spec. The programs see no test packet, and test listeners
    stand in for those that aren't running. Only --connect shows that traffic gets through them: it connects
    to the application directly and then through the proxy, which must do no worse. Only --reach leaves the pod: it
    looks HOST up as the application would, and connects in the same two ways.

    The exit code is 1 if a packet or connection goes wrong, if a rule or route is missing, if a program contradicts
    the spec, or if nothing could be tested.

    \b
    Examples:
      meshnet verify --pid 4711 --connect 8080/healthz --reach db:5432
      meshnet verify --pod nginx-pod.yaml --pid 4711
      meshnet verify pod.yaml --netns pod
    """
    terminal = sys.stderr if sys.stderr.isatty() else io.StringIO()
    with click.progressbar(length=1, label="probes", file=terminal) as bar:

        def progress(done: int, total: int) -> None:
            bar.length = total
            bar.update(done - bar.pos)

        result = meshnet.verify(spec, **options, progress=progress)
    output.print_result(result, output_format, result.text(verbose=verbose), is_report=True)
    output.print_notes(result.notices)  # after the answer, so that it is the first line on a terminal too
    return EXIT_OK if result.ok else EXIT_NEGATIVE
