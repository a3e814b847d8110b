"""``meshnet inject``: add the proxy to a Kubernetes manifest."""

from __future__ import annotations

from typing import Any

import click

from meshnet.cli import output
from meshnet.cli.conflicts import StrictCommand, is_given, reject_with
from meshnet.cli.options import PORT, with_options
from meshnet.core.model.errors import UsageError
from meshnet.core.spec.load import load_text
from meshnet.host.user_files import read_text, reject_double_stdin
from meshnet.kube.inject import workloads
from meshnet.kube.inject.manifest import Manifest
from meshnet.kube.inject.options import HEADER_OPTIONS, LIMITS, NAMES, RESOURCES, TUNABLES, check_tunable
from meshnet.kube.inject.planner import Planner


def _check_image(_context: click.Context, _option: click.Parameter, image: str | None) -> str | None:
    if image is not None and (image.split() != [image] or not image.isprintable() or image.startswith("-")):
        raise click.BadParameter(f"{image!r} is not an image, such as registry.example.com/meshnet:1.")
    return image


resource_options = with_options(
    *(
        click.option(
            f"--{name}",
            metavar=kind.metavar,
            help=f"The proxy's {name.replace('-', ' ').replace('cpu', 'CPU')}, or none.  [default: by QoS class]",
        )
        for name, kind in RESOURCES.items()
    )
)
limit_options = with_options(
    *(
        click.option(f"--{name}", metavar=kind.metavar, help="As for `meshnet sidecar`.")
        for name, kind in LIMITS.items()
    )
)


@click.command(cls=StrictCommand)
@click.argument("file", metavar="FILE")
@click.option("--image", callback=_check_image, metavar="IMAGE", help="meshnet's image, from scripts/Containerfile.")
@click.option(
    "--proxy-protocol",
    multiple=True,
    metavar="CIDR",
    help="Take the client's address from the PROXY header of load balancers in CIDR. Implies --inbound-only. "
    "Can be repeated.",
)
@click.option(
    "--forwarded-for",
    multiple=True,
    metavar="CIDR",
    help="Take the client's address from the X-Forwarded-For header of HTTP/1 ingresses in CIDR. Implies "
    "--inbound-only. Can be repeated.",
)
@click.option("--inbound-only/--no-inbound-only", help="Leave outbound traffic alone, whatever the spec says.")
@click.option("--spec", metavar="SPEC", help="What to intercept.  [default: all TCP except the kubelet's probes]")
@click.option("--envoy", callback=_check_image, metavar="IMAGE", help="Run Envoy instead of the embedded proxy.")
@click.option("--http", multiple=True, type=PORT, help="With --envoy, a port that serves HTTP. Can be repeated.")
@click.option("--http2", multiple=True, type=PORT, help="With --envoy, a port that serves HTTP/2. Can be repeated.")
@click.option("--tcp", multiple=True, type=PORT, help="With --envoy, a port that serves plain TCP. Can be repeated.")
@click.option(
    "--bind-to-lo/--no-bind-to-lo",
    default=True,
    help="As for `meshnet envoy`. With --envoy, nodes before Linux 5.7 need --no-bind-to-lo.",
)
@click.option("--cni/--no-cni", help="Let meshnet's CNI plugin load the rules, instead of an init container.")
@resource_options
@limit_options
@click.option(
    "--reset",
    multiple=True,
    type=click.Choice([*NAMES, "all"]),
    metavar="OPTION",
    help="Don't keep this option of an earlier injection, such as spec or envoy, or `all` of them. Can be repeated.",
)
@click.option("--remove", is_flag=True, help="Take out what inject added.")
def inject(file: str, reset: tuple[str, ...], remove: bool, **options: Any) -> None:
    """Print FILE with the proxy and its rules added to every workload. Use - for standard input.

    The application sees its clients' addresses, and the kubelet's probes bypass the proxy. The rest of the file stays
    as it is. Injecting again keeps the earlier options, except those that you pass or reset. A workload's annotations,
    such as meshnet/cpu-limit or meshnet/max-connections, take precedence over the flags, and meshnet/inject: "false"
    leaves it out. The pods need Kubernetes 1.29 or later.

    \b
    Examples:
      meshnet inject deployment.yaml --image IMAGE --proxy-protocol 10.0.0.0/24 | kubectl apply -f -
      kustomize build . | meshnet inject - --image IMAGE --forwarded-for 10.244.3.0/24 | kubectl apply -f -
      kubectl get deploy/web -o yaml | meshnet inject - --image NEW_IMAGE | kubectl replace -f -
      kubectl get deploy/web -o yaml | meshnet inject - --remove | kubectl replace -f -
    """
    if remove:
        reject_with("--remove", {"reset", *options} - {"image"}, "--remove needs only the file")
        outcome = workloads.remove(Manifest(*read_text(file, "manifest")))
    else:
        reject_double_stdin(file, options["spec"])
        flags = {name.replace("_", "-"): value for name, value in options.items() if is_given(name)}
        if contradictions := [name for name in reset if name in flags]:
            raise UsageError(f"--reset {contradictions[0]} cannot be combined with --{contradictions[0]}", "omit one")
        planner = Planner(dict.fromkeys(NAMES if "all" in reset else reset) | _parsed(flags))
        outcome = workloads.inject(Manifest(*read_text(file, "manifest")), planner)
    for warning in outcome.warnings:
        output.print_log(f"warning: {warning}")
    click.echo(outcome.text.encode(), nl=False)


def _parsed(flags: dict[str, Any]) -> dict[str, Any]:
    values = flags | {name: check_tunable(name, flags[name], f"--{name}") for name in TUNABLES if name in flags}
    if "spec" in flags:  # this machine's user names mean nothing in a pod, so the spec is read as the pod will read it
        values["spec"] = load_text(*read_text(flags["spec"], "spec"))
    if flags.keys() >= set(HEADER_OPTIONS):
        raise UsageError("--proxy-protocol cannot be combined with --forwarded-for", "use the header that is sent")
    for name in flags.keys() & HEADER_OPTIONS:
        values[name] = tuple(dict.fromkeys(cidr.strip() for entry in flags[name] for cidr in entry.split(",")))
    return values
