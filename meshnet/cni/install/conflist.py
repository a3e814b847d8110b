"""Adds or removes the plugin's entry in a CNI configuration list (.conflist), leaving the rest of the text intact.

The text is edited in place, because re-serialising the JSON would reformat a file that another program owns. Functions
raise NotReady if the text is not a usable configuration.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from meshnet.cni.protocol import SUPPORTED_VERSIONS, is_valid_name
from meshnet.core.model.errors import NotReady

PLUGIN_TYPE = "meshnet-cni"
CONFLICTING_PLUGINS = ("istio-cni", "linkerd-cni", "kuma-cni")
"""Plugins of other meshes. Chaining meshnet-cni with one of them would intercept traffic twice."""

WHITESPACE = " \t\r\n"
ENTRY_TYPE = re.compile(rf'"(?i:type)"\s*:\s*"{PLUGIN_TYPE}"')

DEFAULT_VERSION = "0.3.1"
"""For a network that has no cniVersion."""


@dataclass(frozen=True, slots=True)
class Span:
    """A decoded JSON value (``data``) with its start and end offsets in the source text."""

    start: int
    end: int
    data: Any


def parse_members(text: str) -> dict[str, Span]:
    """Parse a JSON object and return the span of each top-level value, by key."""
    root = _decode_value(text, _skip_whitespace(text, 0))
    if not isinstance(root.data, dict):
        raise NotReady("the network configuration is not a JSON object")
    if text[root.end :].strip(WHITESPACE):
        raise NotReady(f"unexpected text after the JSON object (at character {root.end})")
    spans: dict[str, Span] = {}
    offset = _skip_whitespace(text, root.start + 1)
    while text[offset] != "}":
        key = _decode_value(text, offset)
        colon_offset = _skip_whitespace(text, key.end)
        member = _decode_value(text, _skip_whitespace(text, colon_offset + 1))
        spans[key.data] = member
        offset = _skip_whitespace(text, member.end)
        offset = _skip_whitespace(text, offset + 1) if text[offset] == "," else offset
    return spans


def parse_items(text: str, array: Span | None) -> list[Span]:
    """Return the span of each item of a JSON array in ``text``, or [] if ``array`` is something else."""
    if array is None or not isinstance(array.data, list):
        return []
    items: list[Span] = []
    offset = _skip_whitespace(text, array.start + 1)
    while text[offset] != "]":
        items.append(_decode_value(text, offset))
        offset = _skip_whitespace(text, items[-1].end)
        offset = _skip_whitespace(text, offset + 1) if text[offset] == "," else offset
    return items


def parse_plugins(text: str) -> list[Span]:
    """Return the span of each entry in "plugins". Raises NotReady if the plugin can't run in this network."""
    plugins = _plugin_spans(text)
    require_supported_network(parse_members(text))
    return plugins


def _plugin_spans(text: str) -> list[Span]:
    """Return the span of each entry in "plugins", whatever the network's name and version are."""
    array = parse_members(text).get("plugins")
    if array is None:
        raise NotReady('the "plugins" key is missing from the network configuration')
    if not isinstance(array.data, list) or not array.data:
        raise NotReady('"plugins" must be a list with at least one plugin')
    plugins = parse_items(text, array)
    for number, plugin in enumerate(plugins, 1):
        if not isinstance(plugin.data, dict) or not isinstance(plugin.data.get("type"), str):
            raise NotReady(f'entry {number} of "plugins" has no "type"')
    return plugins


def names_plugin(text: str) -> bool:
    """Return whether a text has an entry for meshnet-cni anywhere. It need not be valid JSON."""
    return ENTRY_TYPE.search(text) is not None


def find_conflict(plugin_types: Iterable[str]) -> NotReady | None:
    """Return the error for a plugin that belongs to another mesh, or None if there is none."""
    for plugin_type in plugin_types:
        if plugin_type in CONFLICTING_PLUGINS:
            return NotReady(
                f"{plugin_type} conflicts with {PLUGIN_TYPE}: both would redirect traffic",
                f"uninstall {plugin_type}, for example with `helm uninstall`. Running pods keep their rules",
            )
    return None


def reject_conflicts(plugin_types: Iterable[str]) -> None:
    """Raise NotReady if one of the plugins belongs to another mesh."""
    if conflict := find_conflict(plugin_types):
        raise conflict


def add_entry(text: str, entry: dict[str, Any]) -> str:
    """Return the .conflist text with ``entry`` as its last plugin, replacing any existing meshnet-cni entry."""
    new_text = append_plugin(remove_entry(text), entry)
    return new_text if "cniVersion" in parse_members(new_text) else _insert_version(new_text)


def append_plugin(text: str, plugin: dict[str, Any]) -> str:
    """Return the .conflist text with another plugin at the end of its list."""
    last = parse_plugins(text)[-1]
    # Follow the file's layout: if the last plugin starts a line, put the new one on a new line with the same indent.
    line_start = text.rfind("\n", 0, last.start) + 1
    indent = text[line_start : last.start]
    starts_a_line = line_start > 0 and not indent.strip(WHITESPACE)
    separator = f",\n{indent}" if starts_a_line else ", "
    return f"{text[: last.end]}{separator}{json.dumps(plugin)}{text[last.end :]}"


