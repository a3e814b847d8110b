"""Read the nftables sets and maps that nft lists wrongly.

nft notes the byte order of keys and values in the set's user data. Programs that write over netlink leave it out, so
nft shows their ids with swapped bytes, and their interface names as "". The kernel only compares bytes.
"""

from __future__ import annotations

import ipaddress
import re
import socket
import sys
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise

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
TABLE = EXPRESSION_NAME = LOOKUP_SET = ELEMENT_KEY = DATA_VALUE = VERDICT_CODE = 1
SET_NAME = EXPRESSION_DATA = ELEMENT_DATA = DATA_VERDICT = VERDICT_CHAIN = 2
SET_FLAGS = RULE_HANDLE = ELEMENTS = ELEMENT_FLAGS = 3
KEY_TYPE = RULE_EXPRESSIONS = 4
DATA_TYPE = 6
SET_USERDATA = 13
SET_HANDLE = 16
ANONYMOUS = INTERVAL_END = 1
INTERVAL = 4
VERDICTS = {0: "drop", 1: "accept", -1: "continue", -3: "jump", -4: "goto", -5: "return"}

# nft's own numbers.
KEY_ORDER_NOTE = 0
DATA_ORDER_NOTE = 1
HOST_ORDER = (1).to_bytes(4, sys.byteorder)
NUMBER_TYPES = (19, 24, 25)  # mark, uid and gid
INDEX_TYPE = 20
STATE_TYPE = 26
NAME_TYPE = 41
HOST_ORDER_TYPES = (*NUMBER_TYPES, INDEX_TYPE, STATE_TYPE, NAME_TYPE)
ADDRESS_TYPES = (7, 8)
SIZES = {7: 4, 8: 16, 12: 1, 13: 2, NAME_TYPE: 16} | dict.fromkeys((*NUMBER_TYPES, INDEX_TYPE, STATE_TYPE), 4)
"""The bytes of each type that can be read. 12 is a protocol, and 13 a port."""
TYPE_BITS = 6  # for each part of a concatenation
STATES = {1: "invalid", 2: "established", 4: "related", 8: "new", 64: "untracked"}

UNREADABLE = ("unreadable . elements . of . this . set . here",)
"""No key has so many parts, so a packet that reaches the lookup is undecided."""

MAX_SETS = 32
MAX_ID = 0xFFFF
PLAIN_NAME = re.compile(rb"([\w.@/-]+)\0*")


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


@dataclass(frozen=True, slots=True)
class _Element:
    key: bytes  # empty for the catch-all element
    is_end: bool  # of an interval
    data: bytes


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
    notes = dict(_parse_notes(attrs.get(SET_USERDATA, b"")))
    has_wrong_keys = _number(attrs, KEY_TYPE) in HOST_ORDER_TYPES and notes.get(KEY_ORDER_NOTE) != HOST_ORDER
    return has_wrong_keys or _has_wrong_values(attrs)


def _has_wrong_values(attrs: dict[int, bytes]) -> bool:
    notes = dict(_parse_notes(attrs.get(SET_USERDATA, b"")))
    return _number(attrs, DATA_TYPE) in NUMBER_TYPES and DATA_ORDER_NOTE not in notes


def _parse_notes(userdata: bytes) -> Iterator[tuple[int, bytes]]:
    while userdata[1:]:
        end = 2 + userdata[1]
        yield userdata[0], userdata[2:end]
        userdata = userdata[end:]


def _read_set(netlink: Netlink, family: int, attrs: dict[int, bytes], anonymous: set[bytes]) -> Iterator[RawSet]:
    name = attrs[SET_NAME]
    in_table = nfgenmsg(family) + attribute(TABLE, attrs[TABLE])
    lookups = list(_read_lookups(netlink, in_table))
    uses = [lookup for lookup in lookups if lookup.set_name == name]
    is_swapped = any(lookup.swaps_bytes for lookup in uses)  # such keys are big-endian, as nft assumes
    if not uses or (is_swapped and not _has_wrong_values(attrs)):
        return
    members = list(_read_elements(netlink, in_table + attribute(SET_NAME, name)))
    elements: tuple[str, ...] = UNREADABLE
    if not is_swapped:
        with suppress(ValueError, KeyError, OverflowError):
            elements = tuple(_format_elements(attrs, members))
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


