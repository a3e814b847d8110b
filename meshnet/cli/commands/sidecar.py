"""``meshnet sidecar``: run the embedded proxy, to try a spec without installing Envoy."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import click

import meshnet
from meshnet.api.inputs import require_own_network
from meshnet.cli import output
from meshnet.cli.options import PORT, Seconds, netns_options
from meshnet.core.kernel import netns as namespaces
from meshnet.core.kernel.netns import namespace_ref
from meshnet.core.model.host_spec import AnySpec, HostSpec
from meshnet.host.user_files import parse_spec
from meshnet.proxy.ignored_settings import host_warnings, sidecar_warnings
from meshnet.proxy.runtime.launch import exec_lone_sidecar
from meshnet.proxy.runtime.sidecar_settings import sidecar_settings
from meshnet.proxy.settings import DEFAULT_FLOWS, DRAIN_SECONDS, MAX_CONNECTIONS, Settings, settings_from_spec
from meshnet.service.supervisor.sidecar import supervise_sidecar

SPEC_VARIABLE = "MESHNET_SPEC"


@click.command()
@click.argument("spec", metavar="[SPEC]", required=False)
@netns_options
@click.option(
    "--port",
    "ports",
    multiple=True,
    type=PORT,
    help="Serve only the rules of a Host spec that have this port, and leave the others to other programs. "
    "Can be repeated.",
)
@click.option(
    "--max-connections",
    type=click.IntRange(1, 100_000),
    default=MAX_CONNECTIONS,
    metavar="N",
    help="Maximum open connections per direction. At the limit, the proxy closes the longest-idle connection of "
    "the client with the most connections. By default, as many as the memory and open file limits allow.",
)
@click.option(
    "--max-per-client",
    type=click.IntRange(1, 100_000),
    default=MAX_CONNECTIONS,
    metavar="N",
    help="Maximum open inbound connections per client (an IPv4 address or an IPv6 /64 network). "
    "By default, 99% of --max-connections.",
)
@click.option(
    "--max-flows",
    type=click.IntRange(1, 100_000),
    default=DEFAULT_FLOWS,
    metavar="N",
    help="Maximum UDP flows per direction. At the limit, a new flow replaces one of the client with the most. "
    f"By default {DEFAULT_FLOWS}, if the memory and open file limits allow.",
)
@click.option(
    "--idle-timeout",
    "idle_seconds",
    type=Seconds(minimum=1),
    default=86400,
    show_default=True,
    metavar="SECONDS",
    help="Close connections that are idle for this long. A peer that vanishes is dropped within 90 seconds.",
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
@click.option(
    "--drain-timeout",
    "drain_seconds",
    type=Seconds(),
    default=DRAIN_SECONDS,
    show_default=True,
    metavar="SECONDS",
    help="After SIGTERM, wait this long for open connections to finish.",
)
@click.option(
    "--ready-port",
    type=PORT,
    help="Answer TCP and HTTP probes on this port while the proxy accepts connections, and serve /metrics.",
)
@click.option("--log", metavar="FILE", help="Log each connection to FILE as a line of JSON. Use - for standard error.")
def sidecar(spec: str | None, netns: str | None, pid: int | None, ports: tuple[int, ...], **options: Any) -> None:
    """Run the embedded transparent proxy for SPEC in a network namespace.

    The proxy takes the first user, group and mark in `sidecar` or `proxy`, and prints `ready` once it is listening.
    SIGTERM lets open connections finish, and the next sidecar can start meanwhile. SIGINT or a second SIGTERM stops it
    at once. On exit and on SIGUSR1, it prints its counters to standard error as JSON. SIGUSR1 also reopens the log.
    SIGHUP reads SPEC again. Without SPEC, the variable MESHNET_SPEC holds the spec's text.
    It exits with code 3 when the namespace that it entered is gone, as after a restart of the container.

    \b
    Examples:
      meshnet sidecar pod.yaml --netns pod
      meshnet sidecar host.yaml --port 15001
    """
    require_own_network(pid)
    loaded_spec = _load(spec, ports, options)
    ref = namespace_ref(netns, pid)
    if ref.kind != "current":
        namespaces.require_capabilities(("CAP_SYS_ADMIN",), "running the sidecar in another network namespace")

    def read_again() -> Settings:
        is_stream = spec is None or spec == "-" or Path(spec).is_fifo() or Path(spec).is_char_device()
        if is_stream:
            raise meshnet.UsageError("the spec didn't come from a file", "send SIGTERM, and start the next sidecar")
        return sidecar_settings(_load(spec, ports, options), ports, **options)

    with namespaces.open_namespace(ref) as namespace, namespace.entered():
        settings = sidecar_settings(loaded_spec, ports, **options)
        if ref.kind == "current" and _is_confined_root():
            exec_lone_sidecar(settings)
        else:
            supervise_sidecar(namespace, settings, read_again, spec or "")


def _is_confined_root() -> bool:
    """Return whether a container has taken even CAP_KILL from root, as the pods that 0.2.0 injected do.

    Such a container counts on the proxy to leave no privileged process, and its runtime restarts it.
    """
    return os.geteuid() == 0 and bool(namespaces.missing_capabilities(("CAP_KILL",)))


def _load(path: str | None, ports: tuple[int, ...], options: dict[str, Any]) -> AnySpec:
    """Return the spec, and warn about settings that have no effect."""
    spec = _spec_from_environment() if path is None else meshnet.load(path)
    limits = options["max_per_client"], options["max_flows"]
    if isinstance(spec, HostSpec):
        warnings = host_warnings(settings_from_spec(spec, ports=ports), *limits)
    else:
        warnings = sidecar_warnings(spec, options["max_connections"], *limits)
    for warning in warnings:
        output.print_log(f"warning: {warning}")
    return spec


def _spec_from_environment() -> AnySpec:
    if not (text := os.environ.get(SPEC_VARIABLE)):
        raise meshnet.UsageError("missing argument SPEC", f"pass a file, or put the spec's text in {SPEC_VARIABLE}")
    return parse_spec(text, SPEC_VARIABLE)
