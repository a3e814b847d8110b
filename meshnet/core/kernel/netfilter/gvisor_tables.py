"""List the iptables-legacy tables under gVisor, which has no file for that in /proc."""

from __future__ import annotations

import ctypes
import errno
import socket

from meshnet.core.kernel import libc
from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import ToolError
from meshnet.core.model.hooks import TABLES

GET_INFO = 64
"""IPT_SO_GET_INFO. IPv6 has the same number."""

INFO_SIZE = 84
"""The size of struct ipt_getinfo, which starts with the table's name. IPv6 has the same."""


def supported_tables(family: Family) -> tuple[str, ...]:
    """Return the tables that this release of gVisor has. They always exist. Raises ToolError without raw sockets."""
    domain, level = (socket.AF_INET, socket.IPPROTO_IP) if family == 4 else (socket.AF_INET6, socket.IPPROTO_IPV6)
    try:
        with socket.socket(domain, socket.SOCK_RAW, socket.IPPROTO_RAW) as sock:
            return tuple(table for table in TABLES if _has_table(sock, level, table))
    except OSError as error:
        raise ToolError(
            f"cannot list gVisor's iptables tables: {error.strerror}",
            hint="start runsc with --net-raw, and give the container NET_ADMIN and NET_RAW",
        ) from error


def _has_table(sock: socket.socket, level: int, table: str) -> bool:
    info = ctypes.create_string_buffer(table.encode(), INFO_SIZE)
    size = ctypes.c_uint(INFO_SIZE)
    try:
        libc.call("getsockopt", sock.fileno(), level, GET_INFO, info, ctypes.byref(size))
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOENT):
            raise
        return False
    return True
