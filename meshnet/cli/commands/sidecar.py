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
from meshnet.core.kernel.netns import CURRENT_NAMESPACE, NamespaceRef, namespace_ref
from meshnet.core.model.host_spec import AnySpec, HostSpec
from meshnet.core.model.names import SPEC_VARIABLE
from meshnet.core.model.spec_origin import SpecOrigin
from meshnet.host.user_files import parse_spec
from meshnet.proxy.ignored_settings import host_warnings, sidecar_warnings
from meshnet.proxy.runtime.launch import exec_lone_sidecar
from meshnet.proxy.runtime.sidecar_settings import sidecar_settings
from meshnet.proxy.settings import DEFAULT_FLOWS, DRAIN_SECONDS, MAX_CONNECTIONS, Settings, settings_from_spec
from meshnet.service.supervisor.sidecar import supervise_sidecar

FROM_RULES = (
    "the spec is read from the rules, which don't show inbound.clientAddress, or inbound.connectTo without "
    "originalSource; if you set those, pass the file"
)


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
    default=3600,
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
    SIGHUP reads SPEC again. Without SPEC, the proxy takes the text in MESHNET_SPEC, or else the applied spec.
    It exits with code 3 when the namespace that it entered is gone, as after a restart of the container.

    \b
    Examples:
      meshnet sidecar pod.yaml --netns pod
      meshnet sidecar host.yaml --port 15001
    """
    require_own_network(pid)
    ref = namespace_ref(netns, pid)
    loaded_spec = _load(spec, ref, ports, options)
    if ref.kind != "current":
        namespaces.require_capabilities(("CAP_SYS_ADMIN",), "running the sidecar in another network namespace")

    def read_again() -> Settings:
        if not _can_change(spec):
            raise meshnet.UsageError("the spec didn't come from a file", "send SIGTERM, and start the next sidecar")
        return sidecar_settings(_load(spec, CURRENT_NAMESPACE, ports, options), ports, **options)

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


def _can_change(path: str | None) -> bool:
    """Return whether the spec can be read again, unlike a variable or a stream."""
    if path is None:
        return not os.environ.get(SPEC_VARIABLE)
    return not (path == "-" or Path(path).is_fifo() or Path(path).is_char_device())


def _load(path: str | None, ref: NamespaceRef, ports: tuple[int, ...], options: dict[str, Any]) -> AnySpec:
    """Return the spec, and warn about settings that have no effect."""
    if path is not None:
        spec = meshnet.load(path)
    elif text := os.environ.get(SPEC_VARIABLE):
        spec = parse_spec(text, SPEC_VARIABLE)
    else:
        spec = _applied_spec(ref)
    limits = options["max_per_client"], options["max_flows"]
    if isinstance(spec, HostSpec):
        warnings = host_warnings(settings_from_spec(spec, ports=ports), *limits)
    else:
        warnings = sidecar_warnings(spec, options["max_connections"], *limits)
    for warning in warnings:
        output.print_log(f"warning: {warning}")
    return spec


def _applied_spec(ref: NamespaceRef) -> AnySpec:
    """Return the one spec of a namespace, from the store or from a pod's rules. Raises UsageError otherwise."""
    from meshnet.api.known_specs import SpecFinder
    from meshnet.core.reconciler.session import Session

    hint = f"pass a file, or put the spec's text in {SPEC_VARIABLE}"
    if namespaces.missing_capabilities(("CAP_NET_ADMIN",)):
        raise meshnet.UsageError("missing argument SPEC: reading the applied spec needs CAP_NET_ADMIN", hint)
    with Session(ref) as session:
        try:
            known = SpecFinder(spec=None, pod=None).find(session)
        except meshnet.UsageError as error:
            raise meshnet.UsageError(f"missing argument SPEC: {error.message}", hint) from None
    specs = [spec for spec in known.specs if _needs_sidecar(spec)] or known.specs
    if len(specs) > 1:
        names = ", ".join(spec.name for spec in specs)
        raise meshnet.UsageError(f"missing argument SPEC: several specs are applied ({names})", hint)
    if known.origin is SpecOrigin.RULES:
        output.print_notes([FROM_RULES])
    return specs[0]


def _needs_sidecar(spec: AnySpec) -> bool:
    if isinstance(spec, HostSpec):
        return any(rule.action in ("redirect", "tproxy") for rule in spec.rules)
    return spec.intercepts_anything
