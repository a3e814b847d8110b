"""Read the filters of Adblock Plus, AdGuard and gfwlist that are about a whole host."""

from __future__ import annotations

import re

from meshnet.core.model.packed_domains import BELOW, EXACT, EXCEPTED, IMPORTANT, IMPORTANT_EXCEPTION, LISTED, WHOLE
from meshnet.host.domain_formats.entries import Entries, Unusable, is_normal_name

HOST_FILTER = re.compile(r"(?P<anchor>\|\||\|?(?:https?)?://|\|)?(?P<below>\*?\.)?(?P<host>[^/^|]++)(?P<end>[/^]?\|?)")
COSMETIC = re.compile(r"[^\s#]*+#@?[?$%]{0,2}#[^\s#]")
COMMENT = re.compile(r"\s[#!].*")
NEUTRAL_OPTIONS = frozenset(("", "important", "all"))
RANKS = {(False, False): LISTED, (True, False): EXCEPTED, (False, True): IMPORTANT, (True, True): IMPORTANT_EXCEPTION}
"""By whether a filter is an exception, and whether it is important."""


def add_filter(entries: Entries, line: str, *, is_gfwlist: bool = False) -> None:
    """Add a filter. In gfwlist, a name needs no anchor, and ``.example.org`` stands for the whole site."""
    if line[:2] == "||" and is_normal_name(name := line[2:].removesuffix("^")):
        entries.add(name, WHOLE)
        return
    pattern, _, option_text = COMMENT.sub("", line).rstrip().removeprefix("@@").partition("$")
    options = option_text.lower().split(",")
    parts = HOST_FILTER.fullmatch(pattern)
    if COSMETIC.match(line) or parts is None:
        is_expression = line.removeprefix("@@")[:1] == line[-1] == "/"
        entries.leave_out(Unusable.PARTIAL if is_expression else Unusable.CONTENT, line)
    elif not NEUTRAL_OPTIONS.issuperset(options) or ":" in parts["host"]:
        entries.leave_out(Unusable.CONDITION, line)
    elif scope := _scope(parts, is_gfwlist=is_gfwlist):
        is_exception = line.startswith("@@")
        ranks = scope.replace(LISTED, RANKS[is_exception, "important" in options])
        if entries.add_name(parts["host"], ranks, line) and is_exception:
            entries.count_exception(line)
    else:
        entries.leave_out(Unusable.PARTIAL, line)


def _scope(parts: re.Match[str], *, is_gfwlist: bool) -> str | None:
    """Return the ranks for the host of a filter, or None if it is only a part of a name."""
    if parts["host"].endswith(".") and not parts["end"]:
        return None
    if parts["anchor"] and parts["below"]:
        return BELOW
    if parts["anchor"]:
        return WHOLE if parts["anchor"] == "||" else EXACT
    if "." not in parts["host"] or parts["host"].startswith("-"):
        return None
    if is_gfwlist:
        return WHOLE
    return BELOW if parts["below"] and parts["end"] else None