def _read_elements(netlink: Netlink, request: bytes) -> Iterator[_Element]:
    for body in netlink.dump(GET_ELEMENTS, request, repeat_until_stable=False):
        elements = parse_attribute_list(parse_attributes(body, NFGENMSG_SIZE).get(ELEMENTS, b""))
        for element in map(parse_attributes, elements):
            key = parse_attributes(element.get(ELEMENT_KEY, b"")).get(DATA_VALUE, b"")
            yield _Element(key, bool(_number(element, ELEMENT_FLAGS) & INTERVAL_END), element.get(ELEMENT_DATA, b""))


def _format_elements(attrs: dict[int, bytes], members: Sequence[_Element]) -> Iterator[str]:
    """Yield the elements in nft's syntax. Raises ValueError, KeyError or OverflowError if that is unsafe."""
    key_type = _number(attrs, KEY_TYPE)
    keyed = sorted((member for member in members if member.key), key=lambda member: (member.key, not member.is_end))
    if not _number(attrs, SET_FLAGS) & INTERVAL:
        keys = [(_format_value(key_type, member.key), member) for member in keyed]
    elif key_type in NUMBER_TYPES:
        keys = list(_matching_numbers(keyed))
    else:
        keys = list(_ranges(key_type, keyed))
    keys += [("*", member) for member in members if not member.key]
    for key, member in keys:
        yield f"{key} : {_format_data(_number(attrs, DATA_TYPE), member.data)}" if member.data else key


def _matching_numbers(edges: Sequence[_Element]) -> Iterator[tuple[str, _Element]]:
    """Yield each number that an interval matches, with its start. Within one, only those up to MAX_ID are found.

    The kernel sorts keys by their bytes. On a little-endian host, the interval for 1000 therefore has 1256 too.
    """
    keys = [edge.key for edge in edges]
    for number in sorted({*range(MAX_ID + 1), *(int.from_bytes(key, sys.byteorder) for key in keys)}):
        index = bisect_right(keys, number.to_bytes(4, sys.byteorder))
        if index and not edges[index - 1].is_end:
            yield str(number), edges[index - 1]


def _ranges(key_type: int, edges: Sequence[_Element]) -> Iterator[tuple[str, _Element]]:
    size = SIZES[key_type]
    for start, end in pairwise((*edges, _Element(b"\1" + bytes(size), True, b""))):
        if start.is_end:
            continue
        last = (int.from_bytes(end.key) - 1).to_bytes(size)
        first = _format_value(key_type, start.key)
        if last == start.key:
            yield first, start
        elif key_type == NAME_TYPE and last.rstrip(b"\xff") == start.key.rstrip(b"\0"):
            yield f'{first[:-1]}*"', start
        elif key_type in HOST_ORDER_TYPES:
            raise ValueError("a range of values that have no order")
        else:
            yield f"{first}-{_format_value(key_type, last)}", start


def _format_data(data_type: int, data: bytes) -> str:
    attrs = parse_attributes(data)
    if DATA_VALUE in attrs:
        return _format_value(data_type, attrs[DATA_VALUE])
    verdict = parse_attributes(attrs[DATA_VERDICT])
    word = VERDICTS[int.from_bytes(verdict[VERDICT_CODE], signed=True)]
    return f"{word} {_plain_name(verdict[VERDICT_CHAIN])}" if VERDICT_CHAIN in verdict else word


def _format_value(value_type: int, raw: bytes) -> str:
    earlier_types, last_type = divmod(value_type, 1 << TYPE_BITS)
    size = SIZES[last_type]
    if earlier_types:
        padded = max(size, 4)
        return f"{_format_value(earlier_types, raw[:-padded])} . {_format_value(last_type, raw[-padded:][:size])}"
    if len(raw) not in (size, max(size, 4)):
        raise ValueError("the size doesn't suit the type")
    if value_type == NAME_TYPE:
        return f'"{_plain_name(raw)}"'
    if value_type in ADDRESS_TYPES:
        return str(ipaddress.ip_address(raw))
    number = int.from_bytes(raw[:size], sys.byteorder if value_type in HOST_ORDER_TYPES else "big")
    if value_type == INDEX_TYPE:
        with suppress(OSError, OverflowError):  # the interface may be gone
            return f'"{_plain_name(socket.if_indextoname(number).encode())}"'
    return STATES[number] if value_type == STATE_TYPE else str(number)


def _plain_name(raw: bytes) -> str:
    """Return a name. Raises ValueError if it could be mistaken for syntax."""
    match = PLAIN_NAME.fullmatch(raw)
    if match is None:
        raise ValueError("not a plain name")
    return match[1].decode()
