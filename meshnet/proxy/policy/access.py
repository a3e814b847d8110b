"""Allow and deny rules that decide which hosts and ports a sandboxed command can reach."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Literal

from meshnet.core.model.captures import Action, Addresses, Destinations
from meshnet.core.model.cidr import ADDRESS_BITS, PRIVATE_CIDRS, Cidr, Family, parse_address, parse_cidr
from meshnet.core.model.decision import Verdict, decide
from meshnet.core.model.domains import covering_patterns, parse_pattern
from meshnet.core.model.errors import InvalidValue, UsageError
from meshnet.core.model.hostname import normalise_host_name
from meshnet.core.model.name_policy import FAMILIES, Address, NameRule, SenderGroup
from meshnet.core.model.own_proxy import SYNTHETIC_CIDRS as SYNTHETIC_CIDRS
from meshnet.core.model.ports import PortRange, parse_port_range
from meshnet.core.model.text import printable

MAX_RULES = 10_000
ANYWHERE = Destinations(remote=FAMILIES)

PRIVATE = "private"
"""The keyword for the private address ranges. A host of that name is written with a final dot."""

EXAMPLES = "such as example.org, *.example.org:443, 10.0.0.0/8 or [2001:db8::/32]:443"

NO_ALLOW_RULE = "no rule allows it"
HOST_LOOPBACK = "the host's localhost is reachable only with --host-port"

IPV4_MAPPED = Cidr(6, 0xFFFF << 32, 96)
"""IPv4-mapped IPv6 addresses, such as ``::ffff:10.0.0.1``. The kernel connects to them over IPv4."""


@dataclass(frozen=True, slots=True)
class Rule:
    """An allow or deny rule. ``host`` is a name, ``*.domain``, ``*`` or a CIDR. Messages show the rule as ``label``."""

    label: str
    host: str | Cidr
    ports: PortRange | None = None
    is_from_keyword: bool = False

    def covers(self, port: int | None) -> bool:
        """Return whether the rule applies to ``port``. Pass None to ask whether it applies to all ports."""
        return self.ports is None or (port is not None and self.ports.covers(port))


@dataclass(frozen=True, slots=True)
class Decision:
    """The result of an access check.

    Attributes:
        verdict: "needs lookup" means that the name must be resolved first, so that CIDR rules can be checked.
        reason: The label of the rule that matched, or another reason for a refusal.
        addresses: The IP addresses that the command may connect to.
    """

    verdict: Literal["allowed", "refused", "needs lookup"]
    reason: str = ""
    addresses: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class AccessRules:
    """Allow and deny rules. Deny takes precedence. With ``default_deny``, hosts that match no rule are refused.

    ``sender`` is their policy. The methods put its decisions in the words of the command line.
    """

    allow: RuleIndex
    deny: RuleIndex
    default_deny: bool
    sender: SenderGroup = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        rest = NameRule(NO_ALLOW_RULE, "reject", ANYWHERE) if self.default_deny else NameRule("", "proxy", ANYWHERE)
        rules = (*_policy_rules(self.deny.rules, "reject"), *_policy_rules(self.allow.rules, "proxy"), rest)
        object.__setattr__(self, "sender", SenderGroup(0, True, rules, is_sandbox=True))

    def check_host(self, host: str, port: int) -> Decision:
        """Check a host name or IP address without doing a DNS lookup.

        Call this before resolving a name. A lookup of SECRET.attacker.example would leak data even if the connection is
        then refused.
        """
        if _parse_ip(host) is not None:
            return self.check_addresses((host,), port)
        name = normalise_host_name(host)
        if name is None:
            return Decision("refused", "invalid host name")
        verdict, rule, *_ = decide(self.sender, name, None, port, "tcp")
        if verdict is Verdict.LOOK_UP:
            return Decision("needs lookup")
        return Decision("refused" if verdict is Verdict.REJECT else "allowed", self._label(rule, name, None, port))

    def check_addresses(self, addresses: Sequence[str], port: int, host: str = "") -> Decision:
        """Decide which of ``addresses`` may be used. ``host`` is the name that resolved to them, if any.

        Loopback addresses are always refused, because they would expose local services outside the sandbox.
        """
        name = normalise_host_name(host)
        usable: dict[str, str] = {}
        refused: dict[str, str] = {}
        for text in addresses:
            if parsed := _parse_ip(text):
                verdict, rule, *_ = decide(self.sender, name, Address(*parsed), port, "tcp")
                (refused if verdict is Verdict.REJECT else usable)[text] = self._label(rule, name, parsed, port)
        if usable:
            return Decision("allowed", next(iter(usable.values())), tuple(usable))
        return Decision("refused", next(iter(refused.values()), NO_ALLOW_RULE))

    def _label(self, rule: NameRule | None, name: str | None, address: tuple[Family, int] | None, port: int) -> str:
        """Return the entry as it was written. One rule of the policy has all entries for its ports."""
        if rule is None:
            return HOST_LOOPBACK
        index = self.deny if rule.action == "reject" else self.allow
        entry = (name and index.match_name(name, port)) or (address and index.match_address(*address, port))
        return entry.label if entry else rule.origin


def _policy_rules(rules: Iterable[Rule], action: Action) -> Iterator[NameRule]:
    """Yield a rule for each range of ports."""
    by_ports: dict[PortRange | None, list[str | Cidr]] = {}
    for rule in rules:
        by_ports.setdefault(rule.ports, []).append(rule.host)
    for ports, hosts in by_ports.items():
        names = frozenset(host for host in hosts if isinstance(host, str))
        listed = Destinations(Addresses.of(host for host in hosts if isinstance(host, Cidr)))
        ranges = ((ports.first, ports.last),) if ports else None
        yield NameRule("", action, ANYWHERE if "*" in names else listed, names, ports=ranges)


class RuleIndex:
    """Rules indexed by name and by CIDR, to find the one that a message should name."""

    __slots__ = ("_cidrs", "_names", "rules")

    def __init__(self, rules: Iterable[Rule]) -> None:
        self._names: dict[str, list[Rule]] = {}
        # {(family, prefix length): {network address: rules}}
        self._cidrs: dict[tuple[Family, int], dict[int, list[Rule]]] = {}
        self.rules = tuple(rules)
        for rule in self.rules:
            if isinstance(rule.host, str):
                self._names.setdefault(rule.host, []).append(rule)
                continue
            cidr = rule.host
            by_network = self._cidrs.setdefault((cidr.family, cidr.prefix), {})
            by_network.setdefault(cidr.network, []).append(rule)

    def is_empty(self) -> bool:
        return not (self._names or self._cidrs)

    def match_name(self, name: str, port: int | None) -> Rule | None:
        """Return the most specific matching rule (exact name, then ``*.domain``, then ``*``), or None."""
        for pattern in covering_patterns(name):
            if rule := _first_rule_for_port(self._names.get(pattern), port):
                return rule
        return None

    def match_address(self, family: Family, address: int, port: int) -> Rule | None:
        """Return a CIDR rule or ``*`` rule that matches the address and port, or None."""
        for (rule_family, prefix), by_network in self._cidrs.items():
            host_bits = ADDRESS_BITS[rule_family] - prefix
            network = address >> host_bits << host_bits  # clear the host bits
            if rule_family == family and (rule := _first_rule_for_port(by_network.get(network), port)):
                return rule
        return _first_rule_for_port(self._names.get("*"), port)


def build_access_rules(
    allow: Sequence[Rule] = (), deny: Sequence[Rule] = (), *, default_deny: bool | None = None
) -> AccessRules:
    """Index the allow and deny rules for fast lookup.

    ``default_deny`` refuses hosts that match no rule. If omitted, it is enabled when there are allow rules.
    Raises UsageError if there are more than ``MAX_RULES`` rules.
    """
    if len(allow) + len(deny) > MAX_RULES:
        raise UsageError(
            f"too many allow and deny rules: {len(allow) + len(deny)} (the limit is {MAX_RULES})",
            hint="combine hosts into *.domain patterns or CIDRs",
        )
    return AccessRules(RuleIndex(allow), RuleIndex(deny), bool(allow) if default_deny is None else default_deny)


def parse_rules(text: str, origin: str) -> tuple[Rule, ...]:
    """Parse a list of hosts separated by commas or spaces. ``origin``, such as "--allow", is a prefix for messages.

    Raises UsageError listing every invalid entry. An empty list is also an error: ``--allow ""`` would create no
    allow rules, and a sandbox without allow rules can reach every host.
    """
    rules = []
    problems = []
    for entry in text.replace(",", " ").split():
        try:
            rules += _parse_entry(entry, f"{origin} {entry}")
        except InvalidValue as error:
            problems.append(f"{origin} {printable(entry)}: {error}")
    if not rules and not problems:
        problems.append(f"{origin}: expected at least one host, {EXAMPLES}")
    if problems:
        raise UsageError(problems)
    return tuple(rules)


def _parse_entry(entry: str, label: str) -> list[Rule]:
    """Parse a ``HOST[:PORTS]`` entry into rules that messages will show as ``label``."""
    if "://" in entry:
        raise InvalidValue("expected a host, not a URL", f"use HOST or HOST:PORT, {EXAMPLES}")
    host = entry
    colon = ""
    ports = ""
    if entry.startswith("["):
        host, bracket, rest = entry[1:].partition("]")
        colon, ports = rest[:1], rest[1:]
        if not bracket or colon not in ("", ":") or ":" not in host:
            raise InvalidValue(
                "invalid use of brackets", "put them only around an IPv6 address, such as [2001:db8::1]:443"
            )
    elif entry.count(":") == 1:
        host, colon, ports = entry.partition(":")
    is_keyword = host.lower() == PRIVATE
    hosts = PRIVATE_CIDRS if is_keyword else [_parse_host(host)]
    port_range = parse_port_range(ports) if colon else None
    return [Rule(label, name_or_cidr, port_range, is_keyword) for name_or_cidr in hosts]


def _parse_host(text: str) -> str | Cidr:
    """Parse a host name, wildcard, IP address or CIDR. Raises InvalidValue if it is none of these."""
    if pattern := parse_pattern(text):
        return pattern
    looks_like_address = ":" in text or set(text) <= set("0123456789./")
    if not looks_like_address:
        raise InvalidValue("invalid host name", f"use a name, IP address or CIDR, {EXAMPLES}")
    cidr = parse_cidr(text)
    if IPV4_MAPPED.covers(cidr):
        return Cidr(4, cidr.network & 0xFFFFFFFF, cidr.prefix - IPV4_MAPPED.prefix)
    return cidr


def _first_rule_for_port(rules: list[Rule] | None, port: int | None) -> Rule | None:
    return next((rule for rule in rules if rule.covers(port)), None) if rules else None


def _parse_ip(text: str) -> tuple[Family, int] | None:
    """Return (family, address), converting IPv4-mapped addresses to IPv4. Return None if it is not an IP address."""
    try:
        family, address = parse_address(text.partition("%")[0])  # drop the zone, as in fe80::1%eth0
    except InvalidValue:
        return None
    return (4, address & 0xFFFFFFFF) if IPV4_MAPPED.contains(family, address) else (family, address)
