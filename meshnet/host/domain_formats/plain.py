"""Read plain names, the lines of a hosts file, and dnsmasq's ``server=`` lines."""

from __future__ import annotations

from functools import lru_cache

from meshnet.core.model.cidr import parse_address
from meshnet.core.model.domains import parse_domain
from meshnet.core.model.errors import InvalidValue
from meshnet.core.model.host_spec import Omission
from meshnet.core.model.packed_domains import BELOW, EXACT, WHOLE, split_pattern
from meshnet.host.domain_formats.entries import Entries, is_normal_name

DNSMASQ_OPTIONS = ("server", "address", "local", "ipset", "nftset")
PARENT_PREFIXES = (".", "+.")
"""Squid and Clash write these before a name that includes those below it."""

OWN_NAMES = frozenset(("localhost", "localhost.localdomain", "local", "broadcasthost", "0.0.0.0"))  # noqa: S104
"""Public hosts files start with these, and with names such as ip6-loopback. They are not part of the list."""

# A shorter list was probably written by hand, for meshnet.
MIN_WILDCARDS = 10
MIN_BARE_NAMES = 20


class PlainLines:
    def __init__(self, entries: Entries) -> None:
        self._entries = entries
        self._bare = self._with_www = self._wildcards = 0

    def add(self, line: str) -> None:
        """Raises InvalidValue."""
        if is_normal_name(line):
            self._count_bare(line)
            self._entries.add(line, EXACT)
            return
        option, equals, value = line.partition("=")
        if equals and option.strip() in DNSMASQ_OPTIONS:
            self._add_dnsmasq(value.strip())
            return
        words = line.partition("#")[0].replace(",", " ").split()
        if len(words) > 1 and _is_address(words[0]):
            for word in words[1:]:
                if word not in OWN_NAMES and not word.startswith("ip6-"):
                    self._add_pattern(word, EXACT)
            return
        if len(words) > 1 and not all("." in word for word in words):  # prose would pass for a list of short names
            raise InvalidValue(f"not a list of names ({line})", "put one name on each line, and comments after #")
        for word in words:
            self._add_word(word)

    def omission(self) -> Omission | None:
        """Return what the list seems to leave unsaid, because its usual readers take an entry for a whole site."""
        most = 0.9 * self._entries.count
        if self._wildcards >= max(most, MIN_WILDCARDS):
            return "parents"
        spells_out_hosts = self._with_www > 0.05 * self._bare
        return "subdomains" if self._bare >= max(most, MIN_BARE_NAMES) and not spells_out_hosts else None

    def _count_bare(self, name: str) -> None:
        self._bare += 1
        self._with_www += name[:4] == "www."

    def _add_word(self, word: str) -> None:
        if word.startswith(PARENT_PREFIXES):
            self._add_pattern(word.partition(".")[2], WHOLE)
        elif word.startswith("*."):
            self._wildcards += 1
            self._add_pattern(word[2:], BELOW)
        else:
            self._count_bare(word.lower())
            self._add_pattern(word, EXACT)

    def _add_dnsmasq(self, value: str) -> None:
        """Add the domains between the slashes of ``/a.example/b.example/192.0.2.1``."""
        parts = value.split("/")
        if parts[0] or len(parts) < 3:
            hint = "remove it, or write server=/example.org/"
            raise InvalidValue(f"this dnsmasq line names no domain ({value})", hint)
        for domain in parts[1:-1]:
            if domain == "#":
                self._add_pattern("*", EXACT)
            else:
                self._add_pattern(domain.lstrip("."), EXACT if domain[:2] == "*." else WHOLE)

    def _add_pattern(self, text: str, ranks: str) -> None:
        if is_normal_name(text):
            self._entries.add(text, ranks)
        elif ranks == EXACT:
            self._entries.add(*split_pattern(parse_domain(text)))
        else:
            parse_domain(text)  # its error is more exact than that of the wildcard
            self._entries.add(split_pattern(parse_domain(f"*.{text}"))[0], ranks)


@lru_cache(16)
def _is_address(word: str) -> bool:
    try:
        parse_address(word.partition("%")[0])
    except InvalidValue:
        return False
    return True
