"""Which rules iptables and the kernel accept, and when two rules are the same to ``-C`` and ``-D``."""

from __future__ import annotations

import re
from functools import lru_cache

from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import RuleSyntaxError
from meshnet.core.model.text import split_tokens
from meshnet.core.rules.extensions.history import History
from meshnet.core.rules.iptables.clauses import Clause, group_options
from meshnet.core.rules.iptables.iptables_rule import parse_rule
from meshnet.core.rules.iptables.vocabulary import options_of
from meshnet.core.rules.match import Match
from meshnet.core.rules.parsing import Option
from meshnet.core.rules.ruleset import Rule
from meshnet.simulate.readers.shell.state import CommandFailed

ALL_HOOKS = frozenset(("PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING"))
_HOOKS = {
    "DNAT REDIRECT": "PREROUTING OUTPUT",
    "SNAT": "POSTROUTING INPUT",
    "MASQUERADE": "POSTROUTING",
    "TPROXY rpfilter": "PREROUTING",
    "REJECT": "INPUT FORWARD OUTPUT",
    "owner": "OUTPUT POSTROUTING",
    "socket": "PREROUTING INPUT",
    "mac": "PREROUTING INPUT FORWARD",
    "cgroup": "INPUT OUTPUT POSTROUTING",
    "SYNPROXY": "INPUT FORWARD",
    "--clamp-mss-to-pmtu CLASSIFY": "FORWARD OUTPUT POSTROUTING",
}
HOOKS = {name: frozenset(hooks.split()) for names, hooks in _HOOKS.items() for name in names.split()}
_TABLES = {
    "DNAT SNAT REDIRECT MASQUERADE NETMAP": "nat",
    "TPROXY TTL HL TOS DSCP CHECKSUM ECN": "mangle",
    "CT NOTRACK": "raw",
    "REJECT": "filter",
    "rpfilter": "raw mangle",
    "DROP": "raw mangle filter security",
}
TABLES = {name: tables.split() for names, tables in _TABLES.items() for name in names.split()}
PORT_PROTOCOLS = ("tcp", "udp", "sctp", "dccp", "udplite")
PROTOCOLS = {
    "tcp": ("tcp",), "udp": ("udp",), "icmp": ("icmp",), "icmp6": ("icmpv6",), "multiport": PORT_PROTOCOLS,
    "TPROXY": ("tcp", "udp"), "TCPMSS": ("tcp",), "--to-ports": (*PORT_PROTOCOLS, "icmp"),
}  # fmt: skip
PROTOCOL_NAMES = {"6": "tcp", "17": "udp", "1": "icmp", "58": "icmpv6", "ipv6-icmp": "icmpv6", "icmp6": "icmpv6"}
NEED_OPTIONS = frozenset((
    "multiport", "state", "conntrack", "owner", "mark", "connmark", "comment", "set", "addrtype", "mac", "iprange",
    "DNAT", "SNAT", "MARK", "CONNMARK", "TPROXY", "TCPMSS",
))  # fmt: skip
PORT_OPTION = re.compile(r"--(?:[sd]ports?|(?:source|destination|to|on)-ports?|ports)")
MULTIPORT_OPTIONS = options_of("-m", "multiport") or {}
VALID_VALUES = {
    "--reject-with": re.compile(
        r"(?:icmp6?-)?(?:net|host|port|proto|adm|addr|no-route|policy|reject)[a-z-]*|tcp-re?se?t"
    ),
    "--log-level": re.compile(r"[0-7]|emerg|panic|alert|crit|err(?:or)?|warn(?:ing)?|notice|info|debug", re.IGNORECASE),
}
ENDPOINT_WITH_PORT = re.compile(r"(?:[0-9.-]*+|\[.*\]):[0-9]")
EXACTLY_PARSED = ("tcp", "udp", "icmp", "icmp6", "state", "conntrack", "mark", "connmark", "owner")
MAX_INTERFACE_LENGTH = 15
MAX_PORTS = 15


@lru_cache(maxsize=256)
def _grouped(text: str) -> tuple[list[Option], list[Clause]]:
    return group_options(split_tokens(text))


def _features(text: str) -> list[str]:
    """Return the names of a rule's matches, target and long options."""
    clauses = _grouped(text)[1]
    names = [clause.name for clause in clauses if clause.flag != "-p"]
    return names + [option.name for clause in clauses for option in clause.options]


def allowed_hooks(rule: Rule) -> frozenset[str]:
    """Return the built-in chains from which a rule may be reachable."""
    if not any(name in rule.text for name in HOOKS):
        return ALL_HOOKS
    return ALL_HOOKS.intersection(*(HOOKS[name] for name in _features(rule.text) if name in HOOKS))


def check_rule(text: str, table: str, chain: str) -> None:
    """Raise CommandFailed if the rule doesn't fit its place, and RuleSyntaxError if it is malformed."""
    options, clauses = _grouped(text)
    names = [option.name for option in options]
    if repeated := next((name for name in names if names.count(name) > 1), ""):
        raise RuleSyntaxError(f"iptables takes {repeated} only once")
    for option in (*options, *(option for clause in clauses for option in clause.options)):
        _check_option(option)
    for clause in clauses:
        _check_clause(clause)
    _check_protocol(text)
    for name, chains in (("-i", ("OUTPUT", "POSTROUTING")), ("-o", ("PREROUTING", "INPUT"))):
        if name in names and chain in chains:
            raise CommandFailed(f"{name} doesn't work in {chain}")
    for name in _features(text):
        if table not in TABLES.get(name, (table,)):
            raise CommandFailed(f"{name} doesn't work in the {table} table")


