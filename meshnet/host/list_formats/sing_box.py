"""Check that the addresses in a rule set of sing-box are plain destinations, which no other condition narrows."""

from __future__ import annotations

from collections.abc import Iterable

from meshnet.core.model.errors import InvalidValue
from meshnet.core.model.text import printable

NAME_KEYS = frozenset(("domain", "domain_suffix", "domain_keyword", "domain_regex"))
ALTERNATIVES = NAME_KEYS | {"ip_cidr"}
"""A rule matches if one of these does. Every other key narrows or inverts it."""


def require_plain_rule(members: Iterable[tuple[str, object]]) -> None:
    """Raise InvalidValue unless a rule only lists destinations, or joins other rules with "or"."""
    for key, value in members:
        is_structure = key in ("type", "rules") or (key, value) == ("mode", "or")
        if value and not is_structure and key not in ALTERNATIVES:
            condition = 'a logical "and"' if key == "mode" else f"the key {printable(key)}"
            hint = "remove that rule from the file, and write it as a rule of the spec"
            raise InvalidValue(f"a rule has {condition}, which a list of addresses can't express", hint)
