"""List and delete nftables tables over netlink, without the ``nft`` program.

``nft delete table`` deletes a table's contents too, so a rule that another process has just added would be lost.
Netlink has the NLM_F_NONREC flag, which makes the deletion fail unless the table is empty.
"""

from __future__ import annotations

import errno
from collections.abc import Sequence

from meshnet.core.kernel.netlink.client import (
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
from meshnet.core.model.cidr import Family
from meshnet.core.model.hooks import BUILT_IN_CHAINS
from meshnet.core.model.text import printable

BATCH_BEGIN = 0x10
BATCH_END = 0x11
SUBSYSTEM = 10
GET_TABLE = SUBSYSTEM << 8 | 1
DELETE_TABLE = SUBSYSTEM << 8 | 2
GET_CHAIN = SUBSYSTEM << 8 | 4
DELETE_CHAIN = SUBSYSTEM << 8 | 5
TABLE_NAME = CHAIN_TABLE = 1
TABLE_USERDATA = 6
CHAIN_NAME = 3
CHAIN_HOOK = 4
CHAIN_POLICY = 5
NF_ACCEPT = b"\0\0\0\1"
NON_RECURSIVE = 0x100
INET = 1  # NFPROTO_INET
"""From linux/netlink.h, linux/netfilter/nfnetlink.h, linux/netfilter/nf_tables.h."""

COMMENT = 0
"""The type of a comment entry in user data (NFTNL_UDATA_TABLE_COMMENT, NFTNL_UDATA_RULE_COMMENT)."""


def tables(family: Family) -> tuple[str, ...]:
    """Return the names of all ip or ip6 tables, or () if the kernel has no nf_tables.

    Raises PermissionMissing without CAP_NET_ADMIN.
    """
    return tuple(name for name, _ in _list_tables(PROTOCOL_FAMILY[family]))


def inet_tables() -> tuple[tuple[str, str], ...]:
    """Return (name, comment) for each inet table. Raises PermissionMissing without CAP_NET_ADMIN."""
    return tuple(_list_tables(INET))


def base_chains() -> list[tuple[bool, str, str]]:
    """Return (whether its table is an inet table, table, name) for each chain that has a hook, in any family."""
    try:
        with Netlink(NETFILTER, "nft chains") as netlink:
            bodies = netlink.dump(GET_CHAIN, nfgenmsg(0), repeat_until_stable=False)  # traffic changes the counters
    except OSError as error:
        if error.errno in UNSUPPORTED_ERRNOS:
            return []
        raise kernel_error(error.errno or 0, "listing nft chains") from error
    chains = ((body[0], parse_attributes(body, NFGENMSG_SIZE)) for body in bodies)
    return [
        (family == INET, decode_string(attrs[CHAIN_TABLE]), decode_string(attrs[CHAIN_NAME]))
        for family, attrs in chains
        if CHAIN_HOOK in attrs
    ]


def delete_empty_table(family: Family, table: str) -> bool:
    """Atomically delete an iptables-nft table if it has only empty built-in chains with policy ACCEPT.

    Returns False, and changes nothing, if the table contains anything else or does not exist.
    """
    nfproto = PROTOCOL_FAMILY[family]
    with Netlink(NETFILTER, f"table {table}") as netlink:
        # Query the kernel, because iptables-nft-save also prints built-in chains that were never created.
        bodies = netlink.dump(GET_CHAIN, nfgenmsg(nfproto), repeat_until_stable=False)  # traffic changes the counters
        all_chains = [parse_attributes(body, NFGENMSG_SIZE) for body in bodies]
        chains = [chain for chain in all_chains if decode_string(chain[CHAIN_TABLE]) == table]
        if not all(_is_default_chain(table, chain) for chain in chains):
            return False
        bodies = [
            attribute(CHAIN_TABLE, chain[CHAIN_TABLE]) + attribute(CHAIN_NAME, chain[CHAIN_NAME]) for chain in chains
        ]
        messages = [message(DELETE_CHAIN, REQUEST | NON_RECURSIVE, body=nfgenmsg(nfproto) + body) for body in bodies]
        table_body = nfgenmsg(nfproto) + text_attribute(TABLE_NAME, table)
        messages.append(message(DELETE_TABLE, REQUEST | ACK | NON_RECURSIVE, body=table_body))
        code = netlink.send_batch(batch(*messages))
    if code == 0:
        return True
    if code in (errno.EBUSY, errno.ENOENT):
        return False
    raise kernel_error(code, f"deleting the empty table {table}")


def _is_default_chain(table: str, chain: dict[int, bytes]) -> bool:
    """Return whether a chain is a built-in iptables chain with the default ACCEPT policy."""
    return decode_string(chain[CHAIN_NAME]) in BUILT_IN_CHAINS.get(table, ()) and chain.get(CHAIN_POLICY) == NF_ACCEPT


def delete_inet_tables(names: Sequence[str]) -> None:
    """Atomically delete inet tables and their contents, skipping any that do not exist.

    Raises PermissionMissing without CAP_NET_ADMIN, and ToolError if the deletion fails.
    """
    existing = {name for name, _ in inet_tables()}
    bodies = [nfgenmsg(INET) + text_attribute(TABLE_NAME, name) for name in names if name in existing]
    if not bodies:
        return
    flags = [REQUEST] * (len(bodies) - 1) + [REQUEST | ACK]  # only the last message requests an ACK
    with Netlink(NETFILTER, "nft tables") as netlink:
        messages = [message(DELETE_TABLE, flag, body=body) for flag, body in zip(flags, bodies, strict=True)]
        code = netlink.send_batch(batch(*messages))
    if code:
        raise kernel_error(code, f"deleting the tables {printable(', '.join(names))}")


def has_tables() -> bool:
    """Return whether the namespace has an nftables table of any family."""
    return bool(_list_tables(0))


def is_missing() -> bool:
    """Return whether the kernel says that it has no nf_tables, as minikube's does."""
    try:
        with Netlink(NETFILTER, "nft tables") as netlink:
            netlink.dump(GET_TABLE, nfgenmsg(INET))
    except OSError as error:
        return error.errno in UNSUPPORTED_ERRNOS
    return False


def batch(*messages: bytes) -> bytes:
    """Wrap messages in a batch, which the kernel applies as one transaction."""
    header = nfgenmsg(family=0, resource=SUBSYSTEM)
    begin = message(BATCH_BEGIN, REQUEST, body=header)
    end = message(BATCH_END, REQUEST, body=header)
    return b"".join((begin, *messages, end))


def _list_tables(family: int) -> list[tuple[str, str]]:
    """Return (name, comment) for each table of an NFPROTO_* family."""
    try:
        with Netlink(NETFILTER, "nft tables") as netlink:
            bodies = netlink.dump(GET_TABLE, nfgenmsg(family))
    except OSError as error:
        if error.errno in UNSUPPORTED_ERRNOS:
            return []
        raise kernel_error(error.errno or 0, "listing nft tables") from error
    table_attrs = (parse_attributes(body, NFGENMSG_SIZE) for body in bodies)
    return [(decode_string(attrs[TABLE_NAME]), parse_comment(attrs.get(TABLE_USERDATA, b""))) for attrs in table_attrs]


def parse_comment(data: bytes) -> str:
    """Return the comment in nft user data (a list of type-length-value entries), or "" if there is none."""
    offset = 0
    while offset + 2 <= len(data):
        entry_type, length = data[offset], data[offset + 1]
        value_start = offset + 2
        if entry_type == COMMENT:
            return decode_string(data[value_start : value_start + length])
        offset = value_start + length
    return ""
