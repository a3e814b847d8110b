"""Generate the spec's JSON Schema from the field definitions.

The schema is more lenient than the decoder: it cannot detect host bits, port conflicts or mismatched families. Every
valid spec passes the schema, but passing the schema does not guarantee that a spec is valid.
"""

from __future__ import annotations

from typing import Any

from meshnet.core.model.observed import containers
from meshnet.core.model.spec import MAX_ID, Spec
from meshnet.core.spec.document import dump_section, to_document
from meshnet.core.spec.fields import API_VERSION, FIELDS, HEADER, HEADER_DESCRIPTIONS, HOST_KIND, KIND
from meshnet.core.spec.host_checks import PROXY_ACTIONS
from meshnet.core.spec.host_fields import HOST, SENDER_KEYWORDS, TARGET_KEYWORDS
from meshnet.core.spec.own_proxy_fields import ACTIONS_WITH_DOMAINS, MAX_CONNECTIONS, MAX_WORKERS
from meshnet.core.spec.shapes import Field, ScalarList, Section, SectionList, SectionMap, SingleValue

DRAFT = "https://json-schema.org/draft/2020-12/schema"
OCTET = "(0|[1-9][0-9]?|1[0-9][0-9]|2[0-4][0-9]|25[0-5])"
IPV4 = rf"{OCTET}(\.{OCTET}){{3}}"
IPV6 = r"[0-9a-fA-F:]*:[0-9a-fA-F:]*(:[0-9.]+)?"
PREFIX4 = "/(3[0-2]|[12]?[0-9])"
PREFIX6 = "/(12[0-8]|1[01][0-9]|[1-9]?[0-9])"
ACCOUNT = r"[A-Za-z0-9_][-A-Za-z0-9_.@]*\$?"
ID_RANGE = "(0|[1-9][0-9]{0,9})(-(0|[1-9][0-9]{0,9}))?"
NUMBER = "[1-9][0-9]{0,4}"


def _string_schema(pattern: str, **extra_keys: object) -> dict[str, Any]:
    return {"type": "string", "pattern": f"^{pattern}$", **extra_keys}


def _integer_or_string(low: int, high: int, pattern: str) -> list[dict[str, Any]]:
    """Return ``anyOf`` alternatives: an integer from ``low`` to ``high``, or a string matching ``pattern``."""
    return [{"type": "integer", "minimum": low, "maximum": high}, _string_schema(pattern)]


