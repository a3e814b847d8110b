"""Write the lines of MESHNET_DEBUG=1 to standard error. Other modules call ``debug``, which loads this one.

People paste this log into bug reports, so it shows only text that is known to hold no secret.
"""

from __future__ import annotations

import logging
import os
import re
import shlex
import traceback
from collections.abc import Sequence

from meshnet.core.model.errors import NamespaceError, PermissionMissing, StoreError, ToolError
from meshnet.core.model.text import printable

MAX_LINE_LENGTH = 1000
MAX_SCRIPT_LINES = 1000

SYSTEM_TOOLS = re.compile(r"ip6?tables[\w-]*|nft|ipset|ip|ss|conntrack|modprobe|systemctl")
"""The programs whose arguments and input are shown. Others, such as kubectl or a user's command, may get a token."""

SYSTEM_ERRORS = (NamespaceError, PermissionMissing, StoreError, ToolError)
"""The errors whose message is shown. Others may quote their input, such as a line with a password."""

URL_CREDENTIALS = re.compile(r"(?<=://)\S*@")

NETLINK_ROUTE = 0
NETLINK_SOCK_DIAG = 4
NETLINK_NETFILTER = 12
NETLINK_CHANGES = {
    (NETLINK_ROUTE, 16): "change a link",
    (NETLINK_ROUTE, 19): "change a link",
    (NETLINK_ROUTE, 20): "add an address",
    (NETLINK_ROUTE, 21): "delete an address",
    (NETLINK_ROUTE, 24): "add a route",
    (NETLINK_ROUTE, 25): "delete a route",
    (NETLINK_ROUTE, 32): "add a policy rule",
    (NETLINK_ROUTE, 33): "delete a policy rule",
    (NETLINK_ROUTE, 104): "add a next hop",
    (NETLINK_ROUTE, 105): "delete a next hop",
    (NETLINK_SOCK_DIAG, 21): "close a socket",
    (NETLINK_NETFILTER, 0x010): "commit an nftables transaction",
    (NETLINK_NETFILTER, 0x100): "add a conntrack entry",
    (NETLINK_NETFILTER, 0x102): "delete a conntrack entry",
    (NETLINK_NETFILTER, 0x401): "configure a packet log",
    (NETLINK_NETFILTER, 0x603): "destroy an ipset",
    (NETLINK_NETFILTER, 0x604): "flush an ipset",
    (NETLINK_NETFILTER, 0x609): "add to an ipset",
    (NETLINK_NETFILTER, 0x60A): "delete from an ipset",
}
"""The requests that change something, by protocol and message type."""


def _create_logger() -> logging.Logger:
    handler = logging.StreamHandler()
    line_format = "meshnet[%(process)d] %(asctime)s.%(msecs)03d debug: %(message)s"
    handler.setFormatter(logging.Formatter(line_format, datefmt="%H:%M:%S"))
    logger = logging.getLogger("meshnet")
    logger.addHandler(handler)
    logger.setLevel(logging.DEBUG)
    logger.propagate = False  # a program that imports meshnet would otherwise print each line twice
    return logger


_logger = _create_logger()


def write(message: str, script: str = "") -> None:
    """Log a message and an indented script. Control characters are escaped, because a pod can choose names."""
    script_lines = script.splitlines()
    lines = [message, *script_lines[:MAX_SCRIPT_LINES]]
    if len(script_lines) > MAX_SCRIPT_LINES:
        lines.append(f"({len(script_lines)} lines in all)")
    safe_lines = [printable(URL_CREDENTIALS.sub("***@", line), MAX_LINE_LENGTH) for line in lines]
    _logger.debug("\n    ".join(safe_lines))


def write_program(argv: Sequence[str], input_text: str) -> None:
    program, *arguments = argv
    if SYSTEM_TOOLS.fullmatch(os.path.basename(program)):
        write(f"run {shlex.join(argv)}", input_text)
    elif arguments:
        write(f"run {program} (arguments not shown)")
    else:
        write(f"run {program}")


def write_netlink(protocol: int, message_type: int, subject: str, error_code: int) -> None:
    change = NETLINK_CHANGES.get((protocol, message_type))
    if change is None:
        return
    result = os.strerror(error_code) if error_code else "done"
    write(f"netlink: {change} ({subject}): {result}")


def write_error(error: BaseException) -> None:
    """Log an error's type, and the calls from where it was caught to where it was raised."""
    description = type(error).__name__
    if isinstance(error, SYSTEM_ERRORS):
        description += f": {error.message}"
    elif isinstance(error, OSError) and error.errno:
        description += f": {os.strerror(error.errno)}"
    calls = [
        f"{frame.f_code.co_filename}:{line_number} in {frame.f_code.co_name}"
        for frame, line_number in traceback.walk_tb(error.__traceback__)
    ]
    write(f"discarded {description}", "\n".join(calls))
