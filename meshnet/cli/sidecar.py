"""``meshnet sidecar``: run the embedded proxy, to try a spec without installing Envoy."""

from __future__ import annotations

from typing import Any

import click

import meshnet
from meshnet.cli import output
from meshnet.cli.options import Seconds, netns_options, spec_argument
from meshnet.kernel.netns import namespace_ref
from meshnet.sidecar.process import exec_sidecar
from meshnet.sidecar.spec_warnings import sidecar_warnings


@click.command()
@spec_argument
@netns_options
@click.option(
    "--max-connections",
    type=click.IntRange(1, 100_000),
    default=4096,
    show_default=True,
    metavar="N",
    help="Maximum open connections per direction. At the limit, the proxy closes the longest-idle connection of "
    "the client with the most connections.",
)
@click.option(
    "--max-per-client",
    type=click.IntRange(1, 100_000),
    default=2048,
    show_default=True,
    metavar="N",
    help="Maximum open inbound connections per client (an IPv4 address or an IPv6 /64 network).",
)
@click.option(
    "--idle-timeout",
    "idle_seconds",
    type=Seconds(minimum=1),
    default=86400,
    show_default=True,
    metavar="SECONDS",
    help="Close connections that are idle for this long. TCP keep-alive detects dead clients after 90 seconds.",
)
@click.option(
    "--half-closed-timeout",
    "half_closed_seconds",
    type=Seconds(minimum=1),
    default=600,
    show_default=True,
    metavar="SECONDS",
    help="Idle timeout for connections on which one side has finished sending.",
)
@click.option("--log", metavar="FILE", help="Log each connection to FILE as a line of JSON. Use - for standard error.")
def sidecar(spec: str, netns: str | None, pid: int | None, **options: Any) -> None:
    """Run the embedded transparent proxy for SPEC in a network namespace.

    The proxy runs as the first uid and gid in the spec's sidecar section, and prints `ready` once it is listening.
    Stop it with SIGTERM. On exit and on SIGUSR1, it prints its counters to standard error as JSON.

    \b
    Example:
      meshnet sidecar pod.yaml --netns pod
    """
    loaded_spec = meshnet.load(spec)
    for warning in sidecar_warnings(loaded_spec, options["max_connections"], options["max_per_client"]):
        output.print_log(f"warning: {warning}")
    exec_sidecar(loaded_spec, namespace_ref(netns, pid), **options)
