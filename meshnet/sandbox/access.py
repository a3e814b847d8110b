"""Which hosts a sandboxed command may reach: rules for names, addresses and ports."""

from __future__ import annotations

from meshnet.model.cidr import ADDRESS_BITS, LOOPBACK, Cidr, parse_address, parse_cidr
from meshnet.model.errors import InvalidValue, UsageError
from meshnet.model.ports import parse_port_range
from meshnet.model.ranges import merge_ranges
from meshnet.model.text import printable
from meshnet.model.value import value
from meshnet.sandbox.hostname import host_name

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from typing import Literal

    from meshnet.model.cidr import Family
    from meshnet.model.ports import PortRange

MOST_RULES = 10_000

EXAMPLES = "such as example.org, *.example.org:443, 10.0.0.0/8 or [2001:db8::/32]:443"

NO_ALLOW_RULE = "no rule allows it"
OWN_ADDRESS = "the address is this host's own"

MAPPED = Cidr(6, 0xFFFF << 32, 96)
"""IPv4 addresses in the form of IPv6 ones (``::ffff:10.0.0.1``): the kernel connects to them by IPv4."""


@value
class Rule:
    """One entry of a list; ``text`` is what people see of it. ``host`` is a name, ``*.domain``, ``*`` or a block."""

    text: str
    host: str | Cidr
    ports: PortRange | None = None

    def covers(self, port: int | None) -> bool:
        """Whether the rule holds for a port; None means all ports."""
        return self.ports is None or (port is not None and self.ports.covers(port))


@value
class Decision:
    """Whether a host may be reached, by which rule, and at which of its addresses.

    "by address" means that rules for addresses decide, so that the name has to be looked up first.
    """

    answer: Literal["allowed", "refused", "by address"]
    rule: str = ""
    addresses: tuple[str, ...] = ()


@value
class AccessRules:
    """Rules that allow and deny. Deny wins. If ``restricted``, what no rule allows is refused."""

    allow: RuleIndex
    deny: RuleIndex
    restricted: bool

    def check_host(self, host: str, port: int) -> Decision:
        """Decide about a name before it is looked up, or about an address.

        A look-up sends the name out, and a name can hold any data. So a host that no rule can allow is refused here.
        """
        if _address(host) is not None:
            return self.check_addresses((host,), port)
        name = host_name(host)
        if name is None:
            return Decision("refused", "not a host name")
        if denying := self.deny.for_name(name, port):
            return Decision("refused", denying.text)
        allowing = self.allow.for_name(name, port)
        if self.restricted and allowing is None and not self.allow.has_blocks(port):
            return Decision("refused", NO_ALLOW_RULE)
        if self.deny.has_blocks(port) or (self.restricted and allowing is None):
            return Decision("by address")
        return Decision("allowed", allowing.text if allowing else "")

    def may_allow(self, name: str) -> bool:
        """Whether a host of this name could be reached at any port, so that it makes sense to look it up."""
        if self.deny.for_name(name, None):
            return False
        return not self.restricted or self.allow.has_name(name) or self.allow.has_blocks()

    def check_addresses(self, addresses: Sequence[str], port: int, host: str = "") -> Decision:
        """Decide which addresses may be used; ``host`` is the name that they belong to, if it is known.

        The loopback address is never one of them: it would open the services of this host.
        """
        name = host_name(host) or ""
        denying, named = self.deny.for_name(name, port), self.allow.for_name(name, port)
        usable: dict[str, Rule | None] = {}
        for text in () if denying else addresses:
            address = _address(text)
            if address is None or address[1] == 0 or LOOPBACK[address[0]].contains(*address):
                continue  # 0.0.0.0 and :: are this host, too
            refusal = self.deny.for_address(*address, port)
            allowing = named or self.allow.for_address(*address, port)
            if refusal is None and (allowing or not self.restricted):
                usable[text] = allowing
            denying = denying or refusal
        if usable:
            allowing = next(iter(usable.values()))
            return Decision("allowed", allowing.text if allowing else "", tuple(usable))
        unmatched = NO_ALLOW_RULE if self.restricted and not named else OWN_ADDRESS
        return Decision("refused", denying.text if denying else unmatched)


