"""The ``meshnet cni`` commands, and ``meshnet init-container`` for clusters that do not use the plugin."""

from __future__ import annotations

import signal
import threading
from pathlib import Path
from threading import Event
from typing import Any

import click

from meshnet import __version__
from meshnet.api import read_text
from meshnet.cli import output
from meshnet.cli.options import SECONDS, output_option, with_options
from meshnet.cni.agent import watcher
from meshnet.cni.agent.backoff import spread
from meshnet.cni.agent.evictions import Evictor
from meshnet.cni.agent.metrics import format_metrics, write_atomically
from meshnet.cni.agent.pod_watch import PodWatch
from meshnet.cni.agent.repair import ALL_POLICIES, PodReport, Policy, repair_node
from meshnet.cni.agent.repair_loop import RepairLoop, format_reports
from meshnet.cni.install import manifests as builder
from meshnet.cni.install.installer import DesiredState, Installer, InstallPlan
from meshnet.cni.install.manifests import READY_FILE_VARIABLE
from meshnet.cni.install.manifests import init_container as build_fragment
from meshnet.cni.install.node import parse_entry, parse_spec_fields
from meshnet.cni.install.paths import PROFILES, resolve_paths
from meshnet.cni.install.placement import find_paths
from meshnet.cni.install.pod_values import parse_pod_values
from meshnet.cni.install.python_plugin import python_plugin
from meshnet.cni.install.readiness import describe_placement, why_not_ready
from meshnet.cni.plugin.config import BACKENDS
from meshnet.core.model.errors import EXIT_NEGATIVE, EXIT_OK, NotReady, UsageError
from meshnet.core.model.facts import Facts
from meshnet.core.model.names import SIDECAR_ID
from meshnet.core.model.spec import Spec
from meshnet.core.spec.dialects.istio import IdLookup
from meshnet.core.spec.load import load_text
from meshnet.core.spec.warnings import ineffective_warnings
from meshnet.host.user_files import reject_double_stdin
from meshnet.init.flags import build_spec, parse_settings, validate_choices
from meshnet.kube.inject.containers import require_no_lookups

IMAGE = f"meshnet:{__version__}"
REPORT_KEYS = ("namespace", "name", "state", "details", "has_correct_rules")
MAX_VARIABLE_BYTES = 130_000
"""Linux starts no program with a variable of more than 128 KiB."""

path_options = with_options(
    click.option(
        "--profile",
        type=click.Choice(sorted(PROFILES)),
        default="standard",
        show_default=True,
        help="Kubernetes platform. Sets the defaults for --binaries and --networks, unless the container "
        "runtime's configuration has others.",
    ),
    click.option("--binaries", metavar="DIR", help="Directory of CNI plugin binaries on the node."),
    click.option("--networks", metavar="DIR", help="Directory of CNI network configurations on the node."),
    click.option("--root", metavar="DIR", default="", help="Where the node's file system is mounted."),
)
network_option = click.option(
    "--network", metavar="NAME", default="", help="Name of the CNI network. Default: the network that pods use."
)
install_options = with_options(
    path_options,
    click.option(
        "--packed", metavar="DIR", default="", help="Copy the plugin from this directory, built by `make cni-binary`."
    ),
    click.option(
        "--entry",
        metavar="FILE",
        help='A spec for every container, or a JSON file with the plugin configuration, without the "type" key.',
    ),
    network_option,
)
ready_file_option = click.option(
    "--ready-file",
    metavar="FILE",
    default="",
    envvar=READY_FILE_VARIABLE,
    help="`watch` creates this file once its own plugin and settings are installed, and `ready` requires it. "
    f"Default: ${READY_FILE_VARIABLE}.",
)
dry_run_option = click.option("-n", "--dry-run", is_flag=True, help="Show the changes without making them.")


@click.group()
def cni() -> None:
    """Install and manage the CNI plugin, and find pods that started without it."""


@cni.command()
@install_options
@click.option("--wait", type=SECONDS, default=0.0, metavar="SECONDS", help="How long to wait for a usable network.")
@dry_run_option
@output_option
def install(wait: float, dry_run: bool, output_format: str, **options: Any) -> int:
    """Add the plugin to a CNI network, so that new containers in it are intercepted.

    By default this changes the network that Kubernetes pods use, which it finds as containerd or CRI-O does. A podman
    or nerdctl network is changed only if you select it with --network. Exits with code 1 if there is no usable network.

    The plugin is copied to the node, and started once before any configuration is changed. It uses the node's Python.
    For a node without Python, build it with `make cni-binary` and pass the resulting directory to --packed.

    \b
    Examples:
      meshnet cni install --dry-run
      meshnet cni install --entry entry.json
      meshnet cni install --network podman --entry pod.yaml
      meshnet cni install --packed dist/meshnet-cni --profile k3s --wait 120
    """
    installer = Installer(_desired_state(**options), output.print_log)
    plan = installer.plan() if dry_run else installer.install_with_retry(wait)
    return _print_plan(plan, "installed", output_format, dry_run=dry_run)


