"""``cni``: the plugin on a node and in a cluster; ``init-container``: the way without one."""

from __future__ import annotations

import click

from meshnet import __version__
from meshnet.cli import output
from meshnet.cli.options import SECONDS, output_option, with_options
from meshnet.cni.config import BACKENDS
from meshnet.cni.places import PROFILES, places_of
from meshnet.cni.repair import POLICIES
from meshnet.model.errors import EXIT_NEGATIVE, EXIT_OK
from meshnet.model.names import SIDECAR_ID

TYPE_CHECKING = False
if TYPE_CHECKING:
    from threading import Event
    from typing import Any

    from meshnet.cni.installer import Desired, Plan
    from meshnet.cni.repair import Checked, Policy

IMAGE = f"meshnet:{__version__}"

place_options = with_options(
    click.option(
        "--profile",
        type=click.Choice(sorted(PROFILES)),
        default="standard",
        show_default=True,
        help="A distribution, for the folders that aren't named.",
    ),
    click.option("--binaries", metavar="DIR", help="The node's folder of CNI plugins."),
    click.option("--networks", metavar="DIR", help="The node's folder of network configurations."),
    click.option("--root", metavar="DIR", default="", help="Where the node's file system is mounted."),
)
network_option = click.option(
    "--network", metavar="NAME", default="", help="A network by the name in its file; by default the one pods get."
)
install_options = with_options(
    place_options,
    click.option("--packed", metavar="DIR", default="", help="Copy the plugin from here; `make cni-binary` builds it."),
    click.option("--entry", metavar="FILE", help="JSON: the plugin's configuration, without type."),
    network_option,
)
dry_run_option = click.option("-n", "--dry-run", is_flag=True, help="Print what would be changed, and change nothing.")


@click.group()
def cni() -> None:
    """Put the CNI plugin on a node or into a cluster, keep it there, and find pods that it missed."""


@cni.command()
@install_options
@click.option("--wait", type=SECONDS, default=0.0, metavar="SECONDS", help="Wait so long for a network.")
@dry_run_option
@output_option
def install(wait: float, dry_run: bool, output_format: str, **options: Any) -> int:
    """Add the plugin to a CNI network, so that new containers in it are intercepted.

    Without --network it is the network that Kubernetes gives pods, the first one by file name. Networks of podman and
    nerdctl are only changed by name. The exit code is 1 if there is no network that the plugin can be added to.

    \b
    Examples:
      meshnet cni install --packed dist/meshnet-cni --dry-run
      meshnet cni install --packed dist/meshnet-cni --entry entry.json
      meshnet cni install --packed dist/meshnet-cni --network podman
      meshnet cni install --packed dist/meshnet-cni --profile k3s --wait 120
    """
    from meshnet.cni.installer import Installer

    installer = Installer(_desired(**options), output.print_log)
    plan = installer.plan() if dry_run else installer.install_within(wait)
    return _answer(plan, "installed", output_format, dry_run=dry_run)


@cni.command()
@place_options
@dry_run_option
@output_option
def uninstall(dry_run: bool, output_format: str, **options: Any) -> int:
    """Remove the plugin from all networks, and then its program. The networks' files are as before, byte by byte.

    \b
    Examples:
      meshnet cni uninstall --dry-run
      meshnet cni uninstall --profile k3s
    """
    from meshnet.cni.installer import Desired, Installer

    installer = Installer(Desired(places_of(**options), {}), output.print_log)
    return _answer(
        installer.plan_removal() if dry_run else installer.uninstall(), "uninstalled", output_format, dry_run=dry_run
    )


