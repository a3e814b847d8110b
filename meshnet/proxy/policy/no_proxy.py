"""Read the value of ``--direct``, which has the patterns of ``--allow`` or is a copy of ``NO_PROXY``.

The two differ on ``example.org``, which in ``NO_PROXY`` includes its subdomains. That would send more traffic past the
proxy, so it holds only in a list that names localhost. ``NO_PROXY`` nearly always does, and other lists needn't.
"""

from __future__ import annotations

import contextlib
import ipaddress
import re
from dataclasses import replace

from meshnet.core.model.errors import UsageError
from meshnet.core.model.hostname import normalise_host_name
from meshnet.proxy.dns.host_files import host_files
from meshnet.proxy.policy.access import Rule, parse_rules
from meshnet.proxy.policy.rule_warnings import is_localhost

ORIGIN = "--direct"
SOCKET_PREFIXES = ("/", "unix:")
LEADING_DOT = re.compile(r"\.(\w.*)")
ADDRESS_WILDCARD = re.compile(r"((?:[0-9]{1,3}\.){1,3})\*(?:\.\*){0,2}")
SHORT_CIDR = re.compile(r"([0-9]{1,3}(?:\.[0-9]{1,3}){0,2})(/[0-9]+)")


def parse_direct(text: str) -> list[Rule]:
    """Return the entries, without ``skipped_entries`` and localhost, which is never intercepted. Raises UsageError."""
    skipped = skipped_entries(text)
    listed = _parse([entry for entry in _entries(text) if entry not in skipped])
    rules = [rule for rule in listed if not is_localhost(rule)]
    if len(rules) < len(listed):
        rules += [replace(rule, host=f"*.{rule.host}") for rule in rules if is_exact_name(rule)]
    return rules


def skipped_entries(text: str) -> list[str]:
    """Return the entries that other programs understand, such as a socket's path. Skipping them opens nothing.

    A list without any usable entry is more likely a mistake, so there only a socket is skipped.
    """
    entries = _entries(text)
    unusable = [entry for entry in entries if not _is_usable(entry)]
    if len(unusable) < len(entries):
        return unusable
    return [entry for entry in unusable if entry.startswith(SOCKET_PREFIXES)]


def _entries(text: str) -> list[str]:
    """Split a list. Windows separates with semicolons and Java with bars, and an env file may keep its quotes."""
    return re.findall(r"""[^\s,;|"']+""", text)


def _is_usable(entry: str) -> bool:
    try:
        _parse([entry])
    except UsageError:
        return False
    return True


def _parse(entries: list[str]) -> tuple[Rule, ...]:
    patterns = [pattern for entry in entries for pattern in _as_patterns(entry)]
    return parse_rules(" ".join(patterns), ORIGIN) if patterns else ()


def full_names(text: str) -> list[Rule]:
    """Return the short entries, such as ``git``, in each of this host's search domains. Clients ask for those."""
    rules = []
    for entry in filter(_is_usable, _entries(text)):
        host = entry.partition(":")[0]
        name = normalise_host_name(host)
        if name is None or host.endswith("."):
            continue
        candidates = host_files().candidates(name)
        is_short = "." not in name or candidates[0] != name
        if is_short:
            for rule in filter(is_exact_name, parse_direct(entry)):
                rules += [replace(rule, host=longer) for longer in candidates if longer != name]
    return rules


def is_exact_name(rule: Rule) -> bool:
    return isinstance(rule.host, str) and not rule.host.startswith("*")


def _as_patterns(entry: str) -> list[str]:
    """Return an entry, such as ``.example.org`` or ``192.168.*``, in the syntax of ``--allow``."""
    if domain := LEADING_DOT.fullmatch(entry):
        name, colon, ports = domain[1].partition(":")
        return [f"{name.removesuffix('.')}.{colon}{ports}", f"*{entry}"]  # with a final dot, it is never a keyword
    if wildcard := ADDRESS_WILDCARD.fullmatch(entry):
        octets = wildcard[1].count(".")
        zeros = ".".join("0" * (4 - octets))
        return [f"{wildcard[1]}{zeros}/{8 * octets}"]
    return [_as_network(entry)]


def _as_network(entry: str) -> str:
    """Return ``169.254/16`` or ``192.168.49.1/24`` as a network's address, and any other entry unchanged."""
    text = entry
    if short := SHORT_CIDR.fullmatch(entry):
        text = short[1] + ".0" * (3 - short[1].count(".")) + short[2]
    if "/" in text:
        with contextlib.suppress(ValueError):
            return str(ipaddress.ip_network(text, strict=False))
    return entry
