"""``envoy``: the configuration of a real sidecar for a spec."""

from __future__ import annotations

import click

import meshnet
from meshnet.cli import output
from meshnet.cli.options import spec_argument

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

COMMENT = (
    "# kubectl apply takes the document above. It is for every sidecar of its namespace: where other pods have\n"
    "# other rules, give it a spec.workloadSelector. The one below is a patch of the pod's template:\n"
)


@click.command()
@spec_argument
@click.option("--envoyfilter", "istio", is_flag=True, help="Istio's EnvoyFilter and the pod's patch instead.")
@click.option("--http", "http", multiple=True, type=click.IntRange(1, 65535), help="A port that speaks HTTP (again).")
@click.option("--tcp", "tcp", multiple=True, type=click.IntRange(1, 65535), help="A declared port that speaks TCP.")
@click.option(
    "--carries",
    type=click.Choice(["nothing", "proxy-protocol", "x-forwarded-for"]),
    default="nothing",
    show_default=True,
    help="How declared ports are told of the client beside the address of the packets.",
)
@click.option("--admin", default="127.0.0.1:15000", show_default=True, help="HOST:PORT or the path of a unix socket.")
@click.option("--access-log", default="/dev/stdout", show_default=True, help="File of the HTTP access log.")
@click.option("--connections", type=click.IntRange(1, 1_000_000), help="Bound of open connections; none by default.")
@click.option("-o", "--output", "form", type=click.Choice(["yaml", "json"]), default="yaml", show_default=True)
def envoy(spec: str, istio: bool, form: str, **options: Any) -> None:
    """Print Envoy's bootstrap for SPEC: the inbound and the outbound listener that the rules of SPEC lead to.

    Families that the spec leaves open are both. Run it with a --base-id of its own, as the spec's sidecar user or
    group, with CAP_NET_ADMIN (ambient, where the user isn't root).

    \b
    Examples:
      meshnet envoy pod.yaml --http 80 >bootstrap.yaml && envoy -c bootstrap.yaml --base-id 7
      meshnet envoy pod.yaml --envoyfilter | kubectl apply -f -
    """
    from meshnet.sidecar.envoy import bootstrap, envoy_of
    from meshnet.sidecar.envoyfilter import envoyfilter, pod_patch

    wanted = meshnet.load(spec)
    if istio:
        made, patch = envoyfilter(wanted), pod_patch(wanted)
        commented = "".join(f"# {line}\n" for line in output.yaml_text([patch]).splitlines())
        output.print_result([made, patch], form, f"{output.yaml_text([made])}---\n{COMMENT}{commented}")
    else:
        bootstrapped = bootstrap(envoy_of(wanted, **options))
        output.print_result(bootstrapped, form, output.yaml_text([bootstrapped]))
