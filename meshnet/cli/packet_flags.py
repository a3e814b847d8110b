"""Read ``--from``, ``--to`` and ``--udp`` of explain and trace, which describe a connection as they do for doctor."""

from __future__ import annotations

import re
from typing import Any

import click

from meshnet.cli.conflicts import is_given, reject_with
from meshnet.cli.options import PORT, USER, pop_packet
from meshnet.core.model.errors import UsageError
from meshnet.core.model.hostname import normalise_host_name
from meshnet.core.model.text import printable
from meshnet.diagnosis.packet import Packet, parse_address_field

HOST_AND_PORT = re.compile(r"(\[[^]]+\]|[^:]+):([^:]*)")
LIKE_AN_ADDRESS = re.compile(r".*[:/].*|\d*\..*")


def read_packet(options: dict[str, Any]) -> Packet:
    """Remove the packet's flags from ``options`` and return the Packet. Raises UsageError if they contradict."""
    if options.pop("udp"):
        reject_with("--udp", ("proto",), hint="use only one of them")
        options["proto"] = "udp"
    if client := options.pop("src"):
        options.update(_client_fields(client, is_inbound=is_given("direction") and options["direction"] == "in"))
    if server := options.pop("dst"):
        options.update(_server_fields(server))
    return pop_packet(options)


def _client_fields(client: str, *, is_inbound: bool) -> dict[str, Any]:
    if LIKE_AN_ADDRESS.fullmatch(client):
        parse_address_field(client, "--from")
        return {"src": client}
    try:
        uid = USER.convert(client, None, None)
    except click.BadParameter:
        hint = "use an IP address, or the name or id of a local user"
        raise UsageError(f"--from: unknown address or user ({printable(client)})", hint) from None
    if is_inbound:
        raise UsageError("--from USER cannot be combined with --in", "omit --in: a user's packets are outbound")
    reject_with("--from USER", ("uid",), hint="name the user only once")
    return {"direction": "out", "uid": uid}


def _server_fields(server: str) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    if match := HOST_AND_PORT.fullmatch(server):
        reject_with("--to HOST:PORT", ("dport",), hint="name the port only once")
        try:
            server = match[1].strip("[]")
            fields["dport"] = PORT(int(match[2]))
        except (ValueError, click.BadParameter):
            raise UsageError(f"--to: invalid port ({printable(match[2])})", "use 1 to 65535") from None
    if not normalise_host_name(server):
        parse_address_field(server, "--to")
    return fields | {"dst": server}
