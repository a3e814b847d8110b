"""``meshnet explain``: show what happens to a packet, and why."""

from __future__ import annotations

from typing import Any

import click

import meshnet
from meshnet.cli import output
from meshnet.cli.conflicts import StrictCommand, reject_with
from meshnet.cli.options import (
    netns_options,
    output_option,
    packet_options,
    pod_options,
    pop_pod_settings,
    rules_backend_option,
    rules_options,
)
from meshnet.cli.packet_flags import read_packet
from meshnet.core.model.errors import EXIT_NEGATIVE, EXIT_OK
from meshnet.diagnosis.observe.rule_files import Rules, load_saved_rules
from meshnet.host.user_files import read_text


@click.command(cls=StrictCommand)
@click.argument("arguments", metavar="[SPEC]", nargs=-1)
@rules_options
@click.option(
    "--network",
    metavar="FILE",
    multiple=True,
    help="File with the host's `ip addr`, `ip route`, `ip rule` or `sysctl net` output. Can be repeated.",
)
@click.option(
    "--scenario",
    metavar="FILE",
    help="Check meshnet's predictions against the test cases in FILE. "
    "To run only some cases, pass their names instead of SPEC.",
)
@netns_options
@rules_backend_option
@packet_options
@click.option("--cgroup", metavar="PATH", help="cgroup of the sending process, such as system.slice/app.service.")
@click.option("--src-mac", "source_mac", metavar="MAC", help="Source MAC address of an inbound packet.")
@pod_options
@click.option(
    "--upstream",
    metavar="ADDRESS:PORT",
    help="With --conversation, the backend server that a front proxy connects to from the client's address.",
)
@click.option("--conversation", is_flag=True, help="Follow a whole connection through the sidecar, including replies.")
@click.option("--svg", metavar="FILE", help="Also draw the path as an SVG picture in FILE.")
@output_option
def explain(
    arguments: tuple[str, ...],
    rules: str | None,
    rules6: str | None,
    scenario: str | None,
    svg: str | None,
    output_format: str,
    **options: Any,
) -> int:
    """Show what happens to a packet: the result, then every rule that matches.

    The rules come from SPEC, from the output of iptables-save or nft list (--rules), or from a live namespace, by
    default the current one. Only a live namespace needs root. If the packet reaches a rule that meshnet cannot
    simulate, the result is "undecided" and names that rule. Only -o json lists the rules in which meshnet just sets
    conntrack labels.

    \b
    Examples:
      meshnet explain pod.yaml --in --from 10.0.0.7 --to 10.0.0.9:80
      meshnet explain pod.yaml --out --uid 1000 --to 10.96.0.10:53 --udp
      meshnet explain --rules saved.txt --conversation --in --dport 80
      meshnet explain --netns pod --out --uid 1000 --to 203.0.113.9:443
      meshnet explain --rules node.rules --network node.txt --from 10.77.0.1 --dport 30080
      meshnet explain --scenario cases.json
    """
    if scenario is not None:
        if rules or rules6:
            raise meshnet.UsageError(
                "--scenario cannot be combined with --rules or --rules6",
                hint="omit --rules and --rules6; the case file specifies which rules to use",
            )
        ignored = {*options, "svg"} - {"conversation", "backend"}
        reject_with("--scenario", ignored, hint="omit these options; the case file describes the host and packets")
        return _explain_scenario(scenario, arguments, output_format)
    if len(arguments) > 1:
        raise meshnet.UsageError(
            f"too many arguments: expected one spec file, got {len(arguments)}",
            hint="pass a single spec, or use `meshnet compare` to compare two",
        )
    rule_source = select_rules(arguments[0] if arguments else None, rules, rules6)
    explanation = meshnet.explain(rule_source, read_packet(options), pod=pop_pod_settings(options), **options)
    output.print_notes(explanation.notes)
    if svg is not None:
        from meshnet.diagnosis.explain.picture import draw_explanation

        _write_svg(svg, draw_explanation(explanation))
    # If there is only one step, repeat its fields at the top level of the JSON output.
    step_fields = output.to_json_value(explanation.steps[0]) if len(explanation.steps) == 1 else {}
    output.print_result(step_fields | output.to_json_value(explanation), output_format, explanation)
    return EXIT_OK


def _explain_scenario(file: str, case_names: tuple[str, ...], output_format: str) -> int:
    """Simulate the test cases in a case file, and print the predicted and the measured outcomes.

    Runs all cases if ``case_names`` is empty. Returns exit code 1 if any prediction is wrong.
    """

    def read_rules(relative_path: str) -> str:
        directory, slash, _ = file.rpartition("/")
        text, _ = read_text(f"{directory}{slash}{relative_path}", "rule set", errors="replace")
        return text

    scenario_text, file_name = read_text(file, "case")
    from meshnet.diagnosis.explain.scenario_file import predict_all

    predictions = predict_all(scenario_text, file_name, case_names, read_rules)
    report = f"{predictions.reasons()}\n\n{predictions}" if case_names else predictions
    output.print_result(predictions, output_format, report)
    return EXIT_OK if predictions.correct == len(predictions.cases) else EXIT_NEGATIVE


def select_rules(spec: str | None, rules: str | None, rules6: str | None) -> Rules | None:
    """Return the input to analyse: the saved rules from --rules and --rules6 if given, otherwise the SPEC argument."""
    if rules is None and rules6 is None:
        return spec
    if spec is not None:
        raise meshnet.UsageError(
            "SPEC cannot be combined with --rules or --rules6", hint="pass either a spec file or rule files, not both"
        )
    return load_saved_rules(rules, rules6)


def _write_svg(path: str, text: str) -> None:
    try:
        with open(path, "w", encoding="utf-8") as file:
            file.write(text)
    except OSError as error:
        raise meshnet.UsageError(
            f"cannot write {path}: {error.strerror}", hint="pass a writable path to --svg"
        ) from error
