"""Read the nftables sets that nft lists wrongly.

nft notes the byte order of a set's keys in the set's user data. Programs that write over netlink leave it out, so
nft shows their ids with swapped bytes, and their interface names as "". The kernel only compares bytes.
"""

from __future__ import annotations

import re
import sys
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from meshnet.core.kernel.netfilter.nft_outline import FAMILIES
from meshnet.core.kernel.netfilter.nft_table import SUBSYSTEM
from meshnet.core.kernel.netlink.client import (
    NETFILTER,
    NFGENMSG_SIZE,
    Netlink,
    attribute,
    decode_string,
    nfgenmsg,
    parse_attribute_list,
    parse_attributes,
)

# From linux/netfilter/nf_tables.h.
GET_RULE = SUBSYSTEM << 8 | 7
GET_SET = SUBSYSTEM << 8 | 10
GET_ELEMENTS = SUBSYSTEM << 8 | 13
TABLE = EXPRESSION_NAME = LOOKUP_SET = ELEMENT_KEY = DATA_VALUE = 1
SET_NAME = EXPRESSION_DATA = 2
SET_FLAGS = RULE_HANDLE = ELEMENTS = ELEMENT_FLAGS = 3
KEY_TYPE = RULE_EXPRESSIONS = 4
SET_USERDATA = 13
SET_HANDLE = 16
ANONYMOUS = INTERVAL_END = 1
INTERVAL = 4
MAP = 8

# nft's own numbers.
BYTE_ORDER_NOTE = 0
HOST_ORDER = (1).to_bytes(4, sys.byteorder)
NUMBER_TYPES = (19, 24, 25)  # mark, uid and gid
NAME_TYPE = 41

MAX_SETS = 32
MAX_ID = 0xFFFF
PLAIN_NAME = re.compile(rb"([\w.@-]+)\0+")


@dataclass(frozen=True, slots=True)
class RawSet:
    """A set's true elements, in nft's syntax.

    ``handle`` is that of a named set. For an anonymous set, it is that of its rule, and ``position`` counts the
    anonymous sets before it in that rule.
    """

    family: str
    table: str
    handle: int
    position: int | None
    elements: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class _Lookup:
    rule_handle: int
    set_name: bytes
    swaps_bytes: bool


def read_raw_sets() -> list[RawSet]:
    """Return those of the current namespace. Raises OSError."""
    with Netlink(NETFILTER, "nft sets") as netlink:
        messages = netlink.dump(GET_SET, nfgenmsg(0), repeat_until_stable=False)
        sets = [(body[0], parse_attributes(body, NFGENMSG_SIZE)) for body in messages]
        anonymous = {attrs[SET_NAME] for _, attrs in sets if _number(attrs, SET_FLAGS) & ANONYMOUS}
        misread = [(family, attrs) for family, attrs in sets if _is_misread(attrs)][:MAX_SETS]
        return [raw for family, attrs in misread for raw in _read_set(netlink, family, attrs, anonymous)]


def _number(attrs: dict[int, bytes], key: int) -> int:
    return int.from_bytes(attrs.get(key, b""))


def _is_misread(attrs: dict[int, bytes]) -> bool:
    is_noted = bytes((BYTE_ORDER_NOTE, len(HOST_ORDER))) + HOST_ORDER in attrs.get(SET_USERDATA, b"")
    is_map = _number(attrs, SET_FLAGS) & MAP
    return _number(attrs, KEY_TYPE) in (*NUMBER_TYPES, NAME_TYPE) and not is_noted and not is_map


def _read_set(netlink: Netlink, family: int, attrs: dict[int, bytes], anonymous: set[bytes]) -> Iterator[RawSet]:
    name = attrs[SET_NAME]
    in_table = nfgenmsg(family) + attribute(TABLE, attrs[TABLE])
    lookups = list(_read_lookups(netlink, in_table))
    uses = [lookup for lookup in lookups if lookup.set_name == name]
    if not uses or any(lookup.swaps_bytes for lookup in uses):
        return  # such keys are big-endian, as nft assumes
    keys = list(_read_keys(netlink, in_table + attribute(SET_NAME, name)))
    is_interval = bool(_number(attrs, SET_FLAGS) & INTERVAL)
    if _number(attrs, KEY_TYPE) == NAME_TYPE:
        elements = () if is_interval else _names([key for key, _ in keys])
    else:
        elements = tuple(map(str, matching_numbers(keys, is_interval=is_interval)))
    handle = _number(attrs, SET_HANDLE)
    position = None
    if name in anonymous:
        handle = uses[0].rule_handle
        in_rule = [lookup.set_name for lookup in lookups if lookup.rule_handle == handle]
        position = [other for other in in_rule if other in anonymous].index(name)
    if elements:
        yield RawSet(FAMILIES[family], decode_string(attrs[TABLE]), handle, position, elements)


def _read_lookups(netlink: Netlink, request: bytes) -> Iterator[_Lookup]:
    for body in netlink.dump(GET_RULE, request, repeat_until_stable=False):
        rule = parse_attributes(body, NFGENMSG_SIZE)
        previous = ""
        for expression in map(parse_attributes, parse_attribute_list(rule.get(RULE_EXPRESSIONS, b""))):
            kind = decode_string(expression[EXPRESSION_NAME])
            if kind == "lookup":
                name = parse_attributes(expression[EXPRESSION_DATA])[LOOKUP_SET]
                yield _Lookup(_number(rule, RULE_HANDLE), name, swaps_bytes=previous == "byteorder")
            previous = kind


def _read_keys(netlink: Netlink, request: bytes) -> Iterator[tuple[bytes, bool]]:
    """Yield each key, and whether it ends an interval."""
    for body in netlink.dump(GET_ELEMENTS, request, repeat_until_stable=False):
        elements = parse_attribute_list(parse_attributes(body, NFGENMSG_SIZE).get(ELEMENTS, b""))
        for element in map(parse_attributes, elements):
            if key := parse_attributes(element.get(ELEMENT_KEY, b"")).get(DATA_VALUE):
                yield key, bool(_number(element, ELEMENT_FLAGS) & INTERVAL_END)


def _names(keys: Sequence[bytes]) -> tuple[str, ...]:
    """Return the quoted names, or none if one of them could be mistaken for syntax."""
    matches = list(filter(None, map(PLAIN_NAME.fullmatch, sorted(keys))))
    return tuple(f'"{match[1].decode()}"' for match in matches) if len(matches) == len(keys) else ()


def matching_numbers(keys: Sequence[tuple[bytes, bool]], *, is_interval: bool) -> list[int]:
    """Return the numbers that the keys match. Within an interval, only those up to MAX_ID are found.

    The kernel sorts keys by their bytes. On a little-endian host, the interval for 1000 therefore has 1256 too.
    """
    starts = {key for key, is_end in keys if not is_end}
    numbers = {int.from_bytes(key, sys.byteorder) for key in starts}
    if is_interval:
        edges = sorted({b"", *(key for key, _ in keys)})
        for number in range(MAX_ID + 1):
            if edges[bisect_right(edges, number.to_bytes(4, sys.byteorder)) - 1] in starts:
                numbers.add(number)
    return sorted(numbers)