@cni.command()
@install_options
@click.option(
    "--daemon-set",
    metavar="NAMESPACE/NAME",
    default="",
    help="The agent's own: the plugin gets tokens of the service account with this name. Uninstall if it is deleted.",
)
@click.option(
    "--remove-taint", "taint", metavar="KEY", default="", help="Take this taint off the node once it is ready."
)
@click.option("--node", metavar="NAME", default="", help="The node's name, for the taint.")
def watch(daemon_set: str, taint: str, node: str, **options: Any) -> None:
    """Install the plugin and keep it installed until SIGTERM or SIGINT.

    If several of these run on a node, only the one that was started last changes files.

    \b
    Example:
      meshnet cni watch --root /host --entry entry.json --packed /opt/meshnet/meshnet-cni
    """
    from meshnet.cni import watcher

    if taint and not node:
        raise click.UsageError("--remove-taint without --node: off which node?")
    duties = watcher.Duties(daemon_set, taint, node)
    watcher.watch(_desired(**options), duties, output.print_log, _ended_by_signal())


@cni.command()
@place_options
@network_option
def ready(**options: Any) -> int:
    """Check that a network uses the plugin, and that the plugin can write rules on this node (STATUS).

    The exit code is 1 if not, and a line says why.

    \b
    Example:
      meshnet cni ready --root /host
    """
    from meshnet.cni.node import why_not_ready

    if problem := why_not_ready(places_of(**options)):
        output.print_log(problem)
        return EXIT_NEGATIVE
    output.print_result("ready", "text")
    return EXIT_OK


@cni.command()
@place_options
@network_option
@click.option("--node", metavar="NAME", required=True, help="The node's name in Kubernetes.")
@click.option(
    "--policy", type=click.Choice(POLICIES), default="report", show_default=True, help="What to do about these pods."
)
@click.option(
    "--delete-limit",
    type=click.IntRange(1),
    default=1,
    show_default=True,
    metavar="N",
    help="With --policy delete: delete at most so many pods each time.",
)
@click.option("--every", type=SECONDS, default=0.0, metavar="SECONDS", help="Repeat this until SIGTERM.")
@click.option("--metrics-file", metavar="FILE", help="Write the metrics to this file and not to standard output.")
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
    """Find running pods that should be intercepted and aren't, and report, repair, label or delete them.

    The answer is metrics in Prometheus' text format. The exit code is 1 if a pod still isn't intercepted. With --every,
    failures are reported in the metrics and don't end the command.

    \b
    Examples:
      meshnet cni repair --node "$NODE_NAME"
      meshnet cni repair --node "$NODE_NAME" --policy apply --every 60 --metrics-file /metrics/meshnet.prom
    """
    from meshnet.cni.evictions import Evictions
    from meshnet.cni.metrics import metrics, write
    from meshnet.cni.repair import repair_node
    from meshnet.cni.rounds import Rounds, describe

    evictions = Evictions(delete_limit)

    def look() -> list[Checked]:
        return repair_node(places_of(**options), node, policy, evictions)

    def publish(checked: list[Checked] | None) -> None:
        text = metrics(checked, node)
        if metrics_file is not None:
            write(metrics_file, text)
            text = ""
        output.print_result({"up": checked is not None, "pods": checked or ()}, output_format, text)

    if every:
        ended = _ended_by_signal()
        Rounds(look, publish, output.print_log, lambda seconds: not ended.wait(seconds)).run(every)
        return EXIT_OK
    checked = look()
    for line in describe(checked):
        output.print_log(line)
    publish(checked)
    return EXIT_OK if all(item.good for item in checked) else EXIT_NEGATIVE