SCALAR_SCHEMAS: dict[str, dict[str, Any]] = {
    "port": {"title": "port", "description": "A port from 1 to 65535.", "anyOf": _integer_or_string(1, 65535, NUMBER)},
    "ports": {
        "title": "port or range",
        "description": "A port from 1 to 65535, or an inclusive range such as 9000-9100.",
        "anyOf": _integer_or_string(1, 65535, f"{NUMBER}(-{NUMBER})?"),
    },
    "cidr": _string_schema(
        f"({IPV4}({PREFIX4})?|{IPV6}({PREFIX6})?)",
        title="CIDR",
        description="An IPv4 or IPv6 CIDR without host bits, or a single address.",
    ),
    "client": {
        "title": "CIDR or node",
        "description": "A CIDR, or the keyword `node` for the addresses of the pod's node.",
        "anyOf": [{"$ref": "#/$defs/cidr"}, {"const": "node"}],
    },
    "address": _string_schema(f"({IPV4}|{IPV6})", title="address", description="One IPv4 or IPv6 address."),
    "loopbackCidr": _string_schema(
        rf"127(\.{OCTET}){{3}}({PREFIX4})?",
        title="loopback CIDR",
        description="An IPv4 CIDR inside 127.0.0.0/8 without host bits, or a single address.",
    ),
    "passthroughIpv4": _string_schema(
        rf"(?!127\.0\.0\.[01]$){IPV4}",
        title="IPv4 address",
        description="A unicast IPv4 address, but not 127.0.0.1.",
    ),
    "passthroughIpv6": _string_schema(IPV6, title="IPv6 address", description="An IPv6 address, but not ::1."),
    "id": {
        "title": "user or group id",
        "description": f"A number from 0 to {MAX_ID}, or a name.",
        "anyOf": _integer_or_string(0, MAX_ID, f"(?![-0-9]+$){ACCOUNT}"),
    },
    "ids": {
        "title": "id or range",
        "description": f"A number from 0 to {MAX_ID}, an inclusive range such as 106-108, or a name.",
        "anyOf": _integer_or_string(0, MAX_ID, f"({ID_RANGE}|(?![-0-9]+$){ACCOUNT})"),
    },
    "user": {
        "title": "user",
        "description": "A user id, an inclusive range of ids, or a user name such as www-data.",
        "anyOf": _integer_or_string(0, MAX_ID, ACCOUNT),
    },
    "group": {
        "title": "group",
        "description": "A group id, an inclusive range of ids, or a group name such as staff.",
        "anyOf": _integer_or_string(0, MAX_ID, ACCOUNT),
    },
    "cgroup": _string_schema(
        r"([-A-Za-z0-9_.@:+/]|\\x[0-9a-f]{2}){1,255}",
        title="cgroup",
        description="A path below the root of the cgroup v2 hierarchy, such as system.slice/app.service. "
        r"It may contain systemd's escapes, such as `\x2d`.",
    ),
    "mac": _string_schema(
        "[0-9a-fA-F]{2}([-:][0-9a-fA-F]{2}){5}",
        title="MAC address",
        description="Six hexadecimal pairs, separated by : or -, in quotes.",
    ),
    "mark": {
        "title": "mark",
        "description": "A non-zero 32-bit number, in hexadecimal (0x539) or decimal.",
        "anyOf": _integer_or_string(1, 0xFFFFFFFF, "(0x0*[1-9a-fA-F][0-9a-fA-F]{0,7}|[1-9][0-9]{0,9})"),
    },
    "table": {
        "title": "routing table",
        "description": "A number from 1 to 4294967295, but not 253 (default), 254 (main) or 255 (local).",
        "type": "integer",
        "minimum": 1,
        "maximum": 0xFFFFFFFF,
        "not": {"enum": [253, 254, 255]},
    },
    "flag": {"title": "true or false", "type": "boolean"},
    "name": _string_schema(
        "[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?",
        title="DNS label",
        description="1 to 63 lower-case letters, digits or hyphens, starting and ending with a letter or digit.",
    ),
    "interface": _string_schema(
        r"(?!(\.|\.\.|all|default|\+|lo|l\+|lo\+)$)(?!-)[!-~]{1,15}",
        title="interface",
        description="An interface name of at most 15 bytes, other than lo. A trailing + matches any suffix.",
        allOf=[{"not": {"pattern": r"[/:\\'\"`!*,;#{}$]"}}],
    ),
    "family": {"title": "family", "enum": ["ipv4", "ipv6"]},
    "inboundMode": {"title": "mode", "enum": ["redirect", "tproxy", "none"]},
    "outboundMode": {"title": "mode", "enum": ["redirect", "tproxy", "none"]},
    "profile": {"title": "profile", "enum": ["meshnet", "istio"]},
    "transport": {"title": "transport", "enum": ["tcp", "udp", "all"]},
    "connectTo": {"title": "address", "enum": ["original", "loopback"]},
    "otherwise": {"title": "verdict", "enum": ["direct", "reject"]},
    "clientAddress": {"title": "client address", "enum": ["connection", "proxy-protocol", "x-forwarded-for"]},
    "enrol": {"title": "connections", "enum": ["new-connections", "any-segment"]},
    "nftTable": {
        "type": "string",
        "pattern": "^[a-z][-_a-z0-9]{0,62}$",
        "title": "table name",
        "description": "Up to 63 lower-case letters, digits, - or _, starting with a letter.",
    },
    "dnsCapture": {
        "title": "capture",
        "description": 'Always quote "off". Without quotes, YAML 1.1 parsers read it as false.',
        "enum": ["off", "resolvers", "all"],
    },
}
"""The schema of each scalar type, by ``ScalarType.key``."""

