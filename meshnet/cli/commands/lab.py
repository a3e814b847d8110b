"""``meshnet lab``: run scenarios with real servers, or start an interactive lab."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import Any

import click

import meshnet
from meshnet.cli import output
from meshnet.cli.options import choose_sidecar, output_option
from meshnet.core.compiler.istio.known_bugs import known_bug_warnings
from meshnet.core.kernel import debug, netns
from meshnet.core.model.errors import EXIT_OK, EXIT_UNAVAILABLE
from meshnet.core.model.host_spec import HostSpec
from meshnet.core.model.layout import table
from meshnet.lab import demo
from meshnet.lab.interactive import background, host_trial, trial
from meshnet.lab.loading import catalog
from meshnet.lab.loading.catalog import list_scenarios
from meshnet.lab.report import files as reports
from meshnet.lab.runs import runner
from meshnet.lab.scenario import ApplicationKind, LabBackend, SidecarKind
from meshnet.lab.testbed import access
from meshnet.lab.testbed.network import kernel_families

REQUIRED_CAPABILITIES = ("CAP_NET_ADMIN", "CAP_SYS_ADMIN", "CAP_NET_RAW")
PROGRESS_SECONDS = 10.0


@click.group()
def lab() -> None:
    """Reproduce interception bugs and their fixes with real servers in isolated namespaces."""


@lab.command("list")
@output_option
def list_command(output_format: str) -> None:
    """List the scenarios, and report any that cannot run on this machine."""
    scenarios = list_scenarios(access.check_access())
    lines = [(scenario.name, scenario.runs, scenario.about) for scenario in scenarios]
    output.print_result({"scenarios": scenarios}, output_format, table(("scenario", "runs", "about"), lines))
    names_by_limit: dict[str, list[str]] = {}
    for scenario in scenarios:
        if scenario.skip_reason:
            limit = f"can't run here: {scenario.skip_reason}"
        elif scenario.missing:
            limit = f"can only be predicted here: real traffic needs {'; '.join(scenario.missing)}"
        else:
            continue
        names_by_limit.setdefault(limit, []).append(scenario.name)
    output.print_notes(f"{', '.join(names)} {limit}" for limit, names in names_by_limit.items())


@lab.command()
@click.argument("names", nargs=-1, metavar="[NAME|FILE]...")
@click.option("--all", "run_all", is_flag=True, help="Run every scenario.")
@click.option("--report", metavar="DIR", help="Write HTML, JSON and text reports and pcap files to DIR.")
@click.option(
    "--parallel",
    "--at-once",
    "at_once",
    metavar="N",
    type=click.IntRange(1, 64),
    default=3,
    show_default=True,
    help="Number of parallel runs.",
)
@click.option("-v", "--verbose", is_flag=True, help="Show each cause, the rules that fix it, and the packets.")
@output_option
def run(
    names: tuple[str, ...], run_all: bool, report: str | None, at_once: int, verbose: bool, output_format: str
) -> int:
    """Run bundled scenarios or your own files, and compare the measured outcomes with the expected ones.

    A scenario runs once per variant, backend and address family. Each run gets a fresh client, pod and sidecar in
    temporary namespaces. The namespaces disappear when the command exits, even if it is killed.

    Without privileges, a scenario runs in a user namespace, or else the simulator predicts its outcomes.

    \b
    Examples:
      meshnet lab run source-hidden source-kept
      meshnet lab run my-scenario.yaml
      meshnet lab run --all --report out
    """
    if (names and run_all) or not (names or run_all):
        raise meshnet.UsageError(
            "specify either scenario names or --all", hint="run 'meshnet lab list' to see the scenarios"
        )
    scenarios = catalog.find_scenarios(names)
    directory = _create_report_directory(report) if report is not None else None
    own_access = _obtain_access()
    selection = catalog.plan_runs(scenarios, own_access, may_skip=run_all)
    skipped = selection.skipped
    _print_limits(selection)
    # A problem or its fix may belong to another scenario, and the reports show both.
    referenced_scenarios = catalog.referenced_scenarios(selection.scenarios) if verbose or directory else ()
    extra = catalog.plan_runs(referenced_scenarios, own_access, may_skip=True)
    scenarios = (*selection.scenarios, *extra.scenarios)
    methods = selection.methods | extra.methods
    with _Progress(sum(len(scenario.runs) for scenario in scenarios)) as progress:
        all_results = runner.run_scenarios(
            scenarios, progress.run_finished, workers=at_once, directory=directory, methods=methods
        )
    results = all_results[: len(selection.scenarios)]
    referenced = all_results[len(selection.scenarios) :]
    if directory is not None:
        reports.write_report(results, directory, referenced)
        output.print_stderr(f"report written to {directory / 'index.html'}")
    output.print_result(
        reports.report_data(results),
        output_format,
        reports.format_stories(results, referenced) if verbose else reports.format_summary(results),
        skipped=skipped,
    )
    exit_code = max((result.exit_code for result in results), default=EXIT_OK)
    return EXIT_UNAVAILABLE if exit_code == EXIT_OK and skipped else exit_code


def _obtain_access() -> access.Access:
    """Enter a user namespace if that is necessary, and return what this process may then do."""
    if missing := access.obtain_access():
        return access.Access(missing)
    if access.can_switch_users():
        return access.FULL_ACCESS
    return access.Access(demo.missing_support("auto"), has_single_uid=True)


def _print_limits(selection: catalog.Selection) -> None:
    output.print_notes(f"skipping {name}: {reason}" for name, reason in selection.skipped.items())
    if 6 not in kernel_families():
        output.print_notes(["skipping the IPv6 runs: IPv6 is disabled in this kernel"])
    if any(method.has_single_uid for method in selection.methods.values()):
        output.print_notes(["sending real traffic with a single uid: a spec's rules identify the proxy by its mark"])


def _create_report_directory(name: str) -> Path:
    """Create the report directory and check that it is writable. Raises UsageError on failure."""
    directory = Path(name)
    try:
        directory.mkdir(parents=True, exist_ok=True)
        if not os.access(directory, os.W_OK):
            raise PermissionError(0, "Permission denied")
    except OSError as error:
        hint = "pass a writable directory to --report"
        raise meshnet.UsageError(f"cannot write the report to {name}: {error.strerror}", hint=hint) from error
    return directory


class _Progress:
    """Shows a progress bar on a terminal. Otherwise, prints a line every ten seconds."""

    def __init__(self, total: int) -> None:
        self._bar: Any = None
        self._total = total
        self._done = 0
        self._failed = 0
        self._last_printed_at = time.monotonic()

    def __enter__(self) -> _Progress:
        if sys.stderr.isatty():
            self._bar = click.progressbar(
                length=self._total, file=sys.stderr, show_pos=True, item_show_func=lambda label: label
            )
            self._bar.__enter__()
        return self

    def __exit__(self, *exc_info: Any) -> None:
        if self._bar is not None:
            self._bar.__exit__(*exc_info)

    def run_finished(self, scenario_name: str, _run_name: str, ok: bool) -> None:
        if self._bar is not None:
            self._bar.update(1, scenario_name)
            return
        self._done += 1
        if not ok:
            self._failed += 1
        if time.monotonic() - self._last_printed_at >= PROGRESS_SECONDS:
            self._last_printed_at = time.monotonic()
            failures = f", {self._failed} not as expected" if self._failed else ""
            output.print_stderr(f"{self._done} of {self._total} runs done{failures}")


DEFAULT_PREFIX = "mnlab-"


def prefix_option(command: Any) -> Any:
    return click.option(
        "--prefix",
        default=DEFAULT_PREFIX,
        show_default=True,
        help="Prefix for the names of the lab's network namespaces.",
    )(command)


@lab.command()
@click.argument("spec", required=False)
@click.option(
    "--scenario", metavar="NAME[/VARIANT]", help="Start a scenario or its file instead of a spec, by default its fix."
)
@click.option(
    "--sidecar",
    type=click.Choice(["envoy", "embedded", "nginx", "haproxy", "squid"]),
    help="Proxy to run in the pod.  [default: nginx as a front proxy, embedded for a Host, else envoy if available]",
)
@click.option(
    "--application",
    type=click.Choice(["echo", "nginx"]),
    default="echo",
    show_default=True,
    help="HTTP server to run in the pod.",
)
@click.option(
    "--backend",
    type=click.Choice(["iptables-nft", "iptables-legacy", "nftables"]),
    default="iptables-nft",
    show_default=True,
    help="Backend to load the rules with.",
)
@prefix_option
@output_option
def up(
    spec: str | None,
    sidecar: SidecarKind | None,
    application: ApplicationKind,
    backend: LabBackend,
    prefix: str,
    output_format: str,
    scenario: str | None = None,
) -> None:
    """Start a client and a pod for SPEC, with an application and a sidecar, and leave them running.

    If SPEC is for a front proxy, a backend server or a gateway, the pod plays the proxy's host, and the lab adds
    the others.

    This replaces any running lab with the same prefix. Use `lab shell` to enter the lab and `lab down` to stop it.
    """
    if (spec is None) == (scenario is None):
        raise meshnet.UsageError(
            "specify either SPEC or --scenario", hint="run 'meshnet lab list' to see the scenarios"
        )
    if scenario is not None and (sidecar or application != "echo"):
        raise meshnet.UsageError("a scenario chooses its own servers", hint="remove --sidecar and --application")
    netns.require_capabilities(REQUIRED_CAPABILITIES, "the lab")
    if spec is None:
        output.print_result(background.start_scenario(scenario or "", backend, prefix), output_format)
        return
    loaded = meshnet.load(spec)
    is_front_proxy = trial.use_of(loaded) == "front-proxy"
    if isinstance(loaded, HostSpec):
        sidecar = sidecar or (None if is_front_proxy else "embedded")
        if host_trial.with_lab_interfaces(loaded) != loaded:
            output.print_notes(["the lab uses one of the spec's interface names itself, so it puts lan- before it"])
    elif sidecar is None and (loaded.inbound.udp_active or loaded.outbound.original_port):
        output.print_stderr("using meshnet's own proxy, because Envoy has limits with UDP and outbound.originalPort")
        sidecar = "embedded"
    proxy = sidecar or ("nginx" if is_front_proxy else choose_sidecar(None))
    if is_front_proxy and loaded.routing.reply_via:
        output.print_notes(["the spec is applied on the backend server, and the pod plays the front proxy"])
    if not isinstance(loaded, HostSpec):
        for warning in known_bug_warnings(loaded, fix="set profile to meshnet in the spec"):
            output.print_log(f"warning: {warning}")
    output.print_result(background.start_lab(loaded, proxy, application, backend, prefix), output_format)


@lab.command()
@prefix_option
@output_option
def down(prefix: str, output_format: str) -> None:
    """Stop the lab that `lab up` started, or clean up after one that was killed."""
    stopped, leftovers = background.stop_lab(prefix)
    text = "no lab is running" if not stopped and not leftovers else "lab stopped"
    output.print_result({"keepers": stopped, "leftovers": leftovers}, output_format, text)


@lab.command(context_settings={"ignore_unknown_options": True})
@click.argument("host", type=click.Choice(background.HOSTS), default="pod")
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@prefix_option
def shell(host: str, command: tuple[str, ...], prefix: str) -> None:
    """Run a shell or a command in one of the hosts that `lab up` started.

    \b
    Examples:
      meshnet lab shell
      meshnet lab shell client -- curl -s http://10.244.9.10/peer
    """
    argv = list(command) or [os.environ.get("SHELL") or "/bin/sh"]
    try:
        opened = netns.open_namespace(netns.namespace_ref(f"{prefix}{host}"))
    except meshnet.NamespaceError as error:
        option = "" if prefix == DEFAULT_PREFIX else f" --prefix {prefix}"
        raise meshnet.NamespaceError(error.message, hint=f"start a lab with: meshnet lab up SPEC{option}") from error
    debug.log_program(argv[:1])
    with opened as namespace, namespace.entered():
        try:
            os.execvp(argv[0], argv)  # noqa: S606
        except FileNotFoundError as error:
            raise meshnet.UsageError(f"command not found: {argv[0]}") from error
