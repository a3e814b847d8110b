"""``sidecar``: the embedded proxy, for trying a spec where no other one is installed."""

from __future__ import annotations

import click

import meshnet
from meshnet.cli.options import Seconds, netns_options, spec_argument

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any


@click.command()
@spec_argument
@netns_options
@click.option(
    "--max-connections",
    "connections",
    type=click.IntRange(1, 100_000),
    default=4096,
    show_default=True,
    metavar="N",
    help="Open connections in each direction. If all are taken, the client with the most connections loses the one "
    "that was unused for longest.",
)
@click.option(
    "--max-per-client",
    "client_connections",
    type=click.IntRange(1, 100_000),
    default=2048,
    show_default=True,
    metavar="N",
    help="Open inbound connections of one client: an IPv4 address or an IPv6 /64 network.",
)
@click.option(
    "--idle-timeout",
    "idle_seconds",
    type=Seconds(least=1),
    default=86400,
    show_default=True,
    metavar="SECONDS",
    help="Close a connection after this time without data. Clients that have vanished are noticed after 90 seconds.",
)
@click.option(
    "--half-closed-timeout",
    "half_closed_seconds",
    type=Seconds(least=1),
    default=600,
    show_default=True,
    metavar="SECONDS",
    help="The same for a connection that one side has finished.",
)
@click.option("--log", metavar="FILE", help="Append a line of JSON for each connection that ends; - is standard error.")
def sidecar(spec: str, netns: str | None, pid: int | None, **options: Any) -> None:
    """Run the embedded transparent proxy for SPEC in a namespace, as the spec's first sidecar uid and gid.

    It prints `ready` when it listens, and its counters as JSON on standard error at SIGUSR1 and when SIGTERM ends it.

    \b
    Example:
      meshnet sidecar pod.yaml --netns pod
    """
    from meshnet.kernel.netns import namespace_ref
    from meshnet.sidecar.process import become_sidecar

    become_sidecar(meshnet.load(spec), namespace_ref(netns, pid), **options)
