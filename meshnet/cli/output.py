"""Print results to stdout, as text or JSON, and messages to stderr."""

from __future__ import annotations

import sys

import click

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Any

    from meshnet.model.errors import MeshnetError


def print_result(result: Any, output_format: str, text: object = None, **extra_keys: object) -> None:
    """Print a result as JSON or as text.

    ``extra_keys`` are added to the JSON object. ``text`` defaults to ``str(result)``.
    """
    if output_format == "json":
        import json

        data = to_json_value(result)
        click.echo(json.dumps(data | extra_keys if extra_keys else data, indent=2))
    elif rendered := str(result if text is None else text).rstrip("\n"):
        click.echo(rendered)


def to_json_value(item: Any) -> Any:
    """Return a value as JSON has it: an object of its fields and properties. Flows and differences are text."""
    from meshnet.model.flow import Flow
    from meshnet.reconciler.changes import Difference

    kind = type(item)
    if isinstance(item, Flow | Difference):
        return str(item)
    if isinstance(item, list | tuple):
        return [to_json_value(each) for each in item]
    if isinstance(item, dict):
        return {key: to_json_value(each) for key, each in item.items()}
    if not hasattr(kind, "__match_args__"):
        return item
    properties = [name for name, part in vars(kind).items() if isinstance(part, property)]
    return {name: to_json_value(getattr(item, name)) for name in (*kind.__match_args__, *properties)}


def yaml_text(objects: list[dict[str, Any]]) -> str:
    """Return documents for a person: nothing by reference, and a text of several lines on several lines."""
    import yaml

    class Dumper(yaml.SafeDumper):
        def ignore_aliases(self, data: object) -> bool:
            del data
            return True

    def text(dumper: Dumper, word: str) -> yaml.ScalarNode:
        return dumper.represent_scalar("tag:yaml.org,2002:str", word, style="|" if "\n" in word else None)

    Dumper.add_representer(str, text)
    documents: str = yaml.dump_all(objects, Dumper=Dumper, sort_keys=False, explicit_start=len(objects) > 1, width=120)
    return documents


def print_stderr(line: str) -> None:
    """Print a line to stderr."""
    click.echo(line, err=True)


def print_log(line: str) -> None:
    """Print a line to stderr that begins with the program's name, as it ends up in a log."""
    print_stderr(f"meshnet: {line}")


def print_notes(lines: Iterable[str]) -> None:
    """Print each line to stderr as a note."""
    for line in lines:
        print_stderr(f"note: {line}")


def print_error(error: MeshnetError, output_format: str) -> None:
    """Print an error to stderr, and with ``-o json`` an object to stdout."""
    from meshnet.model.errors import SpecError

    for line in error.lines():
        print_stderr(line if isinstance(error, SpecError) else f"meshnet: {line}")
    if output_format == "json":
        print_result({"error": {"kind": error.kind, "lines": error.lines()}}, output_format)


def colour_diff(lines: Iterable[object]) -> str:
    """Return lines that begin with ``+`` or ``-``, in colour on a terminal."""
    colours = {"+": "green", "-": "red"}
    words = map(str, lines)
    return "\n".join(click.style(line, fg=colours.get(line[:1])) if sys.stdout.isatty() else line for line in words)
