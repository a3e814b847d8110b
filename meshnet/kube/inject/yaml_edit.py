"""Change the data of a YAML text, and leave all other characters as they are.

Dumping the documents again would re-indent them, move comments and respell scalars.

The edited text is parsed again, and refused if it means something other than the intended data.
"""

from __future__ import annotations

import json
import re
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any

from meshnet.kube.inject.yaml_tree import Node, Unquoted, is_merge_key

SAFE_WORD = re.compile(r"(?!(?i:true|false|yes|no|on|off|y|n|null)$)(--)?[A-Za-z/][\w./-]*", re.ASCII)
FLOW_INDICATOR = re.compile(r"[\n,\[\]{}?]")
BEFORE_DASH = re.compile(r"(?:\s|[&!]\S*+|#.*+)*+")
COMMA = re.compile(r"(?:\s*, ?)?")
REMOVED = object()


def edit_documents(text: str, roots: Sequence[Node], documents: Sequence[Any]) -> str:
    """Return the text with each root changed to its document.

    A new key goes before the key that follows it in the document, and new items go to the front of their list.
    """
    editor = _Editor(text)
    for root, document in zip(roots, documents, strict=True):
        if root.data != document:
            editor.update(root, document)
    newline = "\r\n" if "\r\n" in text else "\n"
    parts = []
    position = 0
    for start, end, replacement in sorted(editor.splices, key=lambda splice: splice[:2]):
        parts += [text[position:start], replacement.replace("\n", newline)]
        position = max(position, end)
    return "".join(parts) + text[position:]


