"""Read a rule set of sing-box, in its JSON form."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from meshnet.core.model.errors import InvalidValue
from meshnet.core.model.packed_domains import BELOW, EXACT, WHOLE
from meshnet.host.domain_formats.entries import Entries, Unusable
from meshnet.host.list_formats.sing_box import ALTERNATIVES

UNUSABLE = {"domain_keyword": Unusable.PARTIAL, "domain_regex": Unusable.PARTIAL}
EXPECTED = 'use JSON such as {"rules": [{"domain_suffix": ["example.org"]}]}, or one name on each line'


def add_rule_set(entries: Entries, data: bytes) -> None:
    """Raises InvalidValue."""
    try:
        document = json.loads(data)
        _add_rules(entries, document.get("rules") if isinstance(document, dict) else None)
    except json.JSONDecodeError as error:
        raise InvalidValue(f"invalid JSON in line {error.lineno} ({error.msg})", "download the list again") from None
    except (RecursionError, ValueError):
        raise InvalidValue("the JSON is not a rule set of sing-box", EXPECTED) from None


def _add_rules(entries: Entries, rules: object) -> None:
    if not isinstance(rules, list) or not all(isinstance(rule, dict) for rule in rules):
        raise ValueError("expected a list of rules")
    for rule in rules:
        keys = [key for key, value in rule.items() if value and key != "type"]
        if set(keys) == {"mode", "rules"} and rule["mode"] == "or":
            _add_rules(entries, rule["rules"])
        elif ALTERNATIVES.issuperset(keys):
            for key in keys:
                _add_values(entries, key, rule[key])
        else:
            names = [f"{key} {text}" for key in keys if key in ALTERNATIVES for text in _take_texts(rule[key])]
            for entry in names or [json.dumps(rule.get("rules", rule))]:
                entries.leave_out(Unusable.CONDITION, entry)


def _add_values(entries: Entries, key: str, values: object) -> None:
    for text in _take_texts(values):
        if key in UNUSABLE:
            entries.leave_out(UNUSABLE[key], f"{key} {text}")
        elif key == "ip_cidr":
            entries.is_mixed = True
        elif key == "domain":
            entries.add_name(text, EXACT, text)
        else:
            entries.add_name(text.removeprefix("."), BELOW if text[:1] == "." else WHOLE, text)


def _take_texts(values: Any) -> Iterator[str]:
    """Yield a string, or those of a list. The list is emptied meanwhile, which frees its memory."""
    remaining = values if isinstance(values, list) else [values]
    remaining.reverse()
    while remaining:
        if not isinstance(text := remaining.pop(), str):
            raise ValueError("expected a string")
        yield text
