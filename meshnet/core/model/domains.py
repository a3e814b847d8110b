"""Patterns of host names: ``example.org``, ``*.example.org`` for the names below it, and ``*`` for all."""

from __future__ import annotations

from collections.abc import Iterable

from meshnet.core.model.errors import InvalidValue
from meshnet.core.model.hostname import AMBIGUOUS_CHARS, MAX_NAME_LENGTH, normalise_host_name
from meshnet.core.model.packed_domains import PackedDomains
from meshnet.core.model.ports import parse_port_range
from meshnet.core.model.text import printable


def parse_pattern(text: str) -> str | None:
    """Return the pattern in lower-case ASCII, or None for no name. Raises InvalidValue for a bad wildcard.

    It is also raised for a name with a letter such as ß, whose ASCII form depends on the program.
    """
    if text == "*":
        return text
    name = normalise_host_name(text.removeprefix("*."))
    if name is not None:
        return f"*.{name}" if text.startswith("*.") else name
    if not AMBIGUOUS_CHARS.isdisjoint(text) and (encoded := parse_pattern(_to_punycode(text))):
        message = "invalid host name (programs encode one of its letters in different ways)"
        raise InvalidValue(message, f"replace {printable(text)} with {encoded}, the punycode form that browsers use")
    if "*" in text:
        raise InvalidValue("invalid wildcard", "use * alone or before the first dot, as in *.example.org")
    return None


def _to_punycode(text: str) -> str:
    """Return the ASCII form of a name according to IDNA 2008, which keeps every letter."""
    from unicodedata import normalize

    labels = normalize("NFKC", text[: 2 * MAX_NAME_LENGTH]).lower().replace("\u3002", ".").split(".")
    return ".".join(label if label.isascii() else f"xn--{label.encode('punycode').decode()}" for label in labels)


def parse_domain(text: str) -> str:
    """Return a pattern with an optional ``:PORTS``, as a spec or a list has it. Raises InvalidValue."""
    if "://" in text:
        raise InvalidValue("expected a name, not a URL", "use only the host, such as example.org")
    host, colon, ports = text.partition(":")
    pattern = None if ":" in ports else parse_pattern(host)
    if pattern is not None:
        return f"{pattern}:{parse_port_range(ports)}" if colon else pattern
    if ":" in ports or set(host) <= set("0123456789./"):
        raise InvalidValue(f"expected a name, not an address ({text})", "put addresses in to.cidrs or to.files")
    raise InvalidValue(f"invalid name ({text})", "use a name such as example.org, or *.example.org for those below it")


def covering_patterns(name: str) -> list[str]:
    """Return every pattern that matches a normalised name, the most specific one first."""
    patterns = [name]
    while name:
        name = name.partition(".")[2]
        patterns.append(f"*.{name}" if name else "*")
    return patterns


def with_ports(domains: Iterable[str]) -> Iterable[str]:
    """Return the entries that have the form ``pattern:PORTS``."""
    if isinstance(domains, PackedDomains):
        return domains.with_ports()
    return [domain for domain in domains if ":" in domain]
