"""``meshnet doctor``: diagnose a running pod or the rules in a file."""

from __future__ import annotations

from typing import Any

import click

import meshnet
from meshnet.cli import output
from meshnet.cli.commands.explain import select_rules
from meshnet.cli.conflicts import StrictCommand, is_given, reject_with
from meshnet.cli.options import (
    Seconds,
    netns_options,
    output_option,
    pod_options,
    pop_pod_settings,
    rules_backend_option,
    rules_options,
)
from meshnet.core.model.errors import EXIT_FAILED, EXIT_NEGATIVE, EXIT_OK, UsageError

OPTIONS_OF_ALL = ("all_namespaces", "timeout", "subjects", "snapshots", "pod_specs")


@click.command(cls=StrictCommand)
@click.argument("file", metavar="[FILE]", required=False)
@rules_options
@netns_options
@click.option(
    "--all", "all_namespaces", is_flag=True, help="Check every pod, container and named namespace of this host."
)
@click.option(
    "--timeout",
    type=Seconds(minimum=1),
    default=30,
    show_default=True,
    metavar="SECONDS",
    help="With --all, the time limit for each namespace.",
)
@click.option("--for-kubectl", "subjects", hidden=True)
@click.option("--snapshots", is_flag=True, hidden=True)
@click.option("--probe-pods", "pod_specs", hidden=True)
@click.option("--probe-connect", multiple=True, hidden=True)
@click.option("--probe-reach", multiple=True, hidden=True)
@click.option("--from", "source", metavar="CLIENT", help="The address, user or container whose connection should work.")
@click.option("--to", metavar="HOST:PORT", help="The server of that connection, by address or by name.")
@click.option("--udp", is_flag=True, help="That connection uses UDP.")
@click.option(
    "--watch", type=Seconds(minimum=1), metavar="SECONDS", help="Observe traffic while you repeat the failure."
)
@click.option("--try", "attempt", is_flag=True, help="Make that connection, as the user or container, and observe it.")
@click.option("--envoy-config", metavar="FILE", help="Read Envoy's config_dump from FILE instead of its admin port.")
@click.option("--save", metavar="FILE", help="Write a snapshot of the namespace, for doctor or explain to read later.")
@click.option("--thorough", is_flag=True, help="Also search for rules that no packet reaches. Implies -v.")
@click.option("--strict", is_flag=True, help="Exit with code 1 on warnings too, or if anything could not be seen.")
@click.option("-v", "--verbose", is_flag=True, help="Also show harmless findings, packet paths and assumptions.")
@rules_backend_option
@pod_options
@output_option
def doctor(
    file: str | None,
    rules: str | None,
    rules6: str | None,
    strict: bool,
    verbose: bool,
    output_format: str,
    **options: Any,
) -> int:
    """Show what happens to the traffic of a host, container or pod, and find what breaks it.

    Doctor checks the active rules of this host, or of the namespace that you name, against its routes, its listening
    sockets, the proxy's configuration and recent connections. It changes nothing, and sends nothing without --try.

    With --from and --to, doctor follows that one connection, and exits with 1 if it doesn't work. That is a
    prediction, unless --watch or --try lets doctor see a real attempt and show where it stopped.

    With FILE, doctor checks a snapshot, a spec or the saved output of iptables-save, iptables -S, iptables -L -n -v or
    nft list ruleset. This does not need root.

    With --all, doctor prints one row for each network namespace of the host, and groups equal findings.

    Exit code 1 means that traffic is lost or bypasses the proxy, and 3 that the rules can't be read.

    \b
    Examples:
      meshnet doctor --pid $(pgrep -o envoy)
      meshnet doctor --from 192.168.1.20 --to 203.0.113.9:443
      meshnet doctor --from 192.168.1.20 --to 203.0.113.9:443 --watch 10
      meshnet doctor --from alice --to 203.0.113.9:80 --try
      meshnet doctor --netns pod -o json
      meshnet doctor --netns pod --save pod.json
      meshnet doctor --all
      meshnet doctor pod.yaml
      sudo iptables-save | meshnet doctor -
    """
    all_namespaces, timeout, subjects, snapshots, pod_specs = map(options.pop, OPTIONS_OF_ALL)
    connect = options.pop("probe_connect")
    reach = options.pop("probe_reach")
    if all_namespaces:
        thorough = options.pop("thorough")
        names = {*options, "file", "rules", "rules6"}
        reject_with("--all", names, "omit --all to check one namespace or file")
        if subjects is not None:
            return _scan_for_plugin(subjects, timeout, snapshots, pod_specs, connect, reach)
        return _check_host(timeout, output_format, strict=strict, verbose=verbose or thorough, thorough=thorough)
    if is_given("timeout"):
        raise UsageError("--timeout needs --all", hint="add --all, or omit --timeout")
    if options["watch"] and not options["attempt"]:
        note = f"watching for {options['watch']:g} s: repeat the failing connection now"
        options["on_watching"] = lambda: output.print_notes((note,))
    diagnosis = meshnet.doctor(select_rules(file, rules, rules6), pod=pop_pod_settings(options), **options)
    verbose = verbose or options["thorough"]
    output.print_notes(diagnosis.notes + (diagnosis.assumptions if verbose else ()))
    output.print_result(diagnosis, output_format, diagnosis.text(verbose=verbose), is_report=True)
    is_undecided = diagnosis.question and not any(
        path.result != "unknown" or path.is_faultless for path in diagnosis.checked
    )
    if (diagnosis.with_severity("unknown") or is_undecided) and not diagnosis.with_severity("error"):
        return EXIT_FAILED
    has_failed = not (diagnosis.healthy and diagnosis.complete) if strict else bool(diagnosis.with_severity("error"))
    return EXIT_NEGATIVE if has_failed else EXIT_OK


def _check_host(timeout: float, output_format: str, *, strict: bool, verbose: bool, thorough: bool) -> int:
    from meshnet.kube.scan.host import check_host

    report = check_host(timeout, thorough=thorough)
    output.print_result(report.to_json(), output_format, report.text(verbose=verbose), is_report=True)
    return report.exit_code(strict=strict)


def _scan_for_plugin(
    subjects: str,
    timeout: float,
    snapshots: bool,
    pod_specs: str | None,
    connect: tuple[str, ...],
    reach: tuple[str, ...],
) -> int:
    from meshnet.kube import wire
    from meshnet.kube.scan.host import scan_for_plugin

    try:
        specs = None if pod_specs is None else wire.unpack_specs(pod_specs)
    except ValueError as error:
        raise UsageError(f"invalid --probe-pods: {error}", hint="use kubectl meshnet doctor --verify") from None
    for line in scan_for_plugin(
        subjects.split(","), timeout, snapshots=snapshots, specs=specs, connect=connect, reach=reach
    ):
        click.echo(line)
    return EXIT_OK
