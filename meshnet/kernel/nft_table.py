"""Which nftables tables there are, and taking an empty one away: over netlink, without the ``nft`` program.

``nft delete table`` would take a table with all that is in it, so that a rule which somebody adds between our look and
our delete is lost; the kernel's NLM_F_NONREC flag refuses instead. Chains and table go in one batch, so all or none.
"""

from __future__ import annotations

import errno

from meshnet.kernel.netlink import (
    ACK,
    NETFILTER,
    NFGENMSG_SIZE,
    PROTOCOL_FAMILY,
    REQUEST,
    UNSUPPORTED_ERRNOS,
    Netlink,
    attribute,
    decode_string,
    kernel_error,
    message,
    nfgenmsg,
    parse_attributes,
    text_attribute,
)
from meshnet.model.hooks import BUILT_IN_CHAINS
from meshnet.model.text import printable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence

    from meshnet.model.cidr import Family

BATCH_BEGIN, BATCH_END = 0x10, 0x11
SUBSYSTEM = 10
GET_TABLE, DELETE_TABLE = SUBSYSTEM << 8 | 1, SUBSYSTEM << 8 | 2
GET_CHAIN, DELETE_CHAIN = SUBSYSTEM << 8 | 4, SUBSYSTEM << 8 | 5
TABLE_NAME = CHAIN_TABLE = 1
TABLE_USERDATA = 6
CHAIN_NAME, CHAIN_POLICY = 3, 5
NF_ACCEPT = b"\0\0\0\1"
NON_RECURSIVE = 0x100
INET = 1  # NFPROTO_INET
"""linux/netlink.h, linux/netfilter/nfnetlink.h, linux/netfilter/nf_tables.h."""

COMMENT = 0
"""The kind of a comment in a table's and a rule's user data (NFTNL_UDATA_TABLE_COMMENT, NFTNL_UDATA_RULE_COMMENT)."""


def tables(family: Family) -> tuple[str, ...]:
    """The names of a family's tables in the current namespace, whoever made them; none when there is no nf_tables.

    Looking creates none. PermissionMissing without CAP_NET_ADMIN.
    """
    return tuple(name for name, _ in _listed(PROTOCOL_FAMILY[family]))


def inet_tables() -> tuple[tuple[str, str], ...]:
    """Name and comment of each table of family inet; errors as for ``tables``."""
    return tuple(_listed(INET))


def delete_empty_table(family: Family, table: str) -> bool:
    """Delete a table of iptables-nft that holds nothing but empty built-in chains with policy ACCEPT.

    False, and nothing is changed, when it holds more, a chain has a rule or is jumped to, or it isn't there.
    """
    kind = PROTOCOL_FAMILY[family]
    with Netlink(NETFILTER, f"table {table}") as netlink:
        # iptables-nft-save prints every built-in chain of a table, though only those exist that had a rule once
        listed = [parse_attributes(body, NFGENMSG_SIZE) for body in netlink.dump(GET_CHAIN, nfgenmsg(kind))]
        mine = [item for item in listed if decode_string(item[CHAIN_TABLE]) == table]
        if not all(_is_untouched(table, item) for item in mine):
            return False
        bodies = [attribute(CHAIN_TABLE, item[CHAIN_TABLE]) + attribute(CHAIN_NAME, item[CHAIN_NAME]) for item in mine]
        parts = [message(DELETE_CHAIN, REQUEST | NON_RECURSIVE, 0, nfgenmsg(kind) + body) for body in bodies]
        last = nfgenmsg(kind) + text_attribute(TABLE_NAME, table)
        parts.append(message(DELETE_TABLE, REQUEST | ACK | NON_RECURSIVE, 0, last))
        code = netlink.send_batch(_batch(*parts))
    if code == 0:
        return True
    if code in (errno.EBUSY, errno.ENOENT):
        return False
    raise kernel_error(code, f"deleting the empty table {table}")


def _is_untouched(table: str, chain: dict[int, bytes]) -> bool:
    """Whether a chain is one that iptables makes by itself, with the policy that it gives it."""
    return decode_string(chain[CHAIN_NAME]) in BUILT_IN_CHAINS.get(table, ()) and chain.get(CHAIN_POLICY) == NF_ACCEPT


def delete_inet_tables(names: Sequence[str]) -> None:
    """Delete tables of family inet with all that is in them: all at one instant, or none. PermissionMissing, ToolError.

    Those that are gone already are left out.
    """
    held = {name for name, _ in inet_tables()}
    bodies = [nfgenmsg(INET) + text_attribute(TABLE_NAME, name) for name in names if name in held]
    flags = [REQUEST] * (len(bodies) - 1) + [REQUEST | ACK]
    if not bodies:
        return
    with Netlink(NETFILTER, "nft tables") as netlink:
        parts = [message(DELETE_TABLE, flag, 0, body) for flag, body in zip(flags, bodies, strict=True)]
        code = netlink.send_batch(_batch(*parts))
    if code:
        raise kernel_error(code, f"deleting the tables {printable(', '.join(names))}")


def _batch(*parts: bytes) -> bytes:
    begin, end = (message(word, REQUEST, 0, nfgenmsg(0, SUBSYSTEM)) for word in (BATCH_BEGIN, BATCH_END))
    return b"".join((begin, *parts, end))


def _listed(family: int) -> list[tuple[str, str]]:
    try:
        with Netlink(NETFILTER, "nft tables") as netlink:
            bodies = netlink.dump(GET_TABLE, nfgenmsg(family))
    except OSError as error:
        if error.errno in UNSUPPORTED_ERRNOS:
            return []
        raise kernel_error(error.errno or 0, "listing nft tables") from error
    found = (parse_attributes(body, NFGENMSG_SIZE) for body in bodies)
    return [(decode_string(item[TABLE_NAME]), comment(item.get(TABLE_USERDATA, b""))) for item in found]


def comment(data: bytes) -> str:
    """User data are entries of a kind, a length and as many bytes; nft puts comments there, and the kernel looks at
    none of it."""
    place = 0
    while place + 2 <= len(data):
        kind, length = data[place], data[place + 1]
        if kind == COMMENT:
            return decode_string(data[place + 2 : place + 2 + length])
        place += 2 + length
    return ""
