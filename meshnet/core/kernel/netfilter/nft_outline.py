"""List every nftables table with its chains over netlink, where no name or comment can forge the structure."""

from __future__ import annotations

from dataclasses import dataclass

from meshnet.core.kernel.netfilter import nft_table
from meshnet.core.kernel.netlink.client import (
    NETFILTER,
    NFGENMSG_SIZE,
    UNSUPPORTED_ERRNOS,
    Netlink,
    decode_string,
    kernel_error,
    nfgenmsg,
    parse_attribute_list,
    parse_attributes,
)
from meshnet.core.model.hooks import built_in_chain

# From linux/netfilter.h and linux/netfilter/nf_tables.h.
FAMILIES = {1: "inet", 2: "ip", 3: "arp", 5: "netdev", 7: "bridge", 10: "ip6"}
HOOKS = ("PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING", "INGRESS")
FAMILY_HOOKS = {"netdev": ("INGRESS", "EGRESS"), "arp": ("INPUT", "OUTPUT", "FORWARD")}
TABLE_FLAGS = 2
TABLE_HANDLE = 4
DORMANT = 1
CHAIN_HOOK = 4
CHAIN_USE = 6
CHAIN_TYPE = 7
HOOK_NUMBER = 1
HOOK_PRIORITY = 2
HOOK_DEVICE = 3
HOOK_DEVICES = 4


@dataclass(frozen=True, slots=True)
class ChainOutline:
    """A base chain. ``devices`` is set for the ingress and egress hooks."""

    name: str
    kind: str
    hook: str
    priority: int
    accepts: bool
    rule_count: int
    devices: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class TableOutline:
    family: str
    name: str
    handle: int
    comment: str = ""
    dormant: bool = False
    base_chains: tuple[ChainOutline, ...] = ()


def read_outlines() -> tuple[TableOutline, ...]:
    """Return the tables of the current namespace. Raises PermissionMissing without CAP_NET_ADMIN."""
    try:
        with Netlink(NETFILTER, "nft tables") as netlink:
            table_messages = netlink.dump(nft_table.GET_TABLE, nfgenmsg(0))
            chain_messages = netlink.dump(nft_table.GET_CHAIN, nfgenmsg(0), repeat_until_stable=False)
    except OSError as error:
        if error.errno in UNSUPPORTED_ERRNOS:
            return ()
        raise kernel_error(error.errno or 0, "listing nft tables") from error
    chains: dict[tuple[int, bytes], list[ChainOutline]] = {}
    for body in chain_messages:
        attrs = parse_attributes(body, NFGENMSG_SIZE)
        if CHAIN_HOOK in attrs:
            chain = _parse_chain(FAMILIES[body[0]], attrs)
            chains.setdefault((body[0], attrs[nft_table.CHAIN_TABLE]), []).append(chain)
    tables = ((body[0], parse_attributes(body, NFGENMSG_SIZE)) for body in table_messages)
    return tuple(
        TableOutline(
            FAMILIES[family],
            decode_string(attrs[nft_table.TABLE_NAME]),
            int.from_bytes(attrs.get(TABLE_HANDLE, b"")),
            nft_table.parse_comment(attrs.get(nft_table.TABLE_USERDATA, b"")),
            bool(int.from_bytes(attrs[TABLE_FLAGS]) & DORMANT),
            tuple(chains.get((family, attrs[nft_table.TABLE_NAME]), ())),
        )
        for family, attrs in tables
    )


def chains_closed_to_iptables() -> set[tuple[str, str]]:
    """Return (table, chain) for each built-in chain that nft has created with a type that iptables-nft can't use."""
    chains = set()
    for table in read_outlines():
        if table.family not in ("ip", "ip6"):
            continue
        for chain in table.base_chains:
            usual = built_in_chain(table.name, chain.name)
            if usual is not None and (usual.kind, usual.hook) != (chain.kind, chain.hook):
                chains.add((table.name, chain.name))
    return chains


def _parse_chain(family: str, attrs: dict[int, bytes]) -> ChainOutline:
    hook = parse_attributes(attrs[CHAIN_HOOK])
    devices = [hook[HOOK_DEVICE]] if HOOK_DEVICE in hook else parse_attribute_list(hook.get(HOOK_DEVICES, b""))
    return ChainOutline(
        decode_string(attrs[nft_table.CHAIN_NAME]),
        decode_string(attrs[CHAIN_TYPE]),
        FAMILY_HOOKS.get(family, HOOKS)[int.from_bytes(hook[HOOK_NUMBER])],
        int.from_bytes(hook[HOOK_PRIORITY], signed=True),
        attrs[nft_table.CHAIN_POLICY] == nft_table.NF_ACCEPT,
        int.from_bytes(attrs[CHAIN_USE]),  # nothing can jump to a base chain, so only its rules count
        tuple(map(decode_string, devices)),
    )