@cni.command()
@path_options
@dry_run_option
@output_option
def uninstall(dry_run: bool, output_format: str, **options: Any) -> int:
    """Remove the plugin from this node and restore the original network configurations.

    \b
    Examples:
      meshnet cni uninstall --dry-run
      meshnet cni uninstall --profile k3s
    """
    profile_paths = resolve_paths(**options)
    try:
        paths = find_paths(**options)
    except NotReady as error:
        output.print_notes([f"{error}; uninstalling from the platform's directories"])
        paths = profile_paths
    # The plugin may be older than the runtime's present settings.
    installer = Installer(DesiredState(paths, entry={}, former_paths=(profile_paths,)), output.print_log)
    return _print_plan(
        installer.plan_removal() if dry_run else installer.uninstall(), "uninstalled", output_format, dry_run=dry_run
    )


@cni.command()
@install_options
@click.option(
    "--daemon-set",
    metavar="NAMESPACE/NAME",
    default="",
    help="The DaemonSet that runs this command. Deleting the DaemonSet uninstalls the plugin. "
    "NAME must also be the name of the plugin's service account.",
)
@click.option(
    "--remove-taint",
    "taint",
    metavar="KEY",
    default="",
    help="Remove this taint from the node once the plugin is ready.",
)
@click.option("--node", metavar="NAME", default="", help="The node's name in Kubernetes. Required with --remove-taint.")
@ready_file_option
def watch(daemon_set: str, taint: str, node: str, ready_file: str, **options: Any) -> None:
    """Install the plugin and keep it installed until SIGTERM or SIGINT.

    If several instances run on a node, only the newest one changes files.

    \b
    Example:
      meshnet cni watch --root /host --entry entry.json --packed /opt/meshnet/meshnet-cni
    """
    if taint and not node:
        raise click.UsageError("--remove-taint requires --node")
    agent_options = watcher.AgentOptions(daemon_set, taint, node, ready_file)
    watcher.watch(_desired_state(**options), agent_options, output.print_log, _stop_event())


@cni.command()
@path_options
@network_option
@ready_file_option
def ready(ready_file: str, **options: Any) -> int:
    """Check that the plugin is installed and can write rules on this node.

    If so, also says where the plugin's entry is. If not, prints the reason and exits with code 1.

    \b
    Example:
      meshnet cni ready --root /host
    """
    paths = find_paths(**options)
    problem = why_not_ready(paths)
    if not problem and ready_file and not Path(ready_file).exists():
        problem = "the node has an earlier installation, which this agent has not replaced; see the agent's log"
    if problem:
        output.print_log(problem)
        return EXIT_NEGATIVE
    placement = describe_placement(paths)
    output.print_result("ready", "text")
    output.print_log(placement)
    return EXIT_OK


@cni.command()
@path_options
@network_option
@click.option("--node", metavar="NAME", required=True, help="The node's name in Kubernetes.")
@click.option(
    "--policy",
    type=click.Choice(ALL_POLICIES),
    default="report",
    show_default=True,
    envvar=builder.REPAIR_POLICY_VARIABLE,
    help="What to do with pods whose rules are missing or wrong. waiting is like apply, but only for the pods that "
    f"can't start without their rules. ${builder.REPAIR_POLICY_VARIABLE} replaces the default.",
)
@click.option(
    "--delete-limit",
    type=click.IntRange(1),
    default=1,
    show_default=True,
    metavar="N",
    help="With --policy delete: the maximum number of pods to evict per check.",
)
@click.option("--every", type=SECONDS, default=0.0, metavar="SECONDS", help="Repeat at this interval until stopped.")
@click.option("--metrics-file", metavar="FILE", help="Write the metrics to this file instead of standard output.")
@output_option
def repair(
    node: str,
    policy: Policy,
    delete_limit: int,
    every: float,
    metrics_file: str | None,
    output_format: str,
    **options: Any,
) -> int:
    """Find pods that are missing their rules, and report, repair, label or delete them.

    This includes pods that are stuck in Istio's istio-validation container.

    Prints metrics in the Prometheus text format. Exits with code 1 if a pod is still not intercepted. With --every,
    a failed check does not stop the command; it is reported in the metrics.

    \b
    Examples:
      meshnet cni repair --node "$NODE_NAME"
      meshnet cni repair --node "$NODE_NAME" --policy apply --every 60 --metrics-file /metrics/meshnet.prom
    """
    evictor = Evictor(delete_limit)
    pod_watch = PodWatch() if every else None

    def check_pods() -> list[PodReport]:
        return repair_node(find_paths(**options), node, policy, evictor, pod_watch)

    def publish(reports: list[PodReport] | None) -> None:
        """Output the metrics. ``reports`` is None if the pods could not be checked."""
        text = format_metrics(reports, node)
        if metrics_file is not None:
            write_atomically(metrics_file, text)
            text = ""
        pods = [{key: getattr(report, key) for key in REPORT_KEYS} for report in reports or ()]
        output.print_result({"up": reports is not None, "pods": pods}, output_format, text)

    if every:
        stop = _stop_event()

        def sleep_unless_stopped(seconds: float) -> bool:
            return not stop.wait(spread(seconds))

        RepairLoop(check_pods, publish, output.print_log, wait=sleep_unless_stopped).run(interval=every)
        return EXIT_OK
    reports = check_pods()
    for line in format_reports(reports):
        output.print_log(line)
    publish(reports)
    return EXIT_OK if all(report.has_correct_rules for report in reports) else EXIT_NEGATIVE


