"""``doctor``: why a pod isn't reachable, or what is wrong with rules in a file."""

from __future__ import annotations

import click

import meshnet
from meshnet.cli import output
from meshnet.cli.explain import select_rules
from meshnet.cli.options import (
    netns_options,
    output_option,
    pod_options,
    pop_pod_settings,
    rules_backend_option,
    rules_options,
)
from meshnet.model.errors import EXIT_NEGATIVE, EXIT_OK

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any


@click.command()
@click.argument("file", metavar="[FILE]", required=False)
@rules_options
@netns_options
@click.option("--envoy-config", metavar="FILE", help="Envoy's config_dump; by default its admin port is asked.")
@click.option("--thorough", is_flag=True, help="Also search for rules that no packet reaches. Implies -v.")
@click.option("--strict", is_flag=True, help="Exit with 1 for warnings too, and not only for errors.")
@click.option("-v", "--verbose", is_flag=True, help="Show what is untidy but does no harm, and what was assumed.")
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

    With --netns or --pid, doctor compares the rules in force in the pod with its routes, its listening sockets and the
    proxy's configuration. It changes nothing. With FILE it examines a spec, or rules that iptables-save, iptables -S,
    iptables -L -n -v or nft list ruleset have printed; that needs no root.

    Exit code 1 means that traffic is lost or bypasses the proxy.

    \b
    Examples:
      meshnet doctor --pid $(pgrep -o envoy)
      meshnet doctor --netns pod -o json
      meshnet doctor pod.yaml
      sudo iptables-save | meshnet doctor -
    """
    diagnosis = meshnet.doctor(select_rules(file, rules, rules6), pod=pop_pod_settings(options), **options)
    verbose = verbose or options["thorough"]
    output.print_notes(diagnosis.notes + (diagnosis.assumptions if verbose else ()))
    output.print_result(diagnosis, output_format, diagnosis.text(verbose=verbose))
    return EXIT_NEGATIVE if diagnosis.of("error", *(("warning",) if strict else ())) else EXIT_OK
