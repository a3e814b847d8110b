"""``compare``: are two specs or rule sets the same for every packet, and if not, which packet shows it."""

from __future__ import annotations

import click

import meshnet
from meshnet.cli import output
from meshnet.cli.options import namespace_options, output_option, pop_pod_settings, rules_backend_option
from meshnet.model.errors import EXIT_NEGATIVE, EXIT_OK

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any


@click.command()
@click.argument("one", metavar="A")
@click.argument("other", metavar="B")
@click.option("--family", type=click.Choice(["4", "6"]), help="Of saved rules: the family, if the text doesn't say.")
@rules_backend_option
@namespace_options
@output_option
def compare(one: str, other: str, family: str | None, output_format: str, **options: Any) -> int:
    """Say whether A and B treat every packet alike. Each is a spec, or rules as iptables-save or nft list prints them.

    This is no sample: every kind of packet that a rule of either tells apart is followed through both. If any is
    treated differently, the plainest one is shown with its path through each; exit 1. Alike means the same end, the
    same addresses, ports, interface and marks, and the same connection left behind; what is only logged doesn't count.
    Needs no root.

    \b
    Examples:
      meshnet compare pod.yaml saved.txt
      meshnet compare before.txt after.txt -o json
      meshnet compare pod.yaml table.nft
    """
    saved = {"4": 4, "6": 6}.get(family or "")
    found = meshnet.compare(one, other, family=saved, pod=pop_pod_settings(options), **options)  # type: ignore[arg-type]
    output.print_notes(found.notes)
    output.print_result(found, output_format)
    return EXIT_OK if found.equal else EXIT_NEGATIVE