@cni.command()
@click.option("--image", default=IMAGE, show_default=True, help="What scripts/Containerfile makes.")
@click.option("--namespace", default="kube-system", show_default=True, help="Where the agent runs.")
@click.option("--profile", type=click.Choice(sorted(PROFILES)), default="standard", show_default=True)
@click.option("--interception", metavar="FILE", help="YAML or JSON: a spec's fields, the defaults of all pods.")
@click.option("--exclude-namespace", multiple=True, default=("kube-system",), show_default=True)
@click.option("--log-level", type=click.Choice(["debug", "info", "warn", "error"]), default="info")
@click.option(
    "--backend", type=click.Choice(BACKENDS), default="auto", show_default=True, help="What writes the rules."
)
@click.option("--taint", metavar="KEY", default="", help="Have this taint taken off a node that is ready.")
@click.option("--repair", type=click.Choice(POLICIES), help="Run `meshnet cni repair` with this policy.")
@click.option(
    "--no-surge", is_flag=True, help="For clusters before 1.22: end a node's agent before the new one starts."
)
@click.option("--uninstall", "removal", is_flag=True, help="Print a DaemonSet that uninstalls the plugin instead.")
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
    removal: bool,
    output_format: str,
) -> int:
    """Print what a cluster needs: an agent on each node that installs and watches, with the rights that it takes.

    \b
    Examples:
      meshnet cni manifests | kubectl apply -f -
      meshnet cni manifests --profile gke --taint node.example.com/no-mesh --repair delete
      meshnet cni manifests --uninstall | kubectl apply -f -
    """
    from meshnet.api import read_text
    from meshnet.cni import manifests as objects
    from meshnet.cni.node import read_interception

    cluster = objects.Cluster(
        image,
        namespace,
        PROFILES[profile],
        read_interception(*read_text(interception, "spec")) if interception else None,
        exclude_namespace,
        log_level,
        backend,
        taint,
        repair or "",
        surge=not no_surge,
    )
    found = objects.removal(cluster) if removal else objects.manifests(cluster)
    output.print_result({"apiVersion": "v1", "kind": "List", "items": found}, output_format, output.yaml_text(found))
    return EXIT_OK


@click.command(name="init-container", context_settings={"ignore_unknown_options": True})
@click.option("--image", default=IMAGE, show_default=True, help="What scripts/Containerfile makes.")
@click.argument("flags", nargs=-1, type=click.UNPROCESSED)
@output_option
def init_container(image: str, flags: tuple[str, ...], output_format: str) -> int:
    """Print the part of a Pod that writes its rules by itself, with the capabilities that this takes.

    FLAGS stand behind two hyphens: those of meshnet-init.

    \b
    Example:
      meshnet init-container -- -p 15001 -z 15006 -u 1337 -m REDIRECT -i '*' -b '*' -d 15090,15021,15020
    """
    from meshnet.cli.init_flags import parse_settings, validate_choices
    from meshnet.cni.manifests import init_container as snippet
    from meshnet.spec.dialects.istio import IdLookup, spec_from_options

    # A wrong flag is said here and not by a pod that doesn't start. Users by name are the image's to know.
    settings = parse_settings(flags, {})
    validate_choices(settings)
    profile: Any = settings.text("profile", "istio")
    spec = spec_from_options(
        settings.options, profile=profile, families=(4, 6), directory=IdLookup(_of_image, _of_image)
    )
    found = snippet(image, list(flags), needs_node=spec.inbound.excludes_node)
    output.print_result(found, output_format, output.yaml_text([found]))
    return EXIT_OK


def _of_image(name: str) -> int:
    del name
    return SIDECAR_ID


def _desired(entry: str | None, packed: str, **places: Any) -> Desired:
    from meshnet.api import read_text
    from meshnet.cni.installer import Desired
    from meshnet.cni.node import read_entry

    said = read_entry(*read_text(entry, "entry")) if entry else {"interception": {}}
    return Desired(places_of(**places), said, packed.rstrip("/"))


def _ended_by_signal() -> Event:
    """Return what is set by SIGTERM or SIGINT, which process 1 ignores otherwise."""
    import signal
    import threading

    ended = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: ended.set())
    return ended


def _answer(plan: Plan, done: str, output_format: str, *, dry_run: bool) -> int:
    """Print what was done on a node, or with ``dry_run`` what would be done, and return the exit code."""
    output.print_notes(plan.notices)
    text = "\n".join(map(str, plan.steps)) if dry_run else done
    data = {"changed": plan.changed, "dry_run": dry_run, "notices": plan.notices, "steps": plan.steps}
    if plan.obstacle is None:
        output.print_result(data, output_format, text if plan.changed else "nothing to do: already as it should be")
        return EXIT_OK
    output.print_result(data, output_format, text, error={"kind": plan.obstacle.kind, "lines": plan.obstacle.lines()})
    output.print_error(plan.obstacle, "text")
    return plan.obstacle.exit_code
