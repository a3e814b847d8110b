"""Learn the prefix that an unknown logger or viewer put on every line, from the line that starts the rules."""

from __future__ import annotations

import re

RULES_START = re.compile(
    r"\*(?:raw|mangle|nat|filter|security)[ \t\r│]*+$|Chain \S++ \(policy "
    r"|table (?:ip6?|inet) \S++ \{[ \t\r│]*+(?:# handle \d++)?$"
    r"|(?P<command>-P (?:PREROUTING|INPUT) [A-Z]++[ \t\r│]*+$|\+ (?:ip6?tables|nft) )",
    re.MULTILINE,
)
MAX_PREFIX_LENGTH = 200
MEANINGFUL_PREFIX = re.compile(r"[\s#/;-]*+$|.*(?:[\"'$]|(?<![\w-])(?:ip6?tables[\w-]*+|nft|echo) )")
"""A comment, a line that a diff removes, or part of a command."""
VARYING = re.compile(r"(?P<name>(?<![\w.:-])[A-Za-z_][\w.-]*+)|(?P<number>\d++)|(?P<space>\s++)|.")


def find_first_line(text: str) -> tuple[str, str] | None:
    """Return the first line of the rules as (prefix, rest), or None if there is no such line."""
    start = RULES_START.search(text)
    if start is None:
        return None
    prefix = text[text.rfind("\n", 0, start.start()) + 1 : start.start()]
    if len(prefix) > MAX_PREFIX_LENGTH or MEANINGFUL_PREFIX.match(prefix):
        return None
    if start["command"] and not re.search(r"[\d:|│\]]", prefix):  # may be a shell function
        return None
    return prefix, start[0]


def prefix_pattern(prefix: str) -> re.Pattern[str]:
    """Let times and numbers vary, but not names: lines from another host or container must not be mixed in."""
    parts = []
    for part in VARYING.finditer(prefix.strip()):
        if part["number"]:
            parts.append(r"\d++")
        elif part["space"]:
            parts.append(r"\s*+")
        else:
            parts.append(re.escape(part[0]))
    return re.compile(r"\s*+" + "".join(parts))
