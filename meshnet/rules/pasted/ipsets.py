"""Collect ipsets from the lines of ``ipset save`` or ``ipset list``, and from ipset commands."""

from __future__ import annotations

import re

from meshnet.model.cidr import parse_cidr
from meshnet.model.errors import InvalidValue, UnknownSyntax
from meshnet.model.host import IpSet, SetMember
from meshnet.rules.parsing import parse_range

TYPES = ("hash:ip", "hash:net", "hash:ip,port", "hash:net,port", "bitmap:ip", "bitmap:port")
PROTOCOLS = {"": 6, "tcp": 6, "udp": 17, "sctp": 132}
LISTING_FIELDS = ("Type:", "Revision:", "Header:", "Size in memory:", "References:", "Number of entries:", "Members:")
LISTED_MEMBER = re.compile(r"\d|[0-9a-f]{0,4}:[0-9a-f]{0,4}:")
IGNORED_FLAGS = ("-!", "-exist", "--exist", "-q", "-quiet")


class IpSets:
    """A set with any part that isn't understood is left out, so that rules which use it are undecided."""

    def __init__(self) -> None:
        self._types: dict[str, str] = {}
        self._members: dict[str, dict[SetMember, None]] = {}

    def apply(self, words: list[str]) -> None:
        verb, name, argument, *options = [*(word for word in words if word not in IGNORED_FLAGS), "", "", ""]
        if verb in ("create", "-N", "n"):
            if name not in self._types and argument in TYPES and not {"netmask", "bitmask"} & set(options):
                self._members[name] = {}
            self._types.setdefault(name, argument)
        elif verb in ("add", "-A", "a") and name in self._members and "nomatch" not in options:
            try:
                self._members[name][_parse_member(self._types[name], argument)] = None
            except (InvalidValue, UnknownSyntax):
                del self._members[name]
        elif verb in ("flush", "-F"):
            for flushed in self._members.keys() & {name} if name else self._members:
                self._members[flushed].clear()
        elif verb not in ("list", "save", "test", "-L", "-S", "-T"):
            self._members.pop(name, None)
            self._members.pop(argument, None)  # the other set of a swap
            if not name:
                self.forget_members()

    def add_listing(self, name: str, fields: dict[str, str], members: list[str]) -> None:
        self._types.pop(name, None)
        self._members.pop(name, None)
        if fields.get("Number of entries") == str(len(members)):
            self.apply(["create", name, fields["Type"], *fields.get("Header", "").split()])
            for member in members:
                self.apply(["add", name, *member.split()])

    def forget_members(self) -> None:
        self._members.clear()

    def build(self) -> tuple[IpSet, ...]:
        return tuple(
            IpSet(name, tuple(self._types[name].partition(":")[2].split(",")), tuple(members))
            for name, members in self._members.items()
        )


def _parse_member(set_type: str, text: str) -> SetMember:
    if set_type == "bitmap:port" and text:
        return SetMember(ports=parse_range(text, "-", 65535))
    if not set_type.endswith(",port"):
        return SetMember(parse_cidr(text))
    address, _, service = text.partition(",")
    protocol, _, ports = service.rpartition(":")
    if protocol not in PROTOCOLS:
        raise UnknownSyntax
    return SetMember(parse_cidr(address), parse_range(ports, "-", 65535), PROTOCOLS[protocol])
