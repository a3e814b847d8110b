"""The ``compile`` and ``schema`` commands, which print output without changing anything."""

from __future__ import annotations

import os
from dataclasses import replace
from typing import Any

import click

import meshnet
from meshnet.api.pod_spec import pod_spec
from meshnet.cli import output
from meshnet.cli.commands.apply import print_summary
from meshnet.cli.options import backend_option, netns_options, output_option
from meshnet.core.model import value
from meshnet.core.model.errors import EXIT_NEGATIVE, EXIT_OK
from meshnet.core.model.facts import NODE_VARIABLE
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.model.spec import Profile, Spec
from meshnet.core.spec.dialects import linkerd
from meshnet.core.spec.dialects.istio_annotations import NotIntercepted
from meshnet.core.spec.dialects.load import load_kuma, parse_yaml, status_addresses
from meshnet.core.spec.dump import to_document, to_yaml
from meshnet.core.spec.schema import schema as spec_schema
from meshnet.host.user_files import read_text, with_absolute_lists


@click.command(name="compile")
@click.argument("arguments", metavar="[SPEC]", nargs=-1)
@click.option(
    "--dialect", type=click.Choice(["linkerd", "kuma"]), help="Read Linkerd or Kuma settings instead of a meshnet spec."
)
@click.option("--pod", metavar="FILE", help="Take the spec from a Pod manifest instead of SPEC.")
@click.option(
    "--profile",
    type=click.Choice(["istio", "meshnet"]),
    help="With --pod: generate Istio's rules or meshnet's own.  [default: the pod's, or istio]",
)
@click.option("--print-spec", is_flag=True, help="Print the spec, including defaults, instead of the rules.")
@click.option("-v", "--verbose", is_flag=True, help="Say in a comment why each group of rules is there.")
@backend_option
@click.option(
    "--family", type=click.Choice(["4", "6", "all"]), default="all", show_default=True, help="Address family to print."
)
@netns_options
@output_option
def compile_command(
    arguments: tuple[str, ...],
    dialect: str | None,
    pod: str | None,
    profile: Profile | None,
    print_spec: bool,
    family: str,
    output_format: str,
    **target_options: Any,
) -> int:
    """Print the rules and routes for a spec without applying them.

    SPEC is a YAML or JSON file, or - for standard input. With --dialect kuma, it is a Kuma transparent-proxy
    configuration file. With --dialect linkerd, pass the linkerd2-proxy-init flags after `--`. See
    docs/reference/dialects.md for how each setting is translated.

    The output assumes a namespace with no meshnet rules yet. Standard error says what the spec captures.

    Without --netns or --pid, `families: auto` means both IPv4 and IPv6. If the spec needs the DNS servers in
    resolv.conf or the node's address, meshnet takes them from this host.

    If the pod given with --pod is not intercepted, the command prints the reason to standard error and exits with 1.

    \b
    Examples:
      meshnet compile pod.yaml --family 4 -v
      meshnet compile --pod nginx-pod.yaml --print-spec
      meshnet compile --dialect kuma config.yaml
      meshnet compile --dialect linkerd -- -p 4143 -o 4140 -u 2102
    """
    has_namespace = any(target_options.get(name) is not None for name in ("netns", "pid", "container"))
    needs_node_addresses = not (print_spec or has_namespace or os.environ.get(NODE_VARIABLE))
    spec, extra_json_fields = _load_spec(arguments, dialect, pod, profile, needs_node_addresses)
    if isinstance(spec, NotIntercepted):
        output.print_stderr(f"meshnet: not intercepted: {spec.reason}")
        output.print_result(extra_json_fields, output_format, text="")
        return EXIT_NEGATIVE
    if print_spec:
        spec = with_absolute_lists(spec)
        output.print_result(to_document(spec), output_format, to_yaml(spec))
        return EXIT_OK
    families = {"4": (4,), "6": (6,)}.get(family, (4, 6))
    compiled = meshnet.compile(spec, families=families, **target_options)  # type: ignore[arg-type]
    output.print_notes(compiled.notices)
    print_summary(compiled.summary)
    if dialect or pod:  # another mesh's proxy chooses its own source address, and its users can't edit these fields
        compiled = replace(compiled, warnings=())
    for warning in compiled.warnings:
        output.print_log(f"warning: {warning}")
    output.print_result(compiled, output_format, **extra_json_fields)
    return EXIT_OK