HOST_SCALAR_SCHEMAS: dict[str, dict[str, Any]] = {
    "senderCidr": {"anyOf": [{"$ref": "#/$defs/cidr"}, *({"const": word} for word in SENDER_KEYWORDS)]},
    "targetCidr": {"anyOf": [{"$ref": "#/$defs/cidr"}, *({"const": word} for word in TARGET_KEYWORDS)]},
    "senderUser": {"title": "user", "anyOf": [{"$ref": "#/$defs/user"}, {"const": "*"}]},
    "senderGroup": {"title": "group", "anyOf": [{"$ref": "#/$defs/group"}, {"const": "*"}]},
    "container": _string_schema(
        containers.NAME.pattern, title="container name", description="A container's name or id, or a Compose service."
    ),
    "file": {"title": "path", "type": "string", "minLength": 1, "maxLength": 1024},
    "addressMode": {"title": "kind of addresses", "enum": ["synthetic", "real"]},
    "action": {"title": "action", "enum": [*PROXY_ACTIONS, "reject", "direct", "forward", "proxy"]},
    "domain": _string_schema(r"[^\s/@]{1,300}", title="domain", description="A name, `*.` and a name, or `*`."),
    "url": _string_schema(r"(https?|socks5h?)://[^@\s]+", title="URL"),
    "login": {"title": "text", "type": ["string", "integer"], "minLength": 1, "maxLength": 255},
    "listen": _string_schema(rf"({IPV4}|\[{IPV6}\]):{NUMBER}(-{NUMBER})?", title="address and ports"),
    "target": _string_schema(rf"(({IPV4}|\[{IPV6}\])(:{NUMBER})?|{IPV6})", title="address"),
    "udpHeaders": {"title": "mode", "enum": ["auto", "first", "every"]},
    "connections": {"title": "number", "type": "integer", "minimum": 1, "maximum": MAX_CONNECTIONS},
    "workers": {"title": "number", "type": "integer", "minimum": 1, "maximum": MAX_WORKERS},
    "ipv4Cidr": _string_schema(IPV4 + PREFIX4, title="IPv4 CIDR"),
    "ipv6Cidr": _string_schema(IPV6 + PREFIX6, title="IPv6 CIDR"),
    "exitInterface": {"$ref": "#/$defs/interface", "title": "interface"},
    "replyInterface": {"title": "interface", "allOf": [{"$ref": "#/$defs/interface"}], "not": {"pattern": r"\+$"}},
}


def schema() -> dict[str, Any]:
    """Return the JSON Schema (draft 2020-12) of both kinds. ``properties`` has the fields of an Interception."""
    properties = interception_properties()
    properties["kind"] = {"description": HEADER_DESCRIPTIONS["kind"], "enum": [KIND, HOST_KIND]}
    host = host_properties()
    host_keys = [key for key in host if key not in properties]
    return {
        "$schema": DRAFT,
        "title": f"meshnet {KIND} or {HOST_KIND} ({API_VERSION})",
        "description": "Describes which traffic goes through a proxy. Omitted fields use their defaults.",
        "type": "object",
        "required": list(HEADER),
        "properties": properties,
        "patternProperties": {f"^({'|'.join(host_keys)})$": True},
        "additionalProperties": False,
        "if": {"properties": {"kind": {"const": HOST_KIND}}},
        "then": {"properties": host, "additionalProperties": False},
        "else": {"properties": dict.fromkeys(host_keys, False)},
        "$defs": SCALAR_SCHEMAS | HOST_SCALAR_SCHEMAS,
    }


def interception_properties() -> dict[str, Any]:
    return _header(KIND) | _field_schemas(FIELDS, to_document(Spec(), complete=True))


