"""Adapt FTP's messages about data connections for a client that knows its server by a synthetic address."""

import re

GREETING = b"220"
PASSIVE_REPLY = re.compile(rb"(227 [^\d\r\n]*)\d+,\d+,\d+,\d+(,\d+,\d++[^\r\n]*\r\n)")
PASSIVE_IN_FAMILY = re.compile(rb"EPSV [12]\r\n", re.IGNORECASE)
ACTIVE_COMMAND = re.compile(rb"(?:PORT \d|EPRT \|)[^\r\n]*\r\n", re.IGNORECASE)


def rewrite_reply(reply: memoryview, address: str) -> memoryview:
    """Put ``address`` in the reply to PASV. The rules for the server's name wouldn't take its real address."""
    if ":" in address or not (parts := PASSIVE_REPLY.fullmatch(reply)):
        return reply
    return memoryview(parts[1] + address.replace(".", ",").encode() + parts[2])


def rewrite_command(command: memoryview) -> memoryview:
    """Remove the family from EPSV, because the proxy may have reached the server in the other one (RFC 2428)."""
    return memoryview(b"EPSV\r\n") if PASSIVE_IN_FAMILY.fullmatch(command) else command