def _load_pod(pod_file: str, profile: Profile | None, needs_node_addresses: bool) -> Spec | NotIntercepted:
    """Return a pod's spec. With ``needs_node_addresses``, those in its status replace the excluded source ``node``."""
    text, file_name = read_text(pod_file, "Pod")
    pod = parse_yaml(text, file_name, "Pod", convert_scalars=True)
    spec = pod_spec(pod, file_name, profile, lambda line: output.print_log(f"warning: {line}"))
    if isinstance(spec, NotIntercepted) or not (needs_node_addresses and spec.inbound.excludes_node):
        return spec
    node_addresses = status_addresses(pod, "hostIP")
    if node_addresses:
        note = "the node's addresses come from the pod's status, but the node may reach the pod from another address"
    else:
        note = "the pod has no node yet, so the rule that excludes the node's connections is left out"
    output.print_notes([f"{note}; to name the addresses, set {NODE_VARIABLE}"])
    sources = [*spec.inbound.excluded_cidrs]
    sources += [address for address in node_addresses if spec.families == "auto" or address.family in spec.families]
    inbound = value.replace(spec.inbound, exclude_sources=tuple(dict.fromkeys(sources)))
    return value.replace(spec, inbound=inbound)


def _load_spec(
    arguments: tuple[str, ...],
    dialect: str | None,
    pod_file: str | None,
    profile: Profile | None,
    needs_node_addresses: bool,
) -> tuple[AnySpec | NotIntercepted, dict[str, Any]]:
    """Load the spec from a file, a Pod manifest or another mesh's settings.

    Returns (spec, extra fields for the JSON output). Raises UsageError if the arguments conflict.
    """
    if pod_file is not None:
        if arguments or dialect:
            other_input = f"--dialect {dialect}" if dialect else f"a spec ({arguments[0]})"
            raise meshnet.UsageError(f"cannot use both {other_input} and --pod ({pod_file})", hint="remove one of them")
        result = _load_pod(pod_file, profile, needs_node_addresses)
        if isinstance(result, Spec):
            return result, {"intercepted": True}
        return result, {"intercepted": False, "reason": result.reason}
    if profile is not None:
        raise meshnet.UsageError(
            "--profile requires --pod", hint="add --pod, or remove --profile and set `profile` in the spec file"
        )
    if dialect != "linkerd" and len(arguments) != 1:
        expected = f"{dialect} configuration file" if dialect else "spec file"
        actual = f"{len(arguments)} ({' '.join(arguments)})" if arguments else "none"
        hint = "pass a file name, - for standard input, or --pod FILE"
        raise meshnet.UsageError(f"expected one {expected}, got {actual}", hint=hint)
    if dialect is None:
        return meshnet.load(arguments[0]), {}
    if dialect == "linkerd":
        translation = linkerd.translate(arguments)
    else:
        text, file_name = read_text(arguments[0], "configuration")
        translation = load_kuma(text, file_name)
    if translation.ignored:
        output.print_stderr(
            f"meshnet: ignored settings that do not affect interception: {', '.join(translation.ignored)}"
        )
    return translation.spec, {"ignored": list(translation.ignored)}


@click.command()
@output_option
def schema(output_format: str) -> None:
    """Print the JSON Schema (draft 2020-12) of a spec, for editors and CI.

    \b
    Example:
      meshnet schema > interception.schema.json
    """
    del output_format  # the schema is always printed as JSON
    output.print_result(spec_schema(), "json")
