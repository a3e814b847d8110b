"""Parsers for scalar spec values such as ids, marks and interface names. All raise InvalidValue on bad input."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Literal

from meshnet.core.model.cidr import (
    ADDRESS_BITS,
    LOCALHOST,
    LOOPBACK,
    MULTICAST,
    Cidr,
    Family,
    parse_address,
    parse_cidr,
)
from meshnet.core.model.errors import InvalidValue
from meshnet.core.model.marks import FULL_MASK
from meshnet.core.model.names import PASSTHROUGH4, PASSTHROUGH6, is_mac, is_safe_cgroup, is_spec_name, matches_interface
from meshnet.core.model.ports import parse_decimal
from meshnet.core.model.spec import MAX_ID, NODE, IdRange
from meshnet.core.model.spec import parse_id as parse_id

KERNEL_TABLES = {253: "default", 254: "main", 255: "local"}
YAML_BOOLEANS = ("true", "True", "TRUE", "false", "False", "FALSE")
MAX_ROUTE_TABLE = 0xFFFFFFFF
MAX_INTERFACE_LENGTH = 15
MAX_TABLE_NAME_LENGTH = 63
FORBIDDEN_INTERFACE_CHARS = "/:\\'\"`!*,;#{}$"
"""The kernel forbids ``/`` and ``:`` (dev_valid_name). The other characters have a special meaning in rule syntax."""


def parse_id_range(text: str) -> IdRange:
    """Parse a single user id or a ``first-last`` range."""
    first, dash, last = text.partition("-")
    if not dash:
        return IdRange(parse_id(text), parse_id(text))
    low = parse_decimal(first)
    high = parse_decimal(last)
    if low is None or high is None:
        raise InvalidValue(f"invalid id range ({text})", "use two decimal numbers, such as 106-108")
    if low > high:
        raise InvalidValue(f"invalid range ({text})", f"put the smaller number first, as in {high}-{low}")
    if high > MAX_ID:
        raise InvalidValue(f"id out of range ({text})", f"use 0 to {MAX_ID}")
    return IdRange(low, high)


def parse_user(text: str) -> IdRange | str:
    """Parse a user id, a range of ids or a user name."""
    return _parse_account(text, "user", "use a uid, a range such as 1000-1099, or a name such as www-data")


def parse_group(text: str) -> IdRange | str:
    return _parse_account(text, "group", "use a gid, a range such as 1000-1099, or a name such as staff")


def is_account_name(text: str) -> bool:
    return bool(re.fullmatch(r"(?![-0-9]+$)\w[-\w.@]*\$?", text, re.ASCII)) and text not in YAML_BOOLEANS


def _parse_account(text: str, noun: str, hint: str) -> IdRange | str:
    if re.fullmatch(r"[-0-9]+", text):
        return parse_id_range(text)
    if not is_account_name(text):
        raise InvalidValue(f"invalid {noun} ({text})", hint)
    return text


def parse_cgroup(text: str) -> str:
    """Parse a cgroup v2 path, and return it without leading and trailing slashes."""
    path = text.strip("/")
    if path.startswith("sys/fs/cgroup") or not is_safe_cgroup(path) or path.isdigit() or text in YAML_BOOLEANS:
        raise InvalidValue(
            f"invalid cgroup ({text})",
            "use a path below the cgroup v2 root, such as system.slice/app.service, "
            r"with only letters, digits, - _ . @ : + and escapes such as \x2d",
        )
    return path


def parse_mac(text: str) -> str:
    mac = text.lower().replace("-", ":")
    if not is_mac(mac):
        raise InvalidValue(f"invalid MAC address ({text})", 'use six hexadecimal pairs, such as "02:00:00:00:00:01"')
    return mac


def parse_mark(text: str) -> int:
    """Parse a hexadecimal or decimal mark or mask. Zero is rejected because it would match unmarked packets."""
    if re.fullmatch(r"0x[0-9a-fA-F]{1,16}", text):
        mark: int | None = int(text, 16)
    else:
        mark = parse_decimal(text)
    if mark is None:
        raise InvalidValue(f"invalid mark ({text})", "use a hexadecimal or decimal number, such as 0x539 or 1337")
    if not 1 <= mark <= FULL_MASK:
        raise InvalidValue(f"mark out of range ({text})", "use 0x1 to 0xffffffff (0 is reserved for unmarked packets)")
    return mark


def parse_route_table(text: str) -> int:
    """Parse a routing table number, rejecting the kernel's built-in tables."""
    table = parse_decimal(text)
    if table is None:
        raise InvalidValue(f"invalid routing table ({text})", "use a decimal number such as 133, not a name")
    if table in KERNEL_TABLES:
        raise InvalidValue(
            f"{text} is reserved for the kernel's {KERNEL_TABLES[table]} routing table",
            "use a dedicated table, such as 133",
        )
    if not 1 <= table <= MAX_ROUTE_TABLE:
        raise InvalidValue(
            f"routing table out of range ({text})", f"use 1 to {MAX_ROUTE_TABLE}, except 253, 254 and 255"
        )
    return table


def parse_bool(text: str) -> bool:
    if text in ("true", "True", "TRUE"):
        return True
    if text in ("false", "False", "FALSE"):
        return False
    suggestion = {"yes": "true", "on": "true", "y": "true", "no": "false", "off": "false", "n": "false"}.get(
        text.lower()
    )
    raise InvalidValue(f"invalid boolean ({text})", f"use {suggestion or 'true or false'}")


