"""``kubectl meshnet``, which kubectl runs as the program ``kubectl-meshnet``."""

from __future__ import annotations

import re
import signal
import sys
from collections.abc import Callable
from contextlib import closing
from typing import Any

import click

from meshnet import __version__
from meshnet.cli import output
from meshnet.cli.main import run_command_line
from meshnet.cli.options import Seconds, output_option, with_options
from meshnet.core.model.errors import EXIT_OK, UsageError
from meshnet.kube.plugin import journey_report
from meshnet.kube.plugin.doctor import Survey
from meshnet.kube.plugin.job import JobSettings
from meshnet.kube.plugin.journey import Cluster
from meshnet.kube.plugin.kubectl import Kubectl
from meshnet.kube.plugin.nodes import NodeResult, NodeScan
from meshnet.kube.plugin.service import read_service
from meshnet.probe.connect.endpoints import as_destinations, as_ports

FLAGS = {
    "context": "The kubeconfig context to use.",
    "kubeconfig": "The kubeconfig file to use.",
    "as": "The user to impersonate.",
    **dict.fromkeys(("as-group", "as-uid", "cluster", "user", "server", "token", "request-timeout", "cache-dir"), ""),
    **dict.fromkeys(("certificate-authority", "client-certificate", "client-key", "tls-server-name"), ""),
}
"""kubectl's own flags, which are passed on. Those without a description are left out of the help."""

cluster_options = with_options(
    click.option(
        "-n", "--namespace", default="", metavar="NAME", help="Kubernetes namespace.  [default: that of the context]"
    ),
    *(
        click.option(f"--{name}", *(["-s"] if name == "server" else []), multiple=True, help=text, hidden=not text)
        for name, text in FLAGS.items()
    ),
    click.option("--insecure-skip-tls-verify", is_flag=True, hidden=True),
    click.option(
        "--image",
        default=f"meshnet:{__version__}",
        envvar="MESHNET_IMAGE",
        show_default=True,
        show_envvar=True,
        help="meshnet's image, for the Jobs.",
    ),
    click.option("--image-pull-secret", multiple=True, metavar="NAME", help="A secret in --job-namespace."),
    click.option(
        "--job-namespace",
        default="kube-system",
        envvar="MESHNET_JOB_NAMESPACE",
        show_default=True,
        show_envvar=True,
        metavar="NAME",
        help="Kubernetes namespace for the Jobs. It must allow privileged pods.",
    ),
    click.option(
        "--timeout",
        type=Seconds(1),
        default=120,
        show_default=True,
        metavar="SECONDS",
        help="Time limit for each node.",
    ),
    click.option(
        "--parallel", type=click.IntRange(1, 500), default=50, show_default=True, metavar="N", help="Nodes at a time."
    ),
    click.option("--dry-run", is_flag=True, help="Print the Jobs instead of creating them."),
    output_option,
)


@click.group(context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110})
@click.version_option(__version__, "-V", "--version", prog_name="kubectl-meshnet")
def plugin() -> None:
    """Check traffic interception in a cluster, for any mesh, with nothing installed in it.

    Both commands run one short-lived Job on each node concerned. That Job is root on its node.
    """


@plugin.command()
@click.argument("references", metavar="[POD | TYPE/NAME]...", nargs=-1)
@click.option("-A", "--all-namespaces", is_flag=True, help="Check the pods of all Kubernetes namespaces.")
@click.option("-l", "--selector", default="", metavar="LABELS", help="Check only the pods with these labels.")
@click.option("--strict", is_flag=True, help="Exit with code 1 on warnings too, or if anything could not be seen.")
@click.option("-v", "--verbose", is_flag=True, help="Also show harmless findings, and name every affected pod.")
@click.option("--verify", is_flag=True, help="Also send probes in each pod of a mesh. The image needs scapy.")
@click.option(
    "--connect", metavar="PORT[/PATH]", multiple=True, help="With --verify, connect to this port of each pod."
)
@click.option(
    "--reach", metavar="HOST:PORT", multiple=True, help="With --verify, connect from each pod to this server."
)
@cluster_options
def doctor(
    references: tuple[str, ...],
    all_namespaces: bool,
    selector: str,
    strict: bool,
    verbose: bool,
    verify: bool,
    connect: tuple[str, ...],
    reach: tuple[str, ...],
    **options: Any,
) -> int:
    """Show each pod's mesh, its state, and the client address that its application sees.

    Exit code 1 means that a pod has an error, and 3 that a pod or a node could not be checked.

    \b
    Examples:
      kubectl meshnet doctor web-0
      kubectl meshnet doctor -n shop deploy/web
      kubectl meshnet doctor -A -o json
    """
    references = _join_type(references)
    if references and all_namespaces:
        raise UsageError("a name cannot be combined with -A", "use -n for its namespace")
    if selector and any("/" not in name or name.startswith(("po/", "pod/", "pods/")) for name in references):
        raise UsageError("a pod's name cannot be combined with -l", "use only one of them")
    if (connect or reach) and not verify:
        raise UsageError("--connect and --reach need --verify", "add --verify")
    ports = tuple(map(str, as_ports(connect)))
    servers = tuple(map(str, as_destinations(reach)))
    kubectl = _connect(options)
    namespace = "" if all_namespaces else options["namespace"] or kubectl.default_namespace
    survey = Survey(kubectl, namespace, references, selector, _warn, with_specs=verify)
    pod_specs = survey.specs if verify else None
    if not _scan(kubectl, survey.subjects, survey.add, options, pod_specs=pod_specs, connect=ports, reach=servers):
        return EXIT_OK
    is_json = options["output_format"] == "json"
    report = survey.report
    output.print_result(report.to_json() if is_json else report.text(verbose=verbose), options["output_format"])
    return report.exit_code(strict=strict)