class RuleIndex:
    """Rules by name and by address, so that 10,000 of them take no longer than ten."""

    __slots__ = ("_blocks", "_names", "_ports")

    def __init__(self, rules: Iterable[Rule]) -> None:
        self._names: dict[str, list[Rule]] = {}
        self._blocks: dict[tuple[Family, int], dict[int, list[Rule]]] = {}
        ports = []
        for rule in rules:
            if isinstance(rule.host, str):
                self._names.setdefault(rule.host, []).append(rule)
                continue
            block = rule.host
            by_network = self._blocks.setdefault((block.family, block.prefix), {})
            by_network.setdefault(block.network, []).append(rule)
            ports.append((rule.ports.first, rule.ports.last) if rule.ports else (0, 65535))
        self._ports = merge_ranges(ports)

    def has_blocks(self, port: int | None = None) -> bool:
        """Whether a rule for addresses covers a port, by default any port."""
        return any(port is None or first <= port <= last for first, last in self._ports)

    def is_empty(self) -> bool:
        return not (self._names or self._blocks)

    def has_name(self, name: str) -> bool:
        """Whether a rule matches a name at any port."""
        parts = name.split(".")
        return any(
            rule in self._names for rule in (name, "*", *(f"*.{'.'.join(parts[n:])}" for n in range(1, len(parts))))
        )

    def for_name(self, name: str, port: int | None) -> Rule | None:
        """Return a rule that matches a name: its own first, then those of its domains, then ``*``."""
        if rule := _covering(self._names.get(name), port):
            return rule
        while name:
            _, _, name = name.partition(".")
            if rule := _covering(self._names.get(f"*.{name}" if name else "*"), port):
                return rule
        return None

    def for_address(self, family: Family, address: int, port: int) -> Rule | None:
        """Return a rule that matches an address."""
        for (of_family, prefix), by_network in self._blocks.items():
            shift = ADDRESS_BITS[of_family] - prefix
            if of_family == family and (rule := _covering(by_network.get(address >> shift << shift), port)):
                return rule
        return _covering(self._names.get("*"), port)


def access_rules(
    allow: Sequence[Rule] = (), deny: Sequence[Rule] = (), *, restricted: bool | None = None
) -> AccessRules:
    """Restricted by default if any rule allows something. Errors: UsageError for more than 10,000 rules."""
    if len(allow) + len(deny) > MOST_RULES:
        raise UsageError(f"{len(allow) + len(deny)} rules for hosts; at most {MOST_RULES} are possible")
    return AccessRules(RuleIndex(allow), RuleIndex(deny), bool(allow) if restricted is None else restricted)


def read_rules(text: str, origin: str) -> tuple[Rule, ...]:
    """Return the rules of a list with commas or blanks; ``origin`` is the option or line that it comes from.

    Errors: UsageError with every wrong entry. An empty list is one, because ``--allow ""`` would allow everything.
    """
    rules, problems = [], []
    for entry in text.replace(",", " ").split():
        try:
            rules.append(_read_rule(entry, f"{origin} {entry}"))
        except InvalidValue as error:
            problems.append(f"{origin} {printable(entry)}: {error}")
    if not rules and not problems:
        problems.append(f"{origin}: no host; name at least one, {EXAMPLES}")
    if problems:
        raise UsageError(problems)
    return tuple(rules)


def _read_rule(entry: str, text: str) -> Rule:
    if "://" in entry:
        raise InvalidValue("a URL", f"only the host and a port, {EXAMPLES}")
    host, colon, ports = entry, "", ""
    if entry.startswith("["):
        host, bracket, rest = entry[1:].partition("]")
        colon, ports = rest[:1], rest[1:]
        if not bracket or colon not in ("", ":") or ":" not in host:
            raise InvalidValue("wrong brackets", "an IPv6 address with a port, such as [2001:db8::1]:443")
    elif entry.count(":") == 1:
        host, colon, ports = entry.partition(":")
    return Rule(text, _read_host(host), parse_port_range(ports) if colon else None)


def _read_host(text: str) -> str | Cidr:
    if text == "*":
        return text
    name = host_name(text.removeprefix("*."))
    if name is not None:
        return f"*.{name}" if text.startswith("*.") else name
    if "*" in text:
        raise InvalidValue("* is only possible as the whole first part of a name", EXAMPLES)
    if ":" not in text and text.strip("0123456789./"):
        raise InvalidValue("not a host name", f"letters, digits and hyphens between dots, {EXAMPLES}")
    block = parse_cidr(text)
    if MAPPED.covers(block):
        return Cidr(4, block.network & 0xFFFFFFFF, block.prefix - MAPPED.prefix)
    return block


def _covering(rules: list[Rule] | None, port: int | None) -> Rule | None:
    return next((rule for rule in rules if rule.covers(port)), None) if rules else None


def _address(text: str) -> tuple[Family, int] | None:
    """Return an address as the kernel uses it, or None for other text."""
    try:
        family, address = parse_address(text.partition("%")[0])  # fe80::1%eth0
    except InvalidValue:
        return None
    return (4, address & 0xFFFFFFFF) if MAPPED.contains(family, address) else (family, address)