@cni.command()
@click.option("--image", default=IMAGE, show_default=True, help="The meshnet image, built from scripts/Containerfile.")
@click.option("--namespace", default="kube-system", show_default=True, help="Kubernetes namespace for the DaemonSet.")
@click.option(
    "--profile",
    type=click.Choice(sorted(PROFILES)),
    default="standard",
    show_default=True,
    help="Kubernetes platform. Selects the CNI directories on the nodes. openshift installs through Multus.",
)
@click.option(
    "--binaries", metavar="DIR", help="Directory of CNI plugin binaries on the nodes. Default: the profile's."
)
@click.option(
    "--networks", metavar="DIR", help="Directory of CNI network configurations on the nodes. Default: the profile's."
)
@click.option("--interception", metavar="FILE", help="A spec, or some of its fields, as the defaults for Istio's pods.")
@click.option(
    "--exclude-namespace",
    multiple=True,
    default=("kube-system",),
    show_default=True,
    help="Never intercept pods in this Kubernetes namespace. Can be repeated.",
)
@click.option(
    "--log-level", type=click.Choice(["debug", "info", "warn", "error"]), default="info", help="The plugin's log level."
)
@click.option(
    "--backend", type=click.Choice(BACKENDS), default="auto", show_default=True, help="Backend used to write rules."
)
@click.option(
    "--taint", metavar="KEY", default="", help="Remove this taint from each node once the plugin is ready there."
)
@click.option(
    "--repair",
    type=click.Choice((*ALL_POLICIES, builder.NO_REPAIR)),
    default=builder.DEFAULT_REPAIR,
    show_default=True,
    help="Run `meshnet cni repair` with this policy. waiting changes only the pods that can't start without rules.",
)
@click.option(
    "--no-surge",
    is_flag=True,
    help="On upgrades, stop each old pod before starting its replacement. Needed on Kubernetes 1.21 and older.",
)
@click.option(
    "--image-pull-secret",
    multiple=True,
    metavar="NAME",
    help="A Secret in --namespace with the registry's credentials. Can be repeated.",
)
@click.option(
    "--values",
    metavar="FILE",
    help="YAML or JSON file with the chart's values for the agent's pods, such as resources and tolerations.",
)
@click.option(
    "--uninstall", "for_uninstall", is_flag=True, help="Print a DaemonSet that uninstalls the plugin instead."
)
@output_option
def manifests(
    image: str,
    namespace: str,
    profile: str,
    interception: str | None,
    exclude_namespace: tuple[str, ...],
    log_level: str,
    backend: str,
    taint: str,
    repair: str | None,
    no_surge: bool,
    image_pull_secret: tuple[str, ...],
    values: str | None,
    for_uninstall: bool,
    output_format: str,
    binaries: str | None = None,
    networks: str | None = None,
) -> int:
    """Print the Kubernetes manifests that install the plugin on every node.

    They define a DaemonSet that keeps the plugin installed, along with a ConfigMap and RBAC permissions.

    \b
    Examples:
      meshnet cni manifests | kubectl apply -f -
      meshnet cni manifests --profile gke --taint node.example.com/no-mesh --repair delete
      meshnet cni manifests --uninstall | kubectl apply -f -
    """
    reject_double_stdin(interception, values)
    pod_values = parse_pod_values(*read_text(values, "values file")) if values else {}
    pod_values["image_pull_secrets"] = (*pod_values.get("image_pull_secrets", ()), *image_pull_secret)
    cluster = builder.ClusterOptions(
        image,
        namespace,
        resolve_paths(profile, binaries, networks),
        parse_spec_fields(*read_text(interception, "spec")) if interception else None,
        exclude_namespace,
        log_level,
        backend,
        taint,
        repair or "",
        surge=not no_surge,
        **pod_values,
    )
    objects = builder.uninstall_manifests(cluster) if for_uninstall else builder.install_manifests(cluster)
    output.print_result(
        {"apiVersion": "v1", "kind": "List", "items": objects}, output_format, output.yaml_text(objects)
    )
    return EXIT_OK


