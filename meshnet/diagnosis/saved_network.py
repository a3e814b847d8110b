"""Build the simulator's network from the saved output of ``ip addr``, ``ip route``, ``ip rule`` and ``sysctl``."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import Any

from meshnet.core.model.cidr import ADDRESS_BITS, Cidr, enclosing_cidr, parse_address
from meshnet.core.model.errors import InvalidValue, UnknownSyntax, UsageError
from meshnet.core.model.marks import FULL_MASK, Mark
from meshnet.core.model.observed.network import (
    BRIDGE_SYSCTLS,
    FORWARDING_SYSCTLS,
    LOOPBACK_LINK,
    Address,
    Link,
    NetworkConfig,
)
from meshnet.core.model.routing import ACTIONS, DEFAULT_TABLE, LOCAL_TABLE, MAIN_TABLE, TYPES, PolicyRule, Route
from meshnet.core.model.text import printable
from meshnet.core.model.value import replace
from meshnet.core.rules.parsing import parse_masked, parse_number, parse_range
from meshnet.diagnosis.pod import FAMILIES, PodSettings
from meshnet.diagnosis.subject import LoadedRules, check_size

HINT = "save the output of: ip addr; ip route show table all; ip rule; ip -6 rule; sysctl net"
INTERFACE = re.compile(r"\d+: ([^\s:@]+)(?:@\S+)?: <")
RULE = re.compile(r"\d+:\s+(not )?from ")
ROUTE = re.compile(rf"(({'|'.join(TYPES.values())}) )?(default|\d+\.[\d./]+|[\da-f]*:[\da-f]*:[\da-f:./]*)( |$)")
COLOUR = re.compile(r"\x1b\[[\d;]*[mK]|\ufeff")
SYSCTL = re.compile(r"(net\.\S+) ?= ?(\d)$")
IGNORED = re.compile(r"link/|valid_lft |altname |alias |cache\b|net\.|sysctl: |```|[#$]|.{0,80}[#$]( |$)")
IP_PROTOCOLS = {"icmp": 1, "tcp": 6, "udp": 17, "ipv6-icmp": 58, "sctp": 132}
ROUTE_OPTIONS = frozenset(
    (
        "via", "dev", "table", "proto", "scope", "src", "metric", "pref", "expires", "error", "nhid", "realm", "realms",
        "mtu", "advmss", "window", "rtt", "rttvar", "ssthresh", "cwnd", "initcwnd", "initrwnd", "hoplimit", "features",
        "quickack", "congctl", "rto_min", "reordering", "fastopen_no_cookie",
    )
)  # fmt: skip
ROUTE_FLAGS = ("inet", "inet6", "lock", "onlink", "linkdown", "notify", "offload", "trap", "rt_offload", "rt_trap")
RANGE_SELECTORS = {"uidrange": "uids", "sport": "source_ports", "dport": "ports"}


def with_saved_network(rules: LoadedRules, files: Iterable[tuple[str, str]], settings: PodSettings) -> LoadedRules:
    """Return the rules with the network in ``files``, which are (text, name) pairs. Raises UsageError."""
    if settings.addresses or not settings.policy_route:
        raise UsageError("--address and --no-policy-route cannot be combined with --network", hint="omit them")
    saved = SavedNetwork()
    for text, name in files:
        check_size(text, name)
        for number, line in enumerate(COLOUR.sub("", text).splitlines(), 1):
            try:
                saved.add_line(line.lstrip("> \t").split())
            except (InvalidValue, UnknownSyntax, ValueError, LookupError):
                raise UsageError(f"{name}:{number}: cannot read this line: {printable(line.strip())}", HINT) from None
    for command, is_present in (("ip addr", any(saved.addresses.values())), ("ip route", saved.routes)):
        if not is_present:
            raise UsageError(f"the network files lack the output of `{command}`", HINT)
    notes = []
    if not saved.rule_lists:
        notes.append("assuming the default policy rules; add the output of `ip rule` to --network")
    if not saved.sysctls:
        notes.append("assuming typical sysctls; add the output of `sysctl net` to --network")
    return replace(rules, network=replace(saved.network(settings), sets=rules.sets), notes=(*rules.notes, *notes))


class SavedNetwork:
    def __init__(self) -> None:
        self.addresses: dict[str, list[Address]] = {}
        self.masters: dict[str, str] = {}
        self.routes: list[Route] = []
        self.rule_lists: list[list[PolicyRule]] = []
        self.sysctls: dict[str, int] = {}
        self._tables = {"local": LOCAL_TABLE, "main": MAIN_TABLE, "default": DEFAULT_TABLE}

    def add_line(self, words: list[str]) -> None:
        line = " ".join(words)
        options = dict(pairwise(words))
        if match := INTERFACE.match(line):
            if match[1] in self.addresses:
                raise UsageError(f"the network files list {printable(match[1])} twice", "pass the files of one host")
            self.addresses[match[1]] = []
            self.masters[match[1]] = options.get("master", "")
        elif line.startswith(("inet ", "inet6 ")):
            self.addresses[next(reversed(self.addresses), "")].append(_parse_address(words[1]))
        elif RULE.match(line):
            rule = self._parse_rule(words)
            if not self.rule_lists or rule.priority < self.rule_lists[-1][-1].priority:
                self.rule_lists.append([])
            self.rule_lists[-1].append(rule)
        elif ROUTE.match(line):
            kind, destination, *rest = words if words[0] in TYPES.values() else ("unicast", *words)
            self.routes.append(self.route(kind if _is_simulated(kind, rest) else "undecided", destination, options))
        elif match := SYSCTL.match(line):
            self.sysctls[match[1]] = int(match[2])
        elif line and words[0] != "nexthop" and not IGNORED.match(line):
            raise UnknownSyntax

    def table(self, name: str) -> int:
        """Return a table's number. Names from the host's rt_tables get numbers that no real table has."""
        return int(name) if name.isdecimal() else self._tables.setdefault(name, FULL_MASK + len(self._tables))

    def route(self, kind: str, destination: str, options: dict[str, str]) -> Route:
        gateway = "" if options.get("via") in ("inet", "inet6") else options.get("via", "")
        if gateway:
            family = parse_address(gateway)[0]
        elif "pref" in options:
            family = 6
        else:
            family = 4
        return Route(
            Cidr(family, 0, 0) if destination == "default" else _parse_cidr(destination),
            self.table(options.get("table", "main")),
            protocol=0,
            kind=kind,
            device=options.get("dev", ""),
            gateway=gateway,
            metric=parse_number(options.get("metric", "0")),
            source=parse_address(options["src"])[1] if "src" in options else None,
        )

    def _parse_rule(self, words: list[str]) -> PolicyRule:
        fields = dict(self.rule_fields(word for word in words[1:] if word not in ("[detached]", "[unresolved]")))
        return PolicyRule(4, **{"priority": int(words[0][:-1]), "protocol": 0, "mark": None, "table": 0, **fields})

    def rule_fields(self, words: Iterator[str]) -> Iterator[tuple[str, Any]]:
        for word in words:
            if word == "not":
                yield "inverted", True
            elif word in ACTIONS.values() and word not in ("lookup", "goto"):
                yield "action", word
            else:
                try:
                    yield from self._parse_selector(word, next(words, "")).items()
                except UnknownSyntax:
                    yield "unknown_attributes", (0,)

    def _parse_selector(self, name: str, text: str) -> dict[str, Any]:
        match name:
            case "from" | "to":
                return {"source" if name == "from" else "destination": None if text == "all" else _parse_cidr(text)}
            case "iif" | "oif":
                return {"incoming" if name == "iif" else "outgoing": text}
            case "fwmark":
                number, mask = parse_masked(text)
                return {"mark": Mark(number & mask, mask)}
            case "uidrange" | "sport" | "dport":
                return {RANGE_SELECTORS[name]: parse_range(text, "-", FULL_MASK)}
            case "ipproto":
                return {"ip_protocol": IP_PROTOCOLS.get(text) or parse_number(text.removeprefix("ipproto-"))}
            case "lookup" if text not in ("", "[l3mdev-table]"):
                return {"table": self.table(text)}
            case "goto":
                return {"action": "goto", "goto": parse_number(text)}
            case "suppress_prefixlength":
                return {"suppress_prefix": parse_number(text)}
            case "priority":
                return {"priority": parse_number(text)}
            case "proto" | "protocol" | "realms":
                return {}
        raise UnknownSyntax

    def _policy_rules(self) -> Iterator[PolicyRule]:
        """Yield the rules with their family, which ``ip rule`` doesn't print. Only IPv4 has the default table."""
        for rules in self.rule_lists:
            is_ipv4 = len(self.rule_lists) == 1 or any(rule.table == DEFAULT_TABLE for rule in rules)
            families = (cidr.family for rule in rules for cidr in (rule.source, rule.destination) if cidr)
            family = next(families, 4 if is_ipv4 else 6)
            yield from (replace(rule, family=family) for rule in rules)

    def _link(self, name: str, settings: PodSettings) -> Link:
        def sysctl(key: str) -> int:
            return max(self.sysctls.get(f"net.ipv4.conf.{scope}.{key}", 0) for scope in ("all", name.replace(".", "/")))

        # ip addr doesn't show an interface's type. Without the sysctls, a bridge is assumed to pass the rules.
        is_bridge = bool(self.sysctls) and name in self.masters.values() and not name.startswith(("bond", "team"))
        return Link(
            name,
            tuple(self.addresses[name]),
            bool(sysctl("route_localnet") if settings.route_localnet is None else settings.route_localnet),
            (0, 1, 2)[min(sysctl("rp_filter"), 2)],
            settings.src_valid_mark or bool(sysctl("src_valid_mark")),
            bool(sysctl("accept_local")),
            is_bridge,
            self.masters[name],
            tuple(family for family, key in BRIDGE_SYSCTLS.items() if is_bridge and self.sysctls.get(key)),
        )

    def network(self, settings: PodSettings) -> NetworkConfig:
        rules = tuple(self._policy_rules())
        listed = {(route.family, route.table) for route in self.routes}
        needed = {(rule.family, rule.table) for rule in rules} | {(family, MAIN_TABLE) for family in FAMILIES}
        placeholders = [  # plain `ip route` prints only IPv4's main table
            Route(Cidr(family, 0, 0), table, kind="undecided")
            for family, table in sorted(needed - listed)
            if table not in (0, LOCAL_TABLE, DEFAULT_TABLE) and (family, LOCAL_TABLE) not in listed
        ]
        links = tuple(self._link(name, settings) for name in self.addresses)
        return NetworkConfig(
            links if "lo" in self.addresses else (LOOPBACK_LINK, *links),
            (*self.routes, *placeholders),
            rules,
            forwarding_families=tuple(
                family for family, key in FORWARDING_SYSCTLS.items() if settings.forward and self.sysctls.get(key, 1)
            ),
            assume_default_rules=False,
            assume_subnet_routes=False,
        )


def _is_simulated(kind: str, words: list[str]) -> bool:
    """Return whether a route has only known options. One with several next hops, or cut short, has no device."""
    rest = (word for word in words if word not in ROUTE_FLAGS)
    are_known = all(word in ROUTE_OPTIONS and next(rest, "") for word in rest)
    return are_known and (kind != "unicast" or "dev" in words)


def _parse_address(text: str) -> Address:
    host, _, prefix = text.partition("/")
    family, number = parse_address(host)
    return Address(family, number, parse_number(prefix, ADDRESS_BITS[family]) if prefix else ADDRESS_BITS[family])


def _parse_cidr(text: str) -> Cidr:
    address = _parse_address(text)
    return enclosing_cidr(address.family, address.number, address.prefix)
