"""The syntax tree of a YAML or JSON document. Nodes record their raw text, line number and quoting.

Scalars stay uninterpreted. A normal YAML loader would silently turn ``010`` into 8, ``22:30`` into 1350 and ``off``
into false before they could be validated.
"""

from __future__ import annotations

from collections import abc

from meshnet.core.model.text import printable as printable  # re-exported for the dialect parsers
from meshnet.core.model.value import value

NULL_SPELLINGS = ("", "~", "null", "Null", "NULL")
NO_LINE = 0
"""The line number of a node that does not come from a file."""


@value
class Scalar:
    """A single value. If it is ``unquoted``, the text may denote a boolean, a number or null."""

    line: int
    text: str
    unquoted: bool = True

    @property
    def is_null(self) -> bool:
        return self.unquoted and self.text in NULL_SPELLINGS


@value
class ListNode:
    line: int
    items: list[Node]


@value
class Mapping:
    """Key-value pairs in document order. Keys may be duplicated, and need not be scalars."""

    line: int
    entries: list[tuple[Node, Node]]

    def get(self, name: str) -> Node | None:
        """Return the first value of a key, or None."""
        return next((node for key, node in self.entries if isinstance(key, Scalar) and key.text == name), None)


Node = Scalar | ListNode | Mapping


def describe_node(node: Node) -> str:
    """Return a short, printable description of a node for an error message."""
    match node:
        case Scalar():
            if node.is_null:
                return "null"
            return printable(node.text) if node.text else '""'
        case ListNode():
            return "a list"
        case Mapping():
            return "a mapping"


def to_node(data: object, cache: dict[int, tuple[Node, object]] | None = None) -> Node:
    """Convert JSON-compatible data to a node tree without line numbers.

    ``cache`` ensures that each dict or list is converted once. With YAML aliases, a short document can contain the same
    list billions of times, or a list that contains itself. The cache also keeps each one alive, so its id stays unique.
    """
    cache = {} if cache is None else cache
    if id(data) in cache:
        return cache[id(data)][0]
    if isinstance(data, abc.Mapping):
        mapping = Mapping(NO_LINE, [])
        cache[id(data)] = mapping, data
        mapping.entries.extend((to_node(key, cache), to_node(item, cache)) for key, item in data.items())
        return mapping
    if isinstance(data, list | tuple):
        list_node = ListNode(NO_LINE, [])
        cache[id(data)] = list_node, data
        list_node.items.extend(to_node(item, cache) for item in data)
        return list_node
    if isinstance(data, str):
        return Scalar(NO_LINE, data, unquoted=False)
    if data is None or isinstance(data, bool):
        return Scalar(NO_LINE, "null" if data is None else str(data).lower())
    return Scalar(NO_LINE, str(data))
