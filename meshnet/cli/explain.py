"""``explain``: what happens to a packet, and why, without root and without a namespace."""

from __future__ import annotations

import click

import meshnet
from meshnet.cli import output
from meshnet.cli.options import (
    netns_options,
    output_option,
    packet_options,
    pod_options,
    pop_packet,
    pop_pod_settings,
    rules_backend_option,
    rules_options,
)
from meshnet.model.errors import EXIT_NEGATIVE, EXIT_OK

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from meshnet.api import Rules


@click.command()
@click.argument("words", metavar="[SPEC]", nargs=-1)
@rules_options
@click.option("--scenario", metavar="FILE", help="Predict every measurement of a scenario file; SPEC names its cases.")
@netns_options
@rules_backend_option
@packet_options
@pod_options
@click.option("--conversation", is_flag=True, help="Tell the whole story: client, sidecar, application, and answers.")
@click.option("--svg", metavar="FILE", help="Draw the path as a picture.")
@output_option
def explain(
    words: tuple[str, ...],
    rules: str | None,
    rules6: str | None,
    scenario: str | None,
    svg: str | None,
    output_format: str,
    **options: Any,
) -> int:
    """Tell what happens to a packet, and why: every hook and every rule that fits, and how it ends.

    The rules are those of SPEC, or anybody's as iptables-save or nft list printed them; that needs no root. With
    --netns or --pid they are those in force in a namespace. What isn't known is never guessed: a match that can't be
    answered ends in "undecided", with its rule.

    \b
    Examples:
      meshnet explain pod.yaml --in --src 10.0.0.7 --dst 10.0.0.9 --dport 80
      meshnet explain pod.yaml --out --uid 1000 --dst 10.96.0.10 --dport 53 --proto udp
      meshnet explain --rules saved.txt --conversation --in --dport 80
      meshnet explain --netns pod --out --uid 1000 --dst 203.0.113.9 --dport 443
      meshnet explain --scenario cases.json
    """
    if scenario is not None:
        if rules or rules6:
            raise meshnet.UsageError("--scenario names its own rules", hint="leave --rules and --rules6 out")
        return _scenario(scenario, words, output_format)
    if len(words) > 1:
        raise meshnet.UsageError("explain takes one SPEC", hint="names of cases go with --scenario")
    asked = rules_of(words[0] if words else None, rules, rules6)
    if asked is None and options["netns"] is None and options["pid"] is None:
        hint = "meshnet explain --help shows both"
        raise meshnet.UsageError("name a SPEC, or rules with --rules and --rules6", hint=hint)
    found = meshnet.explain(asked, pop_packet(options), pod=pop_pod_settings(options), **options)
    output.print_notes(found.notes)
    if svg is not None:
        from meshnet.diagnosis.picture import picture

        _draw(svg, picture(found))
    single = output.to_json_value(found.steps[0]) if len(found.steps) == 1 else {}
    output.print_result(single | output.to_json_value(found), output_format, found)
    return EXIT_OK


def _scenario(file: str, names: tuple[str, ...], output_format: str) -> int:
    """Predict the cases that are named, or all; exit 1 if any prediction isn't what was measured."""
    from meshnet.api import read_text
    from meshnet.diagnosis.scenario import predict_all

    folder, slash, _ = file.rpartition("/")
    found = predict_all(
        *read_text(file, "scenario"),
        names,
        lambda rules: read_text(f"{folder}{slash}{rules}", "rule set", errors="replace")[0],
    )
    output.print_result(found, output_format, f"{found.reasons()}\n\n{found}" if names else found)
    return EXIT_OK if found.right == len(found.cases) else EXIT_NEGATIVE


def rules_of(spec: str | None, rules: str | None, rules6: str | None) -> Rules | None:
    """Return what a command's arguments name: a spec, saved rules of both families, or None for neither."""
    from meshnet.api import saved_rules

    if rules is None and rules6 is None:
        return spec
    if spec is not None:
        raise meshnet.UsageError("both a SPEC and saved rules", hint="one of the two")
    return saved_rules(rules, rules6)


def _draw(name: str, text: str) -> None:
    try:
        with open(name, "w", encoding="utf-8") as file:
            file.write(text)
    except OSError as error:
        raise meshnet.UsageError(f"can't write {name}: {error.strerror}", hint="a file's name for --svg") from error
