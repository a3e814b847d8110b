"""Collect ipsets from the lines of ``ipset save`` or ``ipset list``, and from ipset commands."""

from __future__ import annotations

import re

from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.errors import InvalidValue, UnknownSyntax
from meshnet.core.model.observed.network import IpSet, SetMember
from meshnet.core.rules.parsing import parse_range
from meshnet.simulate.readers.shell.state import Status, is_known

TYPES = ("hash:ip", "hash:net", "hash:ip,port", "hash:net,port", "bitmap:ip", "bitmap:port")
PROTOCOLS = {"": 6, "tcp": 6, "udp": 17, "sctp": 132}
LISTING_FIELDS = ("Type:", "Revision:", "Header:", "Size in memory:", "References:", "Number of entries:", "Members:")
LISTED_MEMBER = re.compile(r"\d|[0-9a-f]{0,4}:[0-9a-f]{0,4}:")
EXIST_FLAGS = frozenset(("-!", "-exist", "--exist"))
IGNORED_FLAGS = (*EXIST_FLAGS, "-q", "-quiet", "-n", "-name", "-t", "-terse")
VERBS = {
    "-N": "create", "n": "create", "-A": "add", "a": "add", "-D": "del", "-F": "flush", "-X": "destroy", "x": "destroy",
    "-W": "swap", "-E": "rename", "-L": "list", "-S": "save", "-T": "test", "-v": "version", "--version": "version",
}  # fmt: skip


class IpSets:
    """The ipsets that a text defines.

    A set with any part that isn't understood is left out, so that rules which use it are undecided.
    """

    def __init__(self) -> None:
        self._types: dict[str, str] = {}
        self._members: dict[str, dict[SetMember, None]] = {}
        self._is_complete = True  # whether it is known which sets exist
        self._used: set[str] = set()

    def apply(self, words: list[str]) -> Status:
        """Follow an ipset command or a line of ``ipset save``, and return its status."""
        may_exist = not EXIST_FLAGS.isdisjoint(words)
        verb, name, argument, *options = [*(word for word in words if word not in IGNORED_FLAGS), "", "", ""]
        verb = VERBS.get(verb, verb)
        if not is_known(verb, name) or verb not in VERBS.values():
            self.forget_members()
            return Status.UNKNOWN
        if not name and verb in ("create", "add", "del", "swap", "rename"):
            return Status.FAILED
        if verb == "create":
            return self._create(name, argument, options, may_exist=may_exist)
        if name and name not in self._types:
            self._members.pop(argument, None)  # the other set of a swap
            return Status.FAILED if self._is_complete else Status.UNKNOWN
        if verb in ("add", "del"):
            return self._change_member(name, argument, options, adds=verb == "add", may_exist=may_exist)
        if verb == "flush":
            flushed_names = self._members.keys() & {name} if name else self._members.keys()
            for flushed in flushed_names:
                self._members[flushed].clear()
        elif verb in ("destroy", "swap", "rename"):
            return self._move(verb, name, argument)
        return Status.UNKNOWN if verb == "test" else Status.OK

    def _create(self, name: str, set_type: str, options: list[str], *, may_exist: bool) -> Status:
        if name in self._types:
            if may_exist:
                return Status.PROBABLY_OK
            return Status.FAILED if self._types[name] else Status.UNKNOWN
        self._types[name] = set_type
        if set_type not in TYPES or not is_known(*options) or {"netmask", "bitmask"} & set(options):
            return Status.PROBABLY_OK
        self._members[name] = {}
        if "inet6" in options:
            self._types[name] += " inet6"
        return Status.OK if self._is_complete else Status.PROBABLY_OK

    def _change_member(self, name: str, text: str, options: list[str], *, adds: bool, may_exist: bool) -> Status:
        members = self._members.get(name)
        set_type, _, family = self._types[name].partition(" ")
        try:
            member = _parse_member(set_type, text)
        except (InvalidValue, UnknownSyntax):
            members = None
        # Only these sets keep a network as one member, and they reject /0.
        is_one_member = set_type == "hash:net" or not re.search("[/-]", text)
        is_unusual = "nomatch" in options or not is_known(*options) or text.endswith("/0")
        if members is None or is_unusual or not (adds or is_one_member):
            self._members.pop(name, None)
            return Status.PROBABLY_OK if adds else Status.UNKNOWN
        if (":" in text.partition(",")[0]) != bool(family):
            del self._members[name]
            return Status.UNKNOWN
        if (member in members) == adds:
            return Status.OK if may_exist else Status.FAILED
        if adds:
            members[member] = None
        elif set_type == "hash:net" or len(members) == 1:
            del members[member]
        else:
            del self._members[name]  # an earlier range may hold the member too
        return Status.OK

    def _move(self, verb: str, name: str, other: str) -> Status:
        names = {name, other} - {""} or set(self._types)
        if verb == "swap" and self._types.get(other) == self._types.get(name) and names <= self._members.keys():
            self._members[name], self._members[other] = self._members[other], self._members[name]
            return Status.OK
        if verb == "destroy" and self._used.isdisjoint(names):
            for destroyed in names:
                del self._types[destroyed]
                self._members.pop(destroyed, None)
            return Status.OK
        for forgotten in names:
            self._members.pop(forgotten, None)
        self._is_complete = False
        return Status.UNKNOWN

    def use(self, name: str) -> bool:
        """Record that a rule refers to a set, and return whether the set is known to exist."""
        self._used.add(name)
        if name not in self._types:  # the rule is rejected, unless the set exists already
            self._types[name] = ""
            self._is_complete = False
        return bool(self._types[name])

    def add_listing(self, name: str, fields: dict[str, str], members: list[str]) -> None:
        self._types.pop(name, None)
        self._members.pop(name, None)
        if fields.get("Number of entries") == str(len(members)):
            self.apply(["create", name, fields["Type"], *fields.get("Header", "").split()])
            for member in members:
                self.apply(["add", name, *member.split()])

    def forget_members(self) -> None:
        self._members.clear()
        self._is_complete = False

    def build(self) -> tuple[IpSet, ...]:
        return tuple(
            IpSet(name, tuple(self._types[name].split()[0].partition(":")[2].split(",")), tuple(members))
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