@plugin.command()
@click.argument("references", metavar="svc/NAME", nargs=-1, required=True)
@click.option("--from", "client", default="", metavar="CLIENT", help="Follow only this address, pod/NAME or node/NAME.")
@click.option("--port", default="", metavar="PORT", help="Follow only this port of the Service, by name or number.")
@click.option("--node", "nodes", multiple=True, metavar="NAME", help="Also enter through this node. Can be repeated.")
@click.option("-v", "--verbose", is_flag=True, help="Also list the hops that change nothing.")
@cluster_options
def explain(
    references: tuple[str, ...], client: str, port: str, nodes: tuple[str, ...], verbose: bool, **options: Any
) -> int:
    """Follow clients to a Service's application, and name each hop that changes their address.

    No packet is sent. Exit code 1 means that every path fails, and 3 that the end of a path is unknown.

    \b
    Examples:
      kubectl meshnet explain svc/web
      kubectl meshnet explain svc/web --from 203.0.113.7 --port https
    """
    reference, *others = _join_type(references)
    if others:
        raise UsageError("explain takes one Service", "run it once for each")
    kubectl = _connect(options)
    namespace = options["namespace"] or kubectl.default_namespace
    service = read_service(kubectl, namespace, reference, client=client, port=port, nodes=nodes)
    cluster = Cluster(service)
    if not _scan(kubectl, service.subjects, cluster.add, options, snapshots=True):
        return EXIT_OK
    journeys = cluster.journeys()
    output.print_notes(service.notes)
    if not journeys:
        hint = "use --from pod/NAME for a ClusterIP, or an address in the Service's IP family for a NodePort"
        raise UsageError(f"found no client that can reach Service {service.name}", hint)
    text = journey_report.to_text(service, journeys, verbose=verbose)
    output.print_result(journey_report.to_json(service, journeys), options["output_format"], text)
    return journey_report.exit_code(journeys)


def _join_type(references: tuple[str, ...]) -> tuple[str, ...]:
    """Accept ``deploy web`` for ``deploy/web``, as kubectl does."""
    types = r"po|pods?|deploy(ments?)?|sts|statefulsets?|ds|daemonsets?|rs|replicasets?|jobs?|svc|services?"
    if references and re.fullmatch(types, references[0]) and (len(references) > 1 or references[0] == "pods"):
        return tuple(f"{references[0]}/{name}" for name in references[1:])
    return references


def _connect(options: dict[str, Any]) -> Kubectl:
    flags = [f"--{name}={value}" for name in FLAGS for value in options[name.replace("-", "_")]]
    if options["insecure_skip_tls_verify"]:
        flags.append("--insecure-skip-tls-verify")
    kubectl = Kubectl(flags)
    kubectl.log_in()
    return kubectl


def _warn(message: str) -> None:
    output.print_log(f"warning: {message}")


def _scan(
    kubectl: Kubectl,
    subjects: dict[str, list[str]],
    add: Callable[[NodeResult], None],
    options: dict[str, Any],
    *,
    snapshots: bool = False,
    pod_specs: dict[str, str] | None = None,
    connect: tuple[str, ...] = (),
    reach: tuple[str, ...] = (),
) -> bool:
    """Pass each node's result to ``add``. With --dry-run, print the Jobs instead and return False."""
    values = (options[name] for name in ("image", "job_namespace", "image_pull_secret", "timeout", "parallel"))
    image, namespace, secrets, seconds, parallel = values
    settings = JobSettings(
        image, namespace, secrets, seconds, parallel, snapshots, pod_specs=pod_specs, connect=connect, reach=reach
    )
    scan = NodeScan(kubectl, settings, subjects, _warn)
    if options["dry_run"]:
        jobs = scan.objects()
        listing = {"apiVersion": "v1", "kind": "List", "items": jobs}
        output.print_result(listing, options["output_format"], output.yaml_text(jobs))
        return False
    with closing(scan.results()) as results:
        if not sys.stderr.isatty():
            for result in results:
                add(result)
            return True
        with click.progressbar(results, len(subjects), "Checking nodes", show_pos=True, file=sys.stderr) as bar:
            for result in bar:
                add(result)
    return True


def normalise_arguments(arguments: list[str]) -> list[str]:
    """Rewrite what kubectl allows and click doesn't: flags before the command, ``-n=NAME`` and ``--flag=true``."""
    words: list[str] = []
    for word in arguments:
        word = re.sub(r"^(--dry-run|--all-namespaces|--insecure-skip-tls-verify|-A)=(true|client)$", r"\1", word)
        words += word.split("=", 1) if re.match("-[nlos]=", word) else [word]
    options = (option for command in plugin.commands.values() for option in command.params)
    takes_value = {
        name for option in options if isinstance(option, click.Option) and not option.is_flag for name in option.opts
    }
    for index, word in enumerate(words):
        if word in plugin.commands and (index == 0 or words[index - 1] not in takes_value):
            return [word, *words[:index], *words[index + 1 :]]
    return words


def run() -> None:
    """Run the plugin and exit. A signal that can be caught deletes the Jobs first."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, signal.default_int_handler)
    sys.exit(run_command_line(normalise_arguments(sys.argv[1:]), plugin, "kubectl meshnet"))
