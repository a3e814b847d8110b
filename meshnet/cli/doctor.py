"""``meshnet doctor``: diagnose a running pod or the rules in a file."""

from __future__ import annotations

from typing import Any

import click

import meshnet
from meshnet.cli import output
from meshnet.cli.conflicts import StrictCommand
from meshnet.cli.explain import select_rules
from meshnet.cli.options import (
    netns_options,
    output_option,
    pod_options,
    pop_pod_settings,
    rules_backend_option,
    rules_options,
)
from meshnet.model.errors import EXIT_FAILED, EXIT_NEGATIVE, EXIT_OK


@click.command(cls=StrictCommand)
@click.argument("file", metavar="[FILE]", required=False)
@rules_options
@netns_options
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
    """Find out why a pod isn't reachable, or why its traffic bypasses the proxy.

    With --netns or --pid, doctor checks the pod's active rules against its routes, its listening sockets and the
    proxy's configuration. It changes nothing.

    With FILE, doctor checks a snapshot, a spec or the saved output of iptables-save, iptables -S, iptables -L -n -v or
    nft list ruleset. This does not need root.

    Exit code 1 means that traffic is lost or bypasses the proxy, and 3 that the pod's rules can't be read.

    \b
    Examples:
      meshnet doctor --pid $(pgrep -o envoy)
      meshnet doctor --netns pod -o json
      meshnet doctor --netns pod --save pod.json
      meshnet doctor pod.yaml
      sudo iptables-save | meshnet doctor -
    """
    diagnosis = meshnet.doctor(select_rules(file, rules, rules6), pod=pop_pod_settings(options), **options)
    verbose = verbose or options["thorough"]
    output.print_notes(diagnosis.notes + (diagnosis.assumptions if verbose else ()))
    output.print_result(diagnosis, output_format, diagnosis.text(verbose=verbose))
    if diagnosis.with_severity("unknown") and not diagnosis.with_severity("error"):
        return EXIT_FAILED
    has_failed = not (diagnosis.healthy and diagnosis.complete) if strict else bool(diagnosis.with_severity("error"))
    return EXIT_NEGATIVE if has_failed else EXIT_OK
