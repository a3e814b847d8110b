"""Translate the JSON of ``nft -j`` to nft commands. A rule with a part that isn't known here is undecided."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

from meshnet.core.model.errors import RuleSyntaxError
from meshnet.core.rules.nftables.hooks import DEVICE_HOOKS, UNKNOWN_DEVICE

WORD = re.compile(r"[\w@.:/*+-]+")
INTERFACE_KEYS = ("iif", "oif", "iifname", "oifname")
OPERATORS = ("&", "|", "^", "<<", ">>")
NAT = ("dnat", "snat", "redirect", "masquerade", "tproxy")
MAP_UPDATE = re.compile(r"(?:add|update|delete) @[\w./-]+ \{ [\w .:/&-]+ \}")
"""nft 1.0.6 has no JSON for this statement, and prints its text instead."""

PLAIN_ELEMENT_KEYS = frozenset(("val", "timeout", "expires", "comment", "counter"))
VERBS = ("add", "create", "insert", "replace", "delete", "destroy", "flush", "rename")


def to_commands(document: Any) -> list[str]:
    try:
        return [command for entry in document["nftables"] for command in _commands(entry, "add")]
    except (KeyError, IndexError, TypeError, ValueError, AttributeError, RecursionError):
        raise RuleSyntaxError("the JSON doesn't have the structure that nft -j prints") from None


def _commands(entry: Any, verb: str) -> Iterator[str]:
    ((kind, body),) = entry.items()
    if kind in VERBS:
        yield from _commands(body, kind)
    elif kind == "ruleset":
        yield f"{verb} ruleset {_word(body['family']) if body else ''}"
    elif kind == "table":
        flags = f" {{ flags {_expression(body['flags'])}; }}" if body.get("flags") else ""
        yield f"{verb} table {_word(body['family'])} {_word(body['name'])}{flags}"
    elif kind in ("chain", "rule", "set", "map", "element"):
        name_key = "chain" if kind == "rule" else "name"
        path = " ".join(_word(body[key]) for key in ("family", "table", name_key))
        yield f"{verb} {kind} {path} {_definition(kind, body)}"


def _definition(kind: str, body: Any) -> str:
    if kind == "rule":
        position = f"index {int(body['index'])} " if "index" in body else ""
        comment = f" comment {_quote(body['comment'])}" if "comment" in body else ""
        return position + (" ".join(map(_statement, body["expr"])) or "continue") + comment
    if kind == "chain":
        if "hook" not in body:
            return ""
        names = ", ".join(map(_quote, _as_list(body.get("dev") or UNKNOWN_DEVICE)))
        device = f" devices = {{ {names} }}" if body["hook"] in DEVICE_HOOKS else ""
        hook = f"type {_word(body['type'])} hook {_word(body['hook'])}{device} priority {int(body['prio'])}"
        return f"{{ {hook}; policy {_word(body.get('policy', 'accept'))}; }}"
    elements = _expression({"set": body.get("elem", [])}, body.get("type") == "ifname")
    if kind == "element":
        return elements
    types = " : ".join(_expression({"concat": _as_list(body[key])}) for key in ("type", "map") if key in body)
    flags = f"flags {_expression(body['flags'])}; " if body.get("flags") else ""
    return f"{{ type {types}; {flags}{f'elements = {elements}' if body.get('elem') else ''} }}"


def _statement(statement: Any) -> str:
    if isinstance(statement, str):
        return statement if MAP_UPDATE.fullmatch(statement) else f"{_unsupported('statement', statement)} set"
    ((kind, body),) = statement.items()
    match kind, body:
        case "match", {"left": left, "right": right, "op": "==" | "!=" | "in" | "<" | ">" | "<=" | ">=" as operator}:
            return _comparison(_expression(left), operator, right)
        case "match", {"left": left, "right": right, "op": "!"}:
            return f"{_expression(left)} ! {_expression(right)}"
        case "counter", {"map": _}:
            return _unsupported(kind, body)
        case ("counter" | "log", _) | (_, None):
            return _word(kind)
        case "mangle", {"key": key, "value": value}:
            return f"{_expression(key)} set {_expression(value)}"
        case "ct helper", str():
            return f"ct helper set {_quote(body)}"
        case "reject", {"type": "tcp reset"}:
            return "reject with tcp reset"
        case "reject", {"type": protocol, "expr": code}:
            return f"reject with {_word(protocol)} {_word(code)}"
        case "xt", {"type": role, "name": name}:
            return f"xt {_word(role)} {_quote(name)}"
        case _ if kind in NAT and body.keys() <= {"family", "addr", "port", "flags"}:
            return _nat(kind, {key: _expression(value) for key, value in body.items()})
    return _expression(statement) if kind in ("jump", "goto", "vmap") else _stateful_statement(kind, body)


def _comparison(key: str, operator: str, right: Any) -> str:
    # For flags, "==" is an exact comparison, and no operator is a test for any of them.
    is_exact = key in ("tcp flags", "ct status") and not (isinstance(right, dict) and "set" in right)
    is_implied = operator == "in" or (operator == "==" and not is_exact and " & " not in key)
    value = _expression(right, key in INTERFACE_KEYS)
    if isinstance(right, list) and not is_implied and "flags" in key:
        value = value.replace(",", " | ")
    return f"{key} {value}" if is_implied else f"{key} {operator} {value}"


def _stateful_statement(kind: str, body: Any) -> str:
    over = "over " if isinstance(body, dict) and body.get("inv") else ""
    match kind, body:
        case "limit", {"rate": int(rate), "per": unit} if body.get("rate_unit", "packets") == "packets":
            burst = f" burst {int(body['burst'])} packets" if body.get("burst", 5) not in (0, 5) else ""
            return f"limit rate {over}{rate}/{_word(unit)}{burst}"
        case "limit", {"rate": int(rate), "per": unit, "rate_unit": size}:
            burst = f" burst {int(body['burst'])} {_word(body['burst_unit'])}" if body.get("burst") else ""
            return f"limit rate {over}{rate} {_word(size)}/{_word(unit)}{burst}"
        case "limit" | "quota", str():
            return f"{kind} name {_quote(body)}"
        case "quota", {"val": int(amount), "val_unit": unit}:
            used = f" used {int(body['used'])} {_word(body['used_unit'])}" if body.get("used") else ""
            return f"quota {over}{amount} {_word(unit)}{used}"
        case "ct count", {"val": int(count)}:
            return f"ct count {over}{count}"
        case "set", {"op": "add" | "update" | "delete" as verb, "elem": key, "set": name}:
            return f"{verb} {_word(name)} {{ {_element(key, body.get('stmt', []))} }}"
        case "map", {"op": "add" | "update" | "delete" as verb, "elem": key, "data": data, "map": name}:
            return f"{verb} {_word(name)} {{ {_element(key, body.get('stmt', []))} : {_expression(data)} }}"
        case "meter", {"name": name, "key": key, "stmt": statements}:
            return f"meter {_word(name)} {{ {_element(key, statements)} }}"
        case "flow", {"op": "add", "flowtable": name}:
            return f"flow add {_word(name)}"
        case "synproxy", _:
            return f"synproxy {_unsupported(kind, body)}"
    return f"{_unsupported(kind, body)} set"  # like an assignment, it may have an effect


def _element(key: Any, statements: Any) -> str:
    timeout = key["elem"].get("timeout") if isinstance(key, dict) and "elem" in key else None
    options = [f"timeout {int(timeout)}s"] if timeout else []
    return " ".join([_expression(key), *options, *map(_statement, _as_list(statements))])


def _unsupported(kind: str, body: Any) -> str:
    """The digest keeps ``compare`` from taking two different parts for the same."""
    import hashlib

    digest = hashlib.sha256(json.dumps(body, sort_keys=True).encode()).hexdigest()[:12]
    return f"unsupported {_quote(f'{kind} {digest}')}"


def _nat(kind: str, fields: dict[str, str]) -> str:
    address = fields.get("addr", "")
    if "port" in fields:
        address = f"[{address}]" if ":" in address and " " not in address else address
        address += f":{fields['port']}"
    return " ".join(filter(None, (kind, fields.get("family"), address and f"to {address}", fields.get("flags"))))


def _expression(node: Any, quoted: bool = False) -> str:
    if isinstance(node, bool):
        return "exists" if node else "missing"
    if isinstance(node, int | str):
        return _quote(node) if quoted and isinstance(node, str) and node[:1] != "@" else _word(node)
    if isinstance(node, list):
        return ",".join(map(_expression, node))
    ((kind, body),) = node.items()
    match kind, body:
        case _, None:
            return _word(kind)
        case "jump" | "goto", {"target": chain}:
            return f"{kind} {_word(chain)}"
        case "set", list() | str() | int():
            elements = (" : ".join(_expression(part, quoted) for part in _as_list(item)) for item in _as_list(body))
            return f"{{ {', '.join(elements)} }}"
        case "elem", {"val": value}:
            return _expression(value, quoted) + ("" if body.keys() <= PLAIN_ELEMENT_KEYS else " limit")
        case "concat" | "range", list():
            return (" . " if kind == "concat" else "-").join(map(_expression, body))
        case "prefix", {"addr": address, "len": int(length)}:
            return f"{_word(address)}/{length}"
        case "map" | "vmap", {"key": key, "data": data}:
            return f"{_expression(key)} {kind} {_expression(data, _expression(key) in INTERFACE_KEYS)}"
        case _, list() if kind in OPERATORS:
            return f" {kind} ".join(_operand(operand, kind) for operand in body)
    return _packet_field(kind, body)


def _operand(node: Any, operator: str) -> str:
    if isinstance(node, list):
        node = {"|": node}
    inner = next(iter(node), "") if isinstance(node, dict) else ""
    binds_tighter = (inner, operator) in (("&", "|"), ("&", "^"), ("^", "|"), ("|", "|"))
    return f"({_expression(node)})" if inner in OPERATORS and not binds_tighter else _expression(node)


def _packet_field(kind: str, body: Any) -> str:
    match kind, body:
        case "payload", {"protocol": protocol, "field": field} if len(body) == 2:
            return f"{_word(protocol)} {_word(field)}"
        case "tcp option", {"name": name}:
            return " ".join(_word(word) for word in ("tcp", "option", name, body.get("field")) if word)
        case "meta", {"key": key} if key in INTERFACE_KEYS:
            return str(key)
        case "meta" | "ct" | "socket" | "rt", {"key": str(key)}:
            return " ".join(_word(word) for word in (kind, body.get("dir"), body.get("family"), *key.split()) if word)
        case "ipsec", {"dir": direction, "key": key}:
            position = f" spnum {int(body['spnum'])}" if body.get("spnum") else ""
            family = f" {_word(body['family'])}" if "family" in body else ""
            return f"ipsec {_word(direction)}{position}{family} {_word(key)}"
        case "jhash", {"expr": key}:
            return f"jhash {_expression(key)} {_unsupported(kind, body)}"
        case "fib", {"result": result, "flags": flags}:
            return f"fib {' . '.join(map(_word, _as_list(flags)))} {_word(result)}"
        case "numgen", {"mode": mode, "mod": int(modulus)}:
            offset = f" offset {int(body['offset'])}" if body.get("offset") else ""
            return f"numgen {_word(mode)} mod {modulus}{offset}"
    return _unsupported(kind, body)


def _as_list(node: Any) -> list[Any]:
    return node if isinstance(node, list) else [node]


def _word(text: str | int) -> str:
    return str(text) if WORD.fullmatch(str(text)) else _quote(str(text))


def _quote(text: str) -> str:
    # nft has no escapes, and a name or comment must never become syntax.
    return '"' + re.sub(r'["\n]', "\ufffd", text) + '"'