def choice(*choices: str, synonyms: dict[str, str] | None = None) -> Callable[[str], str]:
    """Return a parser that accepts only ``choices``, and suggests the closest one for any other value.

    ``synonyms`` maps other programs' words to the choice to suggest for them.
    """

    def parse(text: str) -> str:
        if text in choices:
            return text
        from meshnet.core.spec.nearest import closest_match

        suggestion = (synonyms or {}).get(text.lower()) or closest_match(text, choices)
        if not suggestion and text.lower() in ("false", "no") and "off" in choices:
            suggestion = '"off" in quotes'  # YAML 1.1 tools rewrite an unquoted off as false
        choices_text = ", ".join(choices[:-1]) + " or " + choices[-1] if len(choices) > 1 else choices[0]
        suffix = f" (did you mean {suggestion}?)" if suggestion and len(choices) > 1 else ""
        raise InvalidValue(f"invalid value ({text})", f"use {choices_text}{suffix}")

    return parse


def parse_name(text: str) -> str:
    """Validate and return a spec name. It must be an RFC 1123 label, because Kubernetes object names include it."""
    hint = "use 1 to 63 lower-case letters, digits or hyphens, starting and ending with a letter or digit"
    if not is_spec_name(text):
        raise InvalidValue(f"invalid name ({text})", hint)
    return text


def parse_nft_table(text: str) -> str:
    """Validate and return an nftables table name. Special characters are rejected because nft cannot quote them."""
    hint = f"use up to {MAX_TABLE_NAME_LENGTH} lower-case letters, digits, - or _, starting with a letter"
    has_valid_chars = text.isascii() and all(c.isdigit() or c.islower() or c in "-_" for c in text)
    if not has_valid_chars or not text[:1].islower() or len(text) > MAX_TABLE_NAME_LENGTH:
        raise InvalidValue(f"invalid table name ({text})", hint)
    return text


def parse_interface(text: str) -> str:
    """Validate and return an interface name such as ``eth0``, or a pattern such as ``eth+``."""
    if not text.isascii() or not text.isprintable() or " " in text:
        raise InvalidValue(f"invalid interface name ({text})", "use ASCII without spaces, such as eth0")
    if len(text) > MAX_INTERFACE_LENGTH:
        raise InvalidValue(f"interface name is too long ({text})", f"use at most {MAX_INTERFACE_LENGTH} bytes")
    forbidden_chars = [char for char in text if char in FORBIDDEN_INTERFACE_CHARS]
    if text.endswith("*") and forbidden_chars == ["*"] and text != "*":  # a shell-style pattern such as eth*
        raise InvalidValue(
            f"invalid wildcard in interface name ({text})",
            f"use {text[:-1]}+ to match names that start with {text[:-1]}",
        )
    if forbidden_chars or not text or text[0] == "-":
        bad_char = forbidden_chars[0] if forbidden_chars else text[:1]
        raise InvalidValue(
            f"invalid character {bad_char} in interface name ({text})" if bad_char else "empty interface name",
            "use a name such as eth0 or net+",
        )
    if text in (".", "..", "all", "default"):
        raise InvalidValue(f"interface name is reserved by the kernel ({text})", "use a name such as eth0")
    if text == "+":
        raise InvalidValue("'+' alone would match every interface", "add a prefix, such as eth+ to match eth0 and eth1")
    if matches_interface([text], "lo"):
        raise InvalidValue(
            f"name matches the loopback interface ({text})",
            "remove it or name another interface; lo is reserved for traffic between sidecar and application",
        )
    return text


def parse_host_address(text: str) -> Cidr:
    """Parse an address without a prefix length into a /32 or /128."""
    family, address = parse_address(text)
    return Cidr(family, address, ADDRESS_BITS[family])


def parse_server_address(text: str) -> Cidr:
    """Like ``parse_host_address``, in a rule that has a field for the port."""
    host, _, port = text.rpartition(":")
    can_have_port = host.endswith("]") or text.count(":") == 1
    if can_have_port and port.isdecimal():
        raise InvalidValue(f"invalid address ({text})", f"give the port a field of its own, as in `port: {port}`")
    return parse_host_address(text)


def parse_passthrough4(text: str) -> Cidr:
    return _parse_passthrough(text, 4, PASSTHROUGH4)


def parse_passthrough6(text: str) -> Cidr:
    return _parse_passthrough(text, 6, PASSTHROUGH6)


def _parse_passthrough(text: str, family: Family, example: str) -> Cidr:
    """Parse an address that the proxy can bind, and that tells its connections from all others."""
    host = parse_host_address(text)
    if host.family != family:
        raise InvalidValue(f"not an IPv{family} address ({text})", f"use an address such as {example}")
    unusable = {
        "reserved": (*LOCALHOST.values(), *map(parse_cidr, ("0.0.0.0/8", "127.0.0.0", "::"))),
        "broadcast": (parse_cidr("127.255.255.255"), parse_cidr("255.255.255.255")),
        "multicast": tuple(MULTICAST.values()),
        "link-local": (parse_cidr("fe80::/10"),),  # a socket can't bind one without naming an interface
        "IPv4-mapped": (Cidr(6, 0xFFFF << 32, 96),),
    }
    for kind, cidrs in unusable.items():
        if any(cidr.covers(host) for cidr in cidrs):
            raise InvalidValue(f"{kind} address is not allowed ({text})", f"use another address, such as {example}")
    return host


def parse_source(text: str) -> Cidr | Literal["node"]:
    """Parse an ``inbound.excludeSources`` entry, which is a CIDR or the keyword ``node``."""
    return NODE if text == NODE else parse_cidr(text)


def parse_loopback_cidr(text: str) -> Cidr:
    cidr = parse_cidr(text)
    if not LOOPBACK[4].covers(cidr):
        raise InvalidValue(f"not a loopback CIDR ({text})", "use a CIDR within 127.0.0.0/8, such as 127.0.0.1/32")
    return cidr