def _check_option(option: Option) -> None:
    text = " ".join(option.values)
    if option.name in ("-i", "-o") and not 0 < len(text) <= MAX_INTERFACE_LENGTH:
        raise RuleSyntaxError(f"invalid interface name after {option.name}")
    if "" in option.values and option.name != "--comment":
        raise RuleSyntaxError(f"missing value for {option.name}")
    if option.name in VALID_VALUES and not VALID_VALUES[option.name].fullmatch(text):
        raise RuleSyntaxError(f"invalid value for {option.name}: {text[:80]}")
    if PORT_OPTION.fullmatch(option.name):
        ports = re.split("[,:]", text)
        if any(int(first) > int(last) for first, last in re.findall(r"\b([0-9]{1,5}):([0-9]{1,5})\b", text)):
            raise RuleSyntaxError(f"invalid range in {text[:80]}: the first port is larger than the last")
        is_list = "," in text and option.name not in MULTIPORT_OPTIONS
        is_too_large = any(port.isdecimal() and (len(port) > 5 or int(port) > 65535) for port in ports)
        if len(option.values) != 1 or is_list or is_too_large or len(ports) > MAX_PORTS:
            raise RuleSyntaxError(f"invalid value for {option.name}: {text[:80]}")


def _check_clause(clause: Clause) -> None:
    names = [option.name for option in clause.options]
    if clause.name in NEED_OPTIONS and not names:
        raise RuleSyntaxError(f"missing option for {clause.name}")
    if len(set(names)) < len(names):
        raise RuleSyntaxError(f"an option of {clause.name} appears twice")
    if options_of(clause.flag, clause.name) is None:
        return
    for option in clause.options:
        if option.name not in clause.known_options:
            raise RuleSyntaxError(f"unknown option {option.name[:40]} for {clause.name[:40]}")
        if not option.values and clause.known_options[option.name] != "flag":
            raise RuleSyntaxError(f"missing value for {option.name}")


def _check_protocol(text: str) -> None:
    options, clauses = _grouped(text)
    protocol = next((option.value.lower() for option in options if option.name == "-p" and not option.negated), "")
    protocol = PROTOCOL_NAMES.get(protocol, protocol)
    needs = {name: PROTOCOLS[name] for name in _features(text) if name in PROTOCOLS}
    for option in (option for clause in clauses for option in clause.options):
        if option.name == "--reject-with" and option.values in (("tcp-reset",), ("tcp-rst",)):
            needs["tcp-reset"] = ("tcp",)
        if option.name.startswith("--to") and ENDPOINT_WITH_PORT.match("".join(option.values)):
            needs["a port"] = PROTOCOLS["--to-ports"]
    for name, protocols in needs.items():
        if protocol not in protocols:
            raise RuleSyntaxError(f"{name} needs -p {' or -p '.join(protocols[:2])}")


def is_stock(text: str) -> bool:
    """Return whether the rule uses only matches that come with iptables."""
    return not any(clause.is_unknown_match for clause in _grouped(text)[1])


def is_same_rule(rule: Rule, other: Rule, family: Family) -> bool:
    """Raises RuleSyntaxError for rules that mean the same, but that iptables may store differently."""
    if rule.target != other.target or rule.comment != other.comment:
        return False
    differences = ({*rule.matches} ^ {*other.matches}) - _wildcards(family)
    if differences and not _may_be_one_limit(differences):
        return False
    spellings = _spelling(rule), _spelling(other)
    prefixes = [
        [option for _, options in spelling for option in options if "prefix" in option[0]] for spelling in spellings
    ]
    if prefixes[0] != prefixes[1]:
        return False
    if spellings[0] != spellings[1]:
        raise RuleSyntaxError(
            f"cannot tell whether iptables takes this for the rule in line {rule.line}; spell both alike"
        )
    return True


def _may_be_one_limit(matches: set[Match]) -> bool:
    """Return whether two matches may be spellings of one limit, such as 5/m and 5/minute."""
    numbers = [re.findall("[0-9]++", " ".join(match.tokens)) for match in matches if isinstance(match, History)]
    return len(matches) == len(numbers) == 2 and numbers[0][:1] == numbers[1][:1] != []


@lru_cache
def _wildcards(family: Family) -> frozenset[Match]:
    everything = "0.0.0.0/0" if family == 4 else "::/0"
    return frozenset(parse_rule(f"-s {everything} -d {everything} -p all", family).matches)


def _spelling(rule: Rule) -> list[tuple[str, list[tuple[str, ...]]]]:
    """Return the rule's extensions in order, with the options that the parsed rule doesn't represent exactly."""
    spelling = []
    for clause in sorted(_grouped(rule.text)[1], key=lambda clause: clause.flag in ("-j", "-g")):
        is_target = clause.flag in ("-j", "-g")
        if clause.options or clause.flag != "-p":
            name = PROTOCOL_NAMES.get(clause.name, clause.name).lower().replace("icmpv6", "icmp6")
            is_exact = not rule.target.is_passive or "MARK" in clause.name if is_target else name in EXACTLY_PARSED
            spelling.append((name, [] if is_exact else sorted(tuple(option.tokens()) for option in clause.options)))
    return spelling
