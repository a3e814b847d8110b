"""``compile`` and ``schema``: the pure commands."""

from __future__ import annotations

import click

import meshnet
from meshnet.cli import output
from meshnet.cli.options import backend_option, netns_options, output_option
from meshnet.model.errors import EXIT_NEGATIVE, EXIT_OK

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from meshnet.model.spec import Profile, Spec
    from meshnet.spec.dialects.istio_annotations import NotIntercepted


@click.command(name="compile")
@click.argument("words", metavar="[SPEC]", nargs=-1)
@click.option("--dialect", type=click.Choice(["linkerd", "kuma"]), help="SPEC is in another project's words.")
@click.option("--pod", metavar="FILE", help="In place of SPEC: a Kubernetes Pod's manifest with Istio's annotations.")
@click.option("--profile", type=click.Choice(["istio", "meshnet"]), help="With --pod: whose rules.  [default: istio]")
@click.option("--print-spec", is_flag=True, help="Print the spec, defaults too, in place of the rules.")
@backend_option
@click.option(
    "--family", type=click.Choice(["4", "6", "all"]), default="all", show_default=True, help="Print only one."
)
@netns_options
@output_option
def compile_command(
    words: tuple[str, ...],
    dialect: str | None,
    pod: str | None,
    profile: Profile | None,
    print_spec: bool,
    family: str,
    output_format: str,
    **where: Any,
) -> int:
    """Print exactly what would be applied to a namespace that holds nothing of meshnet yet.

    SPEC is a YAML or JSON file, or - for standard input. Without --netns or --pid nothing of this host is looked at
    but, for `dns.capture: resolvers` without a list, its resolv.conf, and for `inbound.excludeSources: [node]` its
    address; and `families: auto` means both.

    A pod that is not intercepted ends with the reason on standard error, nothing on standard output, and exit code 1.
    With --dialect kuma, SPEC is the file of a transparent-proxy configuration; with --dialect linkerd, the flags of
    linkerd2-proxy-init stand behind two hyphens. docs/reference/dialects.md says what becomes of each word.

    \b
    Examples:
      meshnet compile pod.yaml --family 4
      meshnet compile --pod nginx-pod.yaml --print-spec
      meshnet compile --dialect kuma config.yaml
      meshnet compile --dialect linkerd -- -p 4143 -o 4140 -u 2102
    """
    from meshnet.spec.dialects.istio_annotations import NotIntercepted

    spec, more = _spec_of(words, dialect, pod, profile)
    if isinstance(spec, NotIntercepted):
        output.print_stderr(f"meshnet: not intercepted: {spec.reason}")
        output.print_result(more, output_format, "")
        return EXIT_NEGATIVE
    if print_spec:
        from meshnet.spec.dump import to_document, to_yaml

        output.print_result(to_document(spec), output_format, to_yaml(spec))
        return EXIT_OK
    families = {"4": (4,), "6": (6,)}.get(family, (4, 6))
    compiled = meshnet.compile(spec, families=families, **where)  # type: ignore[arg-type]
    output.print_notes(compiled.notices)
    output.print_result(compiled, output_format, **more)
    return EXIT_OK


def _spec_of(
    words: tuple[str, ...], dialect: str | None, pod: str | None, profile: Profile | None
) -> tuple[Spec | NotIntercepted, dict[str, Any]]:
    """Return what the arguments name, and what the JSON answer says about it besides."""
    from meshnet.api import read_text
    from meshnet.model.spec import Spec
    from meshnet.spec.dialects import linkerd, texts

    if pod is not None:
        if words or dialect:
            other = f"--dialect {dialect}" if dialect else f"a spec ({words[0]})"
            raise meshnet.UsageError(f"both {other} and --pod ({pod})", hint="one of the two")
        found = texts.pod_spec(*read_text(pod, "Pod"), profile or "istio")
        return found, {"intercepted": True} if isinstance(found, Spec) else {
            "intercepted": False,
            "reason": found.reason,
        }
    if profile is not None:
        raise meshnet.UsageError("--profile without --pod", hint="the spec's own field profile")
    if dialect != "linkerd" and len(words) != 1:
        what = "specs" if dialect is None else "files"
        count = f"{len(words)} {what} ({' '.join(words)})" if words else f"no {what[:-1]}"
        hint = "one file's name, - for stdin, or --pod FILE"
        raise meshnet.UsageError(f"{count}{f' with --dialect {dialect}' if dialect else ''}", hint=hint)
    if dialect is None:
        return meshnet.load(words[0]), {}
    read = linkerd.translate(words) if dialect == "linkerd" else texts.kuma_spec(*read_text(words[0], "configuration"))
    if read.aside:
        output.print_stderr(
            f"meshnet: left aside, since they don't say which traffic is meant: {', '.join(read.aside)}"
        )
    return read.spec, {"aside": list(read.aside)}


@click.command()
@output_option
def schema(output_format: str) -> None:
    """Print the JSON Schema (draft 2020-12) of a spec, for editors and CI.

    \b
    Example:
      meshnet schema > interception.schema.json
    """
    from meshnet.spec.schema import schema as document_schema

    del output_format  # a schema is JSON in either form
    output.print_result(document_schema(), "json")