@click.command(name="init-container", context_settings={"ignore_unknown_options": True})
@click.option("--image", default=IMAGE, show_default=True, help="The meshnet image, built from scripts/Containerfile.")
@click.option("--spec", "spec_file", metavar="FILE", help="The pod's spec. The container carries a copy of it.")
@click.argument("flags", nargs=-1, type=click.UNPROCESSED)
@output_option
def init_container(image: str, flags: tuple[str, ...], output_format: str, spec_file: str | None = None) -> int:
    """Print a Pod fragment with an init container that sets up interception.

    The rules come from --spec, or from the FLAGS of istio-iptables. FLAGS are passed to meshnet-init. Put them after
    "--".

    \b
    Examples:
      meshnet init-container --spec pod.yaml
      meshnet init-container -- -p 15001 -z 15006 -u 1337 -m REDIRECT -i '*' -b '*' -d 15090,15021,15020
    """
    # Validate everything now, so that a mistake does not first show up as a pod that fails to start.
    if parse_settings(flags, environment={}).spec_file:
        raise UsageError("the container won't have the file that --spec names", 'put --spec before "--"')
    spec_flags = () if spec_file is None else ("--spec", spec_file)
    settings = parse_settings((*flags, *spec_flags), environment={})
    validate_choices(settings)
    if settings.spec_file:
        spec, text = _read_container_spec(settings.spec_file)
    else:
        spec = build_spec(settings, Facts(), IdLookup(_placeholder_id, _placeholder_id))
        text = ""
    if not spec.intercepts_anything:
        output.print_log("warning: this container intercepts nothing: pass a --spec that selects some traffic")
    fragment = build_fragment(image, list(flags), needs_node_ips=spec.inbound.excludes_node, spec_text=text)
    output.print_result(fragment, output_format, output.yaml_text([fragment]))
    return EXIT_OK


def _read_container_spec(file: str) -> tuple[Spec, str]:
    """Return a spec and its text, and print its warnings. Raises an error if the container couldn't load it."""
    text, name = read_text(file, "spec")
    spec = load_text(text, name)
    require_no_lookups(spec)
    if len(text.encode()) > MAX_VARIABLE_BYTES:
        hint = "mount it from a ConfigMap, and run meshnet-init --spec FILE"
        raise UsageError(f"{name} is too large for an environment variable", hint)
    for warning in ineffective_warnings(spec):
        output.print_log(f"warning: {warning}")
    return spec, text.removeprefix("\ufeff").replace("\r\n", "\n")


def _placeholder_id(name: str) -> int:
    """Return a placeholder id for a user or group name. The real id can only be looked up inside the image."""
    del name
    return SIDECAR_ID


def _desired_state(entry: str | None, packed: str, service_account_dir: str = "", **options: Any) -> DesiredState:
    """Build the installer's desired state from the command-line options.

    ``entry`` is the path of the plugin's JSON configuration. ``packed`` is the directory with the built plugin.
    """
    plugin_config = parse_entry(*read_text(entry, "entry")) if entry else {"interception": {}}
    paths = find_paths(**options)
    build_dir = packed.rstrip("/") if packed else click.get_current_context().with_resource(python_plugin(paths))
    return DesiredState(paths, plugin_config, build_dir, service_account_dir=service_account_dir)


def _stop_event() -> Event:
    """Return an event that is set on SIGTERM or SIGINT.

    Explicit handlers are needed because PID 1 in a container ignores these signals by default.
    """
    stop = threading.Event()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signal_number, lambda *_: stop.set())
    return stop


def _print_plan(plan: InstallPlan, success_text: str, output_format: str, *, dry_run: bool) -> int:
    """Print the result of an install or uninstall and return the exit code. A dry run prints the planned steps."""
    output.print_notes(plan.notices)
    text = "\n".join(map(str, plan.steps)) if dry_run else success_text
    data = {"changed": plan.changed, "dry_run": dry_run, "notices": plan.notices, "steps": plan.steps}
    if plan.blocker is None:
        output.print_result(data, output_format, text if plan.changed else f"nothing to do: already {success_text}")
        return EXIT_OK
    output.print_result(data, output_format, text, error={"kind": plan.blocker.kind, "lines": plan.blocker.lines()})
    output.print_error(plan.blocker, "text")
    return plan.blocker.exit_code