class _Editor:
    def __init__(self, text: str) -> None:
        self._text = text
        self._edited: dict[Node, Any] = {}  # what an alias of each node will mean
        self.splices: list[tuple[int, int, str]] = []

    def update(self, node: Node, data: Any, key: Node | None = None) -> None:
        """``key`` is given for a value in a block mapping."""
        if node.alias_of is not None:
            if self._edited.get(node.alias_of, node.data) != data:
                self._replace(node, data, key)
        elif node.children and data and type(data) is type(node.data):
            self._edited[node] = data
            (self._update_mapping if isinstance(data, dict) else self._update_list)(node, data)
        elif node.data != data:
            self._replace(node, data, key)

    def _update_mapping(self, node: Node, data: dict[Any, Any]) -> None:
        last_keys = {key.data: key for key, _ in node.pairs}
        added: dict[Any, dict[Any, Any]] = {}
        pending: dict[Any, Any] = {}
        for name, value in data.items():
            if name in last_keys:
                added[name] = pending
                pending = {}
            elif name not in node.data or node.data[name] != value:  # an own key overrides a merged one
                pending[name] = value
        previous_end = 0
        for key, value in node.pairs:
            is_last = last_keys[key.data] is key
            start = key.start - 2 * self._text.endswith("? ", 0, key.start)  # generators write a long key like this
            if entries := (added.get(key.data, {}) if is_last else {}) | pending:
                self._insert(node, previous_end, start, entries)
                pending = {}
            if is_merge_key(key) or not is_last:
                self.update(value, value.data)
            elif key.data in data:
                self.update(value, data[key.data], None if node.is_flow else key)
            else:
                self._delete(node, start, value)
            previous_end = value.end

    def _update_list(self, node: Node, data: list[Any]) -> None:
        added = data[: max(0, len(data) - len(node.children))]
        remaining = deque(data[len(added) :])
        is_shrinking = len(data) < len(node.children)
        previous_end = 0
        for child in node.children:
            start = child.start if node.is_flow else self._skip(BEFORE_DASH, previous_end or node.start)
            if added:
                self._insert(node, previous_end, start, added)
                added = []
            if is_shrinking and not (remaining and remaining[0] == child.data):
                self._delete(node, start, child)
            else:
                self.update(child, remaining.popleft())
            previous_end = child.end

    def _insert(self, parent: Node, previous_end: int, start: int, entries: Any) -> None:
        """Add entries before the one at ``start``, and before its comment."""
        if parent.is_flow:
            self.splices.append((start, start, f"{_flow(entries)[1:-1]}, "))
            return
        prefix = self._line_prefix(start)
        indent = " " * len(prefix)
        lines = "".join(f"{indent}{line}\n" for line in _block(entries))
        if prefix.strip():  # the first key of a list item
            self.splices.append((start, start, lines.lstrip() + indent))
            return
        start -= len(prefix)
        while start > previous_end and (line := self._line_prefix(start - 1)).lstrip().startswith("#"):
            start -= len(line) + 1
        self.splices.append((start, start, lines))

    def _delete(self, parent: Node, start: int, value: Node) -> None:
        self._forget(value)
        if parent.is_flow:
            self.splices.append((start, self._skip(COMMA, value.end), ""))
            return
        prefix = self._line_prefix(start)
        end = self._text.find("\n", value.end - 1) + 1 or len(self._text)
        if prefix.strip():
            if self._text.startswith(" " * len(prefix), end):
                end += len(prefix)
            self.splices.append((start, end, ""))
        else:
            self.splices.append((start - len(prefix), end, ""))

    def _replace(self, node: Node, data: Any, key: Node | None) -> None:
        self._forget(node)
        end = node.start + len(self._text[node.start : node.end].rstrip())  # a block scalar includes its line break
        if key is None:
            separator = " " if node.start == end else ""
            self.splices.append((node.start, end, separator + _flow(data)))
            return
        start = self._text.index(":", key.end) + 1
        if "#" in (gap := self._text[start : node.start]):
            start += len(gap.rstrip())
        indent = "\n" + " " * (len(self._line_prefix(key.start)) + 2)
        if _is_inline(data):
            separator = indent if "#" in gap else " "
            replacement = "" if data is None else separator + _flow(data)
        else:
            replacement = "".join(indent + line for line in _block(data))
        self.splices.append((start, max(start, end), replacement))

    def _forget(self, node: Node) -> None:
        self._edited[node] = REMOVED
        for child in node.children:
            self._forget(child)

    def _line_prefix(self, position: int) -> str:
        return self._text[self._text.rfind("\n", 0, position) + 1 : position]

    def _skip(self, pattern: re.Pattern[str], position: int) -> int:
        match = pattern.match(self._text, position)
        return match.end() if match else position


def _is_inline(data: Any) -> bool:
    if isinstance(data, list):
        return not any(isinstance(item, dict | list) for item in data)
    return not (isinstance(data, dict) and data)


def _block(data: dict[Any, Any] | list[Any]) -> Iterator[str]:
    if isinstance(data, list):
        for item in data:
            first, *rest = [_flow(item)] if _is_inline(item) else _block(item)
            yield f"- {first}"
            yield from (f"  {line}" for line in rest)
        return
    for key, value in data.items():
        if _is_inline(value):
            yield f"{_flow(key)}: {_flow(value)}"
        else:
            yield f"{_flow(key)}:"
            yield from (f"  {line}" for line in _block(value))


def _flow(data: Any) -> str:
    if isinstance(data, dict):
        return "{" + ", ".join(f"{_flow(key)}: {_flow(value)}" for key, value in data.items()) + "}"
    if isinstance(data, list):
        return f"[{', '.join(map(_flow, data))}]"
    if not isinstance(data, str):
        return json.dumps(data)
    if SAFE_WORD.fullmatch(data) or (isinstance(data, Unquoted) and not FLOW_INDICATOR.search(data)):
        return str(data)
    if data.isprintable():
        return "'" + data.replace("'", "''") + "'"
    # JSON would write an emoji as two surrogates, which YAML doesn't allow.
    escaped = (char if char.isprintable() and char not in '"\\' else f"\\U{ord(char):08x}" for char in data)
    return '"' + "".join(escaped).replace("\\U0000000a", "\\n") + '"'