def remove_entry(text: str) -> str:
    """Return the list without meshnet-cni entries, and without the cniVersion that ``add_entry`` may have inserted."""
    plugins = _plugin_spans(text)
    meshnet_indexes = [index for index, plugin in enumerate(plugins) if plugin.data["type"] == PLUGIN_TYPE]
    if len(meshnet_indexes) == len(plugins):
        raise NotReady(
            f"this CNI network lists only {PLUGIN_TYPE}; it also needs a plugin that creates the pod's interface"
        )
    first_other_plugin = next(index for index in range(len(plugins)) if index not in meshnet_indexes)
    # Cut the entries that follow another plugin. Start at the end, so that the earlier offsets stay valid.
    for index in reversed(meshnet_indexes):
        if index > first_other_plugin:
            text = text[: plugins[index - 1].end] + text[plugins[index].end :]
    # Cut any entries at the start of the list.
    text = text[: plugins[0].start] + text[plugins[first_other_plugin].start :]
    return _remove_inserted_version(text) if meshnet_indexes else text


def remove_nested_entries(text: str) -> str:
    """Return a configuration without meshnet-cni entries, also in the networks that Multus has copied into it."""
    for key in ("delegates", "plugins"):
        for item in reversed(parse_items(text, parse_members(text).get(key))):
            item_text = text[item.start : item.end]
            if isinstance(item.data, dict) and names_plugin(item_text):
                new_text = unwrap_list(item_text) if _is_wrapped(item_text) else remove_nested_entries(item_text)
                text = text[: item.start] + new_text + text[item.end :]
    return remove_entry(text) if names_plugin(text) and "plugins" in parse_members(text) else text


def _is_wrapped(text: str) -> bool:
    """Return whether the text is exactly what ``wrap_in_list`` returned."""
    try:
        entry = find_entry(text)
        return entry is not None and wrap_in_list(unwrap_list(text), entry).strip() == text
    except NotReady:
        return False


def find_entry(text: str) -> dict[str, Any] | None:
    """Return the meshnet-cni entry of a list, or None if it is missing, duplicated or the first plugin.

    It need not be the last, because another installer that wants that place would move its own plugin back at once.
    """
    plugins = parse_plugins(text)
    entries: list[dict[str, Any]] = [plugin.data for plugin in plugins if plugin.data["type"] == PLUGIN_TYPE]
    return entries[0] if len(entries) == 1 and plugins[0].data["type"] != PLUGIN_TYPE else None


def wrap_in_list(text: str, entry: dict[str, Any]) -> str:
    """Convert a single-plugin .conf into a .conflist with two plugins: the original one, then ``entry``."""
    fields = parse_members(text)
    if "type" not in fields or not isinstance(fields["type"].data, str):
        raise NotReady('the network configuration must have a "type" string or a "plugins" list')
    if fields["type"].data in CONFLICTING_PLUGINS or fields["type"].data == PLUGIN_TYPE:
        raise NotReady(
            f"cannot add {PLUGIN_TYPE}: this network's only plugin ({fields['type'].data}) "
            "does not create the pod's interface"
        )
    require_supported_network(fields)
    version = fields["cniVersion"].data if "cniVersion" in fields else DEFAULT_VERSION
    head = f'"cniVersion": {json.dumps(version)}, "name": {json.dumps(fields["name"].data)}'
    head += ', "loadOnlyInlinedPlugins": true'  # unlike the original, a list would get the plugins in its folder
    return f'{{{head}, "plugins": [\n{text.strip(WHITESPACE)},\n{json.dumps(entry)}\n]}}\n'


def unwrap_list(text: str) -> str:
    """Undo ``wrap_in_list``: return the single-plugin configuration. Raises NotReady if plugins were added since."""
    plugins = [plugin for plugin in parse_plugins(text) if plugin.data["type"] != PLUGIN_TYPE]
    if len(plugins) != 1:
        raise NotReady(
            f"cannot convert the .conflist back to a .conf: it has {len(plugins)} plugins besides {PLUGIN_TYPE}, "
            "but a .conf holds exactly one"
        )
    return text[plugins[0].start : plugins[0].end]


INSERTED_VERSION = '"cniVersion" : "0.3.1" , '
"""Inserted into a list that has no cniVersion, because the plugin refuses a request without one.

The unusual spacing identifies it as meshnet's, so that uninstalling can remove it.
"""


def _insert_version(text: str) -> str:
    """Insert a cniVersion as the first key of a JSON object."""
    offset = text.index("{") + 1
    return f"{text[:offset]}{INSERTED_VERSION}{text[offset:]}"


def _remove_inserted_version(text: str) -> str:
    """Remove the cniVersion that ``_insert_version`` added, if any."""
    offset = text.index("{") + 1
    return text[:offset] + text[offset:].removeprefix(INSERTED_VERSION)


def require_supported_network(fields: dict[str, Span]) -> None:
    """Raise NotReady unless a network has a valid name, and a version that the plugin supports."""
    name = fields["name"].data if "name" in fields else None
    if not isinstance(name, str) or not is_valid_name(name):
        raise NotReady('the "name" of the network is missing or invalid')
    version = fields["cniVersion"].data if "cniVersion" in fields else DEFAULT_VERSION
    if version not in SUPPORTED_VERSIONS:
        raise NotReady(f"cniVersion {version} is not supported: use one of {', '.join(SUPPORTED_VERSIONS)}")


def _decode_value(text: str, start: int) -> Span:
    """Decode the JSON value that begins at offset ``start``."""
    try:
        data, end = json.JSONDecoder().raw_decode(text, start)
    except (ValueError, RecursionError) as error:
        raise NotReady(f"invalid JSON ({error}); another program may still be writing the file") from None
    return Span(start, end, data)


def _skip_whitespace(text: str, offset: int) -> int:
    """Return the offset of the first non-whitespace character at or after ``offset``."""
    while offset < len(text) and text[offset] in WHITESPACE:
        offset += 1
    return offset