def host_properties() -> dict[str, Any]:
    properties = _header(HOST_KIND) | _field_schemas(HOST.fields, dump_section(HOST, HOST.factory()))
    rule = properties["rules"]["items"]
    keys = rule["properties"]
    # In a rule, leaving a key out is not the same as any value that it can have.
    upstream = properties["upstreams"]["additionalProperties"]
    unwrap = properties["unwrap"]["items"]
    for section in (rule, keys["from"], keys["to"], upstream, unwrap, properties["names"]):
        for field in section["properties"].values():
            field.pop("default", None)
    del properties["proxy"]["properties"]["ports"]["default"]
    rule["allOf"] = [
        {
            "if": {"properties": {"action": {"enum": list(PROXY_ACTIONS)}}},
            "then": {"required": ["port"]},
        },
        {
            "if": {"properties": {"action": {"enum": ["reject", "direct", "proxy"]}}},
            "then": {"properties": {"port": False}},
        },
        {"if": {"properties": {"action": {"const": "proxy"}}}, "else": {"properties": {"via": False}}},
        {
            "if": {"properties": {"action": {"const": "direct"}}},
            "else": {"properties": {"to": {"properties": {"interfaces": False}}}},
        },
        {
            "if": {"properties": {"action": {"enum": list(ACTIONS_WITH_DOMAINS)}}},
            "else": {"properties": {"to": {"properties": {"domains": False, "domainFiles": False}}}},
        },
        {
            "if": {"properties": {"action": {"const": "forward"}}},
            "then": {
                "required": ["address"],
                "properties": {"from": {"properties": dict.fromkeys(("users", "groups", "cgroups"), False)}},
            },
            "else": {"properties": {"address": False, "hairpin": {"enum": [False, None]}}},
        },
        {
            "if": {"properties": {"action": {"const": "direct"}}},
            "else": {"required": ["from"], "properties": {"from": {"type": "object", "minProperties": 1}}},
        },
    ]
    return properties


def _header(kind: str) -> dict[str, Any]:
    constants = {**HEADER, "kind": kind}
    return {key: {"description": HEADER_DESCRIPTIONS[key], "const": text} for key, text in constants.items()}


def _field_schemas(fields: tuple[Field, ...], defaults: dict[str, Any]) -> dict[str, Any]:
    return {field.key: _field_schema(field, defaults[field.key]) for field in fields}


def _field_schema(field: Field, default: Any) -> dict[str, Any]:
    value_schema: dict[str, Any]
    match field.shape:
        case SectionList():
            value_schema = {
                "type": "array",
                "items": _list_entry_schema(field.shape),
                "maxItems": field.shape.max_items,
                "uniqueItems": not field.shape.is_ordered,
            }
            if field.shape.min_items:
                value_schema["minItems"] = field.shape.min_items
            if short := field.shape.short_form:
                entry = value_schema["items"]
                value_schema["items"] = {"anyOf": [entry["properties"][short.key], entry]}
        case SectionMap():
            value_schema = {
                "type": "object",
                "propertyNames": {"$ref": f"#/$defs/{field.shape.key_type.key}"},
                "additionalProperties": _list_entry_schema(field.shape.entries),
                "maxProperties": field.shape.entries.max_items,
            }
        case Section():
            return {
                "description": field.description,
                "type": ["object", "null"],
                "properties": _field_schemas(field.shape.fields, default),
                "additionalProperties": False,
                "default": {},
            }
        case SingleValue():
            type_ref = {"$ref": f"#/$defs/{field.shape.scalar_type.key}"}
            value_schema = {"anyOf": [type_ref, {"type": "null"}]} if field.shape.optional else type_ref
        case ScalarList():
            value_schema = _scalar_list_schema(field.shape)
    return {"description": field.description, **value_schema, "default": default}


def _list_entry_schema(shape: SectionList) -> dict[str, Any]:
    """Return the schema for one entry of a list of mappings, such as ``outbound.excludeUsers``."""
    properties = _field_schemas(shape.entry_section.fields, dump_section(shape.entry_section, shape.example))
    for key in shape.required_keys:
        del properties[key]["default"]
    return {
        "type": "object",
        "required": list(shape.required_keys),
        "properties": properties,
        "additionalProperties": False,
    }


def _scalar_list_schema(shape: ScalarList) -> dict[str, Any]:
    """Return the schema for a list field. Some fields also accept a keyword, such as "*", instead of a list."""
    items = {"$ref": f"#/$defs/{shape.scalar_type.key}"}
    value_schema: dict[str, Any] = {"type": "array", "items": items, "maxItems": shape.max_items, "uniqueItems": True}
    if shape.min_items:
        value_schema["minItems"] = shape.min_items
    if shape.allows_single:
        return {"anyOf": [items, value_schema]}
    return {"anyOf": [{"const": shape.keyword}, value_schema]} if shape.keyword else value_schema
