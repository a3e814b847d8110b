"""Read the addresses in JSON, such as the ranges that cloud providers publish. Each names its keys differently."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from itertools import permutations
from typing import TypeGuard

from meshnet.core.model.errors import InvalidValue
from meshnet.core.model.text import printable
from meshnet.host.list_formats.entries import ADDRESS, ENTRY, Entries
from meshnet.host.list_formats.rows import names_range
from meshnet.host.list_formats.sing_box import NAME_KEYS, require_plain_rule

CONVERT = "extract the addresses with jq, one on each line"
OTHER_MEANING = re.compile(r"invert|source_|src_|exclu|except", re.IGNORECASE)
"""Keys that make addresses something else than destinations, as in a rule set of sing-box."""

WHITESPACE = re.compile(r"\s*")


class _Object(tuple[tuple[str, object], ...]):
    """The members of an object, including those with a repeated key."""

    __slots__ = ()


def add_json(text: str, entries: Entries) -> None:
    """Add every address in one or more JSON documents. Raises InvalidValue."""
    try:
        documents = list(_documents(text))
        for document in documents:
            if _is_rule_set(document):
                _add_rules(dict(document)["rules"], entries)
            else:
                _add(document, entries, is_in_list=len(documents) > 1)
    except json.JSONDecodeError as error:
        message = f"invalid JSON in line {error.lineno} ({error.msg})"
        raise InvalidValue(message, "download the list again") from None
    except RecursionError:
        raise InvalidValue("the JSON is nested too deeply", CONVERT) from None
    if not entries.count and documents != [[]]:
        raise InvalidValue("the JSON has no addresses", "check that the download succeeded")


def _documents(text: str) -> Iterator[object]:
    decoder = json.JSONDecoder(object_pairs_hook=_Object, parse_int=float)
    position = 0
    while (space := WHITESPACE.match(text, position)) and space.end() < len(text):
        document, position = decoder.raw_decode(text, space.end())
        yield document


def _is_rule_set(document: object) -> TypeGuard[_Object]:
    """Return whether a document is a rule set of sing-box with addresses."""
    if not isinstance(document, _Object):
        return False
    return sorted(key for key, _ in document) in (["rules"], ["rules", "version"]) and _has_ip_cidr(document)


def _has_ip_cidr(rule: object) -> bool:
    members = dict(rule) if isinstance(rule, _Object) else {}
    rules = members.get("rules")
    return "ip_cidr" in members or (isinstance(rules, list) and any(map(_has_ip_cidr, rules)))


def _as_list(value: object) -> list[object]:
    """Return a value as a list. sing-box writes a single item without brackets."""
    return value if isinstance(value, list) else [value]


def _add_rules(rules: object, entries: Entries) -> None:
    for rule in _as_list(rules):
        if not isinstance(rule, _Object):
            raise InvalidValue("a rule of the rule set is not an object", "download the list again")
        _add_rule(rule, entries)


def _add_rule(rule: _Object, entries: Entries) -> None:
    require_plain_rule(rule)
    for key, value in rule:
        if not value:
            continue
        if key == "rules":
            _add_rules(value, entries)
        elif key == "ip_cidr":
            for text in _as_list(value):
                entries.add(str(text).strip())
        elif key in NAME_KEYS:
            entries.is_mixed = True


def _add(value: object, entries: Entries, *, is_in_list: bool) -> None:
    if isinstance(value, str) and ENTRY.fullmatch(value.strip()):
        entries.add(value.strip())
    elif isinstance(value, list):
        count = entries.count
        for item in value:
            _add(item, entries, is_in_list=True)
        texts = (item for item in value if isinstance(item, str) and not ENTRY.fullmatch(item.strip()))
        if entries.count > count and (other := next(texts, None)) is not None:
            raise InvalidValue(f"not a CIDR ({printable(other)})", CONVERT)
    elif isinstance(value, _Object):
        _add_object(value, entries, is_in_list=is_in_list)


def _add_object(members: _Object, entries: Entries, *, is_in_list: bool) -> None:
    if any(key == "ip_cidr" for key, _ in members) or ("type", "logical") in members:
        _add_rule(members, entries)
        return
    singles = [(key, value) for key, value in members if isinstance(value, str) and ADDRESS.fullmatch(value)]
    for key, value in members:
        count = entries.count
        if not (isinstance(value, str) and ADDRESS.fullmatch(value)):
            _add(value, entries, is_in_list=is_in_list)
        is_condition = value is True or entries.count > count
        if is_condition and OTHER_MEANING.match(key):
            raise InvalidValue(f"the key {printable(key)} is not a list of destination addresses", CONVERT)
    if len(singles) == 2:
        for (first_key, first), (last_key, last) in permutations(singles):
            if names_range(first_key, last_key):
                entries.add_range(first, last)
                return
    # Outside a list, an address may be a version, or the client's own in an error message.
    if len(singles) > is_in_list or any(OTHER_MEANING.match(key) for key, _ in singles):
        raise InvalidValue(f"cannot tell whether {printable(singles[-1][0])} is an entry ({singles[-1][1]})", CONVERT)
    for _, address in singles:
        entries.add(address)
