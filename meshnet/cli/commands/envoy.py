"""``meshnet envoy``: print the Envoy configuration for a spec."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import click
from click.core import ParameterSource

import meshnet
from meshnet.cli import output
from meshnet.cli.options import PORT, spec_argument
from meshnet.core.model.host_spec import HostSpec
from meshnet.lab.testbed.installed import envoy_binary
from meshnet.proxy.envoy.bootstrap import build_bootstrap, options_from_spec
from meshnet.proxy.envoy.istio_filter import envoyfilter, pod_patch
from meshnet.proxy.envoy.udp_listeners import needs_udp_addresses, own_addresses
from meshnet.proxy.envoy.unsupported import (
    bootstrap_warnings,
    envoyfilter_warnings,
    host_warnings,
    unused_by_envoyfilter,
)
from meshnet.proxy.host_plan import HostProxyPlan

PATCH_INSTRUCTIONS = (
    "# Apply the EnvoyFilter above with kubectl. The pod must get its rules from meshnet's init image or CNI plugin.\n"
    "# Keep any other settings that it has in proxy.istio.io/config. Then apply this patch to the pod template:\n"
)


def _print_binary(context: click.Context, _option: click.Parameter, is_requested: bool) -> None:
    if is_requested and not context.resilient_parsing:
        click.echo(envoy_binary())
        context.exit()


@click.command()
@spec_argument
@click.option(
    "--locate",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_binary,
    help="Print the path of the Envoy binary and exit.",
)
@click.option(
    "--envoyfilter", "print_envoyfilter", is_flag=True, help="Print an EnvoyFilter and a pod patch for Istio instead."
)
@click.option(
    "--port",
    "ports",
    multiple=True,
    type=PORT,
    help="Serve only the rules of a Host spec that have this port. Can be repeated.",
)
@click.option(
    "--http",
    "http",
    multiple=True,
    type=PORT,
    help="Declare an application port that serves HTTP. Can be repeated.",
)
@click.option(
    "--http2",
    "http2",
    multiple=True,
    type=PORT,
    help="Like --http, for an application that speaks HTTP/2. Each request keeps its version. Can be repeated.",
)
@click.option(
    "--tcp",
    "tcp",
    multiple=True,
    type=PORT,
    help="Declare an application port that serves plain TCP. Can be repeated.",
)
@click.option(
    "--address-header",
    type=click.Choice(["nothing", "proxy-protocol", "x-forwarded-for"]),
    default="nothing",
    show_default=True,
    help="Send the client's address to the application in this header. Applies only to declared ports.",
)
@click.option(
    "--udp-address",
    "udp_addresses",
    multiple=True,
    metavar="ADDRESS",
    help="The pod's address, to which Envoy sends inbound UDP. Give one for each family.  "
    "[default: the current namespace's]",
)
@click.option(
    "--admin",
    default="127.0.0.1:15000",
    show_default=True,
    help="Envoy's admin interface: ADDRESS:PORT or the absolute path of a unix socket.",
)
@click.option("--access-log", default="/dev/stdout", show_default=True, help="Path of the HTTP access log.")
@click.option(
    "--max-connections",
    "--connections",
    "max_connections",
    type=click.IntRange(1, 1_000_000),
    help="Maximum number of open connections, and of UDP flows per port. Unlimited by default.",
)
@click.option(
    "--bind-to-lo/--no-bind-to-lo",
    default=True,
    show_default=True,
    help="Bind connections to the application to lo, so that ports in TIME_WAIT are reused. Before Linux 5.7, this "
    "needs CAP_NET_RAW.",
)
@click.option(
    "-o",
    "--output",
    "output_format",
    type=click.Choice(["yaml", "json"]),
    default="yaml",
    show_default=True,
    help="Output format.",
)
def envoy(spec: str, print_envoyfilter: bool, output_format: str, **options: Any) -> None:
    """Print an Envoy bootstrap configuration with inbound and outbound listeners that match SPEC.

    Envoy listens on both IPv4 and IPv6 unless the spec sets `families`. Run it as the proxy's user or group,
    or its own connections loop back to it. It needs CAP_NET_ADMIN as an ambient capability. The first example does
    both, from a root shell in the pod. Settings that the output cannot honour get a warning on stderr.

    \b
    Examples:
      setpriv --reuid 1337 --regid 1337 --clear-groups --inh-caps +net_admin --ambient-caps +net_admin \\
        "$(meshnet envoy --locate)" --disable-hot-restart --config-yaml "$(meshnet envoy pod.yaml --http 80)"
      meshnet envoy pod.yaml --envoyfilter | kubectl apply -f -
    """
    loaded_spec = meshnet.load(spec)
    if isinstance(loaded_spec, HostSpec):
        if print_envoyfilter:
            raise meshnet.UsageError("--envoyfilter configures an Istio sidecar", "remove it for a Host spec")
        bootstrap, warnings = _host_bootstrap(loaded_spec, options)
        output.print_result(bootstrap, output_format, output.yaml_text([bootstrap]))
    elif print_envoyfilter:
        resource = envoyfilter(loaded_spec)
        patch = pod_patch(loaded_spec)
        warnings = [*envoyfilter_warnings(loaded_spec), *map(unused_by_envoyfilter, _explicit_flags(options))]
        commented_patch = "".join(f"# {line}\n" for line in output.yaml_text([patch]).splitlines())
        output.print_result(
            [resource, patch],
            output_format,
            f"{output.yaml_text([resource])}---\n{PATCH_INSTRUCTIONS}{commented_patch}",
        )
    else:
        envoy_options = options_from_spec(loaded_spec, **options)
        warnings = []
        settings = envoy_options.settings
        if needs_udp_addresses(settings) and not envoy_options.udp_addresses and (hosts := own_addresses(settings)):
            envoy_options = replace(envoy_options, udp_addresses=hosts)
            warnings.append(
                f"Envoy will send inbound UDP to {' and '.join(hosts)}, taken from the current namespace; "
                "if that is not the pod, pass the pod's address with --udp-address"
            )
        bootstrap = build_bootstrap(envoy_options)
        warnings += bootstrap_warnings(loaded_spec, envoy_options)
        output.print_result(bootstrap, output_format, output.yaml_text([bootstrap]))
    for warning in warnings:
        output.print_log(f"warning: {warning}")


def _host_bootstrap(spec: HostSpec, options: dict[str, Any]) -> tuple[dict[str, Any], list[str]]:
    HostProxyPlan(spec, options["ports"]).check()
    envoy_options = options_from_spec(spec, **options)
    if not envoy_options.settings.listener_ports:
        raise meshnet.UsageError(
            "the rules send only UDP to the proxy, and Envoy can't learn a datagram's destination",
            "use `meshnet sidecar`",
        )
    return build_bootstrap(envoy_options), list(host_warnings(spec, envoy_options))


def _explicit_flags(options: dict[str, Any]) -> list[str]:
    """Return the flags of those ``options`` that appear on the command line."""
    context = click.get_current_context()
    names = {name for name in options if context.get_parameter_source(name) is ParameterSource.COMMANDLINE}
    return [parameter.opts[0] for parameter in context.command.params if parameter.name in names]
