"""Generate the spec's Markdown reference page from the JSON Schema."""

from __future__ import annotations

import json
from typing import Any

from meshnet.core.spec.schema import host_properties, interception_properties, schema
from scripts import host_text

INTRODUCTION = """\
# The spec

<!-- Generated from the JSON Schema by scripts/gen_docs.py; edit meshnet/core/spec/fields.py instead. -->

A spec is a YAML or JSON document that describes which traffic is sent through a proxy. This page is about
`kind: Interception`, which is for a pod and its sidecar. For a router or a server, use [`kind: Host`](host.md).

```yaml
apiVersion: meshnet/v1
kind: Interception
inbound: {excludePorts: [9090, 15020, 15021, 15090]}
outbound: {excludePorts: [5432]}
```

A list replaces its default, so this example repeats the three status ports that are excluded by default.
[Write a pod's spec](../guides/pod-spec.md) is a guide to the usual fields.

Only `apiVersion` and `kind` are required. Every other field has a default, and a section can be omitted, empty or
null. In a list field, `[]` means none, and some fields accept `"*"` for all. To validate specs in an editor or in CI,
use the JSON Schema that `meshnet schema` prints.

The defaults describe a sidecar, which intercepts both directions. There is one exception. If a spec sets
`routing.returnPath`, `routing.replyVia`, or `outbound.mode: tproxy` with guest interfaces, an omitted `inbound` or
`outbound` section means `mode: none`. If it then intercepts nothing, an omitted `sidecar` section means any process.

Values are [parsed strictly](#value-types), so a service name as a port, or an IPv4 address with leading zeros, is an
error. meshnet then exits with code 2, and reports up to 100 problems as `file:line: field: problem: how to fix it`.

User and group names are looked up on the machine that reads the file. `inject`, `init-container` and the CNI plugin
need ids.
"""

INVALID_COMBINATIONS = """\
## Invalid combinations

meshnet also rejects a spec whose fields conflict, such as two listeners on one port. The error names the field
and the fix.

The istio profile rejects these settings, because istio-iptables has no equivalent:

- `sidecar.mark`
- `inbound.excludeSources`, `inbound.ownPod: false` and `inbound.refuseClosedPorts`
- `inbound.originalSource: true`, in `redirect` mode (where its default is false) or with `inbound.connectTo: loopback`
- `outbound.udpPort`, `outbound.excludeUsers`, `outbound.loopbackPorts` and `outbound.otherwise: reject`
- `outbound.mode: tproxy`, `outbound.users`, `outbound.cgroups` and `outbound.originalSource`
- `inbound.udpPort`, `interfaces.networks`, `routing.returnPath` and `routing.replyVia`
- `passthrough.ipv4` outside 127.0.0.0/8
"""


def render_reference() -> str:
    """Return the contents of ``docs/reference/spec.md``."""
    spec_schema = schema() | {"properties": interception_properties()}
    parts = [
        INTRODUCTION,
        "## Top-level fields\n",
    ]
    sections = {
        key: field_schema for key, field_schema in spec_schema["properties"].items() if _is_section(field_schema)
    }
    parts.append(_format_field_table(spec_schema["properties"], spec_schema["$defs"]))
    for key, section in sections.items():
        parts += [
            f"## {key}\n",
            _format_field_table(section["properties"], spec_schema["$defs"], key),
        ]
        for field_key, field_schema in section["properties"].items():
            if _is_section(field_schema.get("items", {})):
                parts.append(f"### {key}.{field_key}\n")
                parts.append(_format_field_table(field_schema["items"]["properties"], spec_schema["$defs"]))
    type_rows = [
        f"| {definition['title']} | {definition['description']} |"
        for definition in _documented_types(spec_schema["$defs"]).values()
    ]
    parts += [
        "## Value types\n",
        "\n".join(["| Type | Format |", "|---|---|", *type_rows]) + "\n",
        INVALID_COMBINATIONS,
    ]
    return "\n".join(parts)


def render_host_reference() -> str:
    """Return the contents of ``docs/reference/host.md``."""
    properties, definitions = host_properties(), schema()["$defs"]
    rule = properties["rules"]["items"]["properties"]
    sections = {
        "## Top-level fields": properties,
        "## proxy": properties["proxy"]["properties"],
        "## rules": rule,
        "### from": rule["from"]["properties"],
        "### to": rule["to"]["properties"],
        "## routing": properties["routing"]["properties"],
        "## upstreams": properties["upstreams"]["additionalProperties"]["properties"],
        "## names": properties["names"]["properties"],
        "## unwrap": properties["unwrap"]["items"]["properties"],
    }
    parts = [host_text.INTRODUCTION]
    for heading, fields in sections.items():
        required = ("listen", "to", "trust") if heading == "## unwrap" else ("apiVersion", "kind", "action", "url")
        table = _format_field_table(fields, definitions, required=required)
        parts += filter(None, (f"{heading}\n", table, host_text.NOTES.get(heading.lstrip("# "))))
    return "\n".join([*parts, host_text.ENDING])


def _is_section(field_schema: dict[str, Any]) -> bool:
    """Return whether a schema describes a mapping with nested fields."""
    return "properties" in field_schema


def _documented_types(definitions: dict[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return the type definitions that have a description, keyed by title."""
    return {definition["title"]: definition for definition in definitions.values() if "description" in definition}


def _format_field_table(
    properties: dict[str, Any],
    definitions: dict[str, dict[str, Any]],
    section: str = "",
    required: tuple[str, ...] | None = None,
) -> str:
    """Return a Markdown table with one row per field. ``section`` is the parent key, used in link anchors.

    Unless ``required`` lists them, the required fields are those without a default.
    """
    rows = ["| Field | Value | Default | Meaning |", "|---|---|---|---|"]
    for key, field_schema in properties.items():
        if _is_section(field_schema):
            rows.append(f"| [`{key}`](#{key}) | section | | {field_schema['description']} |")
        else:
            no_default = "required" if required is None or key in required else ""
            default = f"`{json.dumps(field_schema['default'])}`" if "default" in field_schema else no_default
            is_section_list = _is_section(field_schema.get("items", {}))
            link = f"[entries](#{section}{key.lower()})"
            accepted_values = (
                f"list of {link} (max. {field_schema['maxItems']:,})"
                if is_section_list
                else _describe_type(field_schema, definitions)
            )
            rows.append(f"| `{key}` | {accepted_values} | {default} | {field_schema['description']} |")
    return "\n".join(rows) + "\n"


def _describe_type(field_schema: dict[str, Any], definitions: dict[str, dict[str, Any]]) -> str:
    """Describe the values that a field accepts, for the Value column. ``definitions`` is the schema's ``$defs``."""
    if "const" in field_schema:
        return f"`{json.dumps(field_schema['const'])}`"
    if field_schema.get("type") == "null":
        return "`null`"
    if "maxProperties" in field_schema:
        return f"up to {field_schema['maxProperties']} named entries"
    if "properties" in field_schema:
        return f"`{{{', '.join(field_schema['properties'])}}}`"
    if field_schema.get("type") == "array":
        item_type = _describe_type(field_schema["items"], definitions)
        return f"list of {item_type} (max. {field_schema['maxItems']:,})"
    if "$ref" in field_schema:
        definition = definitions[field_schema["$ref"].removeprefix("#/$defs/")]
        if "enum" in definition:
            return ", ".join(f"`{keyword}`" for keyword in definition["enum"])
        return definition.get("title") or _describe_type(definition, definitions)
    return " or ".join(_describe_type(choice, definitions) for choice in field_schema["anyOf"])
