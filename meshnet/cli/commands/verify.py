"""``meshnet verify``: check with test packets that the rules match a spec."""

from __future__ import annotations

import io
import sys
from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import click

import meshnet
from meshnet.cli import output
from meshnet.cli.options import applied_specs, backend_option, netns_options, optional_spec_argument, output_option
from meshnet.cli.signals import clean_up_on_termination
from meshnet.core.model.errors import EXIT_NEGATIVE, EXIT_OK
from meshnet.core.model.rule_id import RuleId

if TYPE_CHECKING:
    from meshnet.core.model.host_spec import AnySpec
    from meshnet.probe.results import Verification


@click.command()
@optional_spec_argument
@netns_options
@click.option("--peer", metavar="NAME|PATH", help="Namespace to send inbound packets from.  [default: a temporary one]")
@backend_option
@click.option("-v", "--verbose", is_flag=True, help="Also list the probes that passed, and rules that none proves.")
@output_option
@clean_up_on_termination()
def verify(spec: str | None, output_format: str, verbose: bool, **options: Any) -> int:
    """Send test packets through a namespace, and check that each one goes where SPEC predicts.

    Without SPEC, verify checks each applied spec.

    The application and the proxy don't have to be running: verify opens its own listeners, or traces the packets if the
    ports are in use or SPEC is a Host. It cleans up afterwards, and lists the packets that went to the wrong place.
    The exit code is 1 if there are any, if an applied rule is missing, or if nothing could be tested.

    \b
    Examples:
      meshnet verify
      meshnet verify pod.yaml --netns pod
    """
    specs = applied_specs(options) if spec is None else (meshnet.load(spec),)
    results = {spec.name: _verify(spec, options) for spec in specs}
    result = _combine(results)
    output.print_notes(result.notices)
    output.print_result(result, output_format, result.text(verbose=verbose), is_report=True)
    return EXIT_OK if result.ok else EXIT_NEGATIVE


def _verify(spec: AnySpec, options: dict[str, Any]) -> Verification:
    with click.progressbar(length=1, label="probes", file=sys.stderr if sys.stderr.isatty() else io.StringIO()) as bar:

        def progress(done: int, total: int) -> None:
            bar.length = total
            bar.update(done - bar.pos)

        return meshnet.verify(spec, **options, progress=progress)


def _combine(results: dict[str, Verification]) -> Verification:
    """Return one result for several specs. A note names each spec that the others' probes would hide as untested."""
    first, *others = parts = list(results.values())
    if not others:
        return first
    untested = [f"nothing of {name} was tested" for name, part in results.items() if not part.probes]
    counts = Counter(rule for part in parts for rule in part.rules_unproven)
    # A rule that the specs share is proven if the probes of any of them need it.
    unproven = (rule for rule, count in counts.items() if RuleId(rule.id).spec_name or count == len(parts))
    return replace(
        first,
        probes=tuple(probe for part in parts for probe in part.probes),
        not_probed=tuple(dict.fromkeys(skipped for part in parts for skipped in part.not_probed)),
        rules_untouched=tuple(rule for part in parts for rule in part.rules_untouched),
        rules_unproven=tuple(unproven),
        rules_missing=tuple(dict.fromkeys(rule_id for part in parts for rule_id in part.rules_missing)),
        notices=tuple(dict.fromkeys([*(notice for part in parts for notice in part.notices), *untested])),
    )
