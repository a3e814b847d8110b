"""``trace``: what the kernel does with a packet, rule by rule, beside what was predicted."""

from __future__ import annotations

import sys

import click

import meshnet
from meshnet.cli import output
from meshnet.cli.options import netns_options, output_option, packet_options, pop_packet
from meshnet.model.errors import EXIT_NEGATIVE, EXIT_OK

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any


@click.command()
@netns_options
@packet_options
@click.option("--peer", metavar="NAME|PATH", help="With --in: the namespace at the other end, to send from.")
@click.option("--follow", is_flag=True, help="Send nothing; show live packets until Ctrl-C.")
@click.option("--filter", "matches", metavar="EXPR", default="", help="With --follow: which packets, in nft's words.")
@click.option("--family", type=click.Choice(["4", "6"]), default="4", help="With --follow: of which family.")
@output_option
def trace(peer: str | None, follow: bool, matches: str, family: str, output_format: str, **options: Any) -> int:
    """Send one packet and show its real path beside the predicted one, rule by rule, and the process that accepts it.

    Exit code 1 means that the paths differ, or that nothing listens where the packet arrives.

    The real path is the kernel's own account: nft's trace events, or the legacy tables' log. Which packets it tells of
    is decided by a table of meshnet's own that is gone afterwards, also after Ctrl-C; nobody's rules are touched.

    \b
    Examples:
      meshnet trace --netns pod --out --uid 1000 --dst 203.0.113.9 --dport 443
      meshnet trace --netns pod --in --peer client --src 10.77.0.1 --dport 80
      meshnet trace --netns pod --follow --filter 'tcp dport 80'
    """
    packet = pop_packet(options)
    if follow:
        packets = meshnet.watch(matches, family=6 if family == "6" else 4, **options)
        output.print_stderr("showing packets until Ctrl-C")
        for live_packet in packets:
            output.print_result(live_packet, output_format)
            sys.stdout.flush()
        return EXIT_OK
    if matches:
        hint = "flags such as --dst and --dport describe the one packet"
        raise meshnet.UsageError("--filter is for --follow", hint=hint)
    found = meshnet.trace(packet, peer=peer, **options)
    output.print_notes(found.notes)
    output.print_result(found, output_format)
    return EXIT_OK if found.agree and not found.refused else EXIT_NEGATIVE
