"""Parse YAML into nodes that know their place in the text."""

from __future__ import annotations

import gc
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import yaml
from yaml import events

from meshnet.core.model.errors import UsageError
from meshnet.core.model.text import printable

MAX_DEPTH = 100
MAX_VALUES = 2_000_000
LOADER = getattr(
    yaml, "CSafeLoader", yaml.SafeLoader
)  # libyaml is 20 times faster, and kubectl's parser is a port of it
CONSTANTS = {"true": True, "false": False} | dict.fromkeys(("", "~", "null", "Null", "NULL"))
DECIMAL = re.compile(r"0|-?[1-9][0-9]{0,18}")
COLON = re.compile(r"\s*:")
HINT = "pass a Kubernetes manifest in YAML or JSON; render Helm or Kustomize sources first"


class TooManyValues(UsageError):
    def __init__(self, name: str) -> None:
        super().__init__(
            f"{name} is too large: the limit is {MAX_VALUES} values, with aliases expanded and after injection",
            "split it into several files, or pass only the workloads",
        )


class Unquoted(str):
    """A scalar such as ``yes`` or ``0644``. YAML versions disagree on its type, so it is copied as it was written."""


@dataclass(eq=False, slots=True)
class Node:
    """A YAML value and its position in the text.

    ``children`` alternate between keys and values in a mapping. ``size`` counts values with aliases expanded.
    """

    start: int
    end: int
    data: Any = None
    children: list[Node] = field(default_factory=list)
    is_flow: bool = False
    alias_of: Node | None = None
    size: int = 1

    @property
    def pairs(self) -> list[tuple[Node, Node]]:
        return list(zip(self.children[::2], self.children[1::2], strict=True))


def is_merge_key(key: Node) -> bool:
    return isinstance(key.data, Unquoted) and key.data == "<<"


def parse_documents(text: str, name: str) -> list[Node]:
    """Return the root of each document. Raises UsageError if the text is not YAML."""
    collects_garbage = gc.isenabled()
    gc.disable()  # the nodes form no cycles, and scanning them again and again doubles the time
    try:
        stream = yaml.parse(text, LOADER)
        builder = _Builder(stream, text, name)
        return [builder.document() for event in stream if isinstance(event, events.DocumentStartEvent)]
    except (yaml.YAMLError, ValueError, OverflowError) as error:
        mark = getattr(error, "problem_mark", None)
        place = f"{name}:{mark.line + 1}" if mark else name
        problem = getattr(error, "problem", None) or str(error).partition("\n")[0]
        raise UsageError(f"{place}: invalid YAML: {printable(problem, 200)}", HINT) from None
    finally:
        if collects_garbage:
            gc.enable()


class _InvalidNode(ValueError):
    def __init__(self, problem: str, event: Any) -> None:
        super().__init__(problem)
        self.problem_mark = event.start_mark


class _Builder:
    def __init__(self, stream: Iterator[Any], text: str, name: str) -> None:
        self._stream = stream
        self._text = text
        self._name = name
        self._anchors: dict[str, Node] = {}
        self._value_count = 0  # in all documents, with aliases expanded

    def document(self) -> Node:
        self._anchors.clear()
        return self._build(next(self._stream), depth=0)

    def _build(self, event: Any, depth: int) -> Node:
        node = Node(event.start_mark.index, event.end_mark.index)
        count_before = self._value_count
        self._value_count += 1
        if count_before >= MAX_VALUES:
            raise TooManyValues(self._name)
        if isinstance(event, events.AliasEvent):
            node.alias_of = self._anchors.get(str(event.anchor))
            if node.alias_of is None:
                raise _InvalidNode(f"the alias *{event.anchor} is undefined or contains itself", event)
            node.data = node.alias_of.data
            node.size = node.alias_of.size
            self._value_count += node.size - 1
            if self._value_count > MAX_VALUES:
                raise TooManyValues(self._name)
            return node
        if isinstance(event, events.ScalarEvent):
            node.data = _scalar(event)
        else:
            self._fill(node, event, depth)
            node.size = self._value_count - count_before
        if event.anchor:
            self._anchors[event.anchor] = node
        return node

    def _fill(self, node: Node, start: Any, depth: int) -> None:
        if depth > MAX_DEPTH:
            raise _InvalidNode(f"nested more than {MAX_DEPTH} levels deep", start)
        for event in self._stream:
            if isinstance(event, events.CollectionEndEvent):
                break
            node.children.append(self._build(event, depth + 1))
        is_list = isinstance(start, events.SequenceStartEvent)
        if not is_list:
            for key, value in node.pairs:
                if value.start == value.end:  # the parser may place an empty value at the next token
                    colon = COLON.match(self._text, key.end)
                    value.start = value.end = colon.end() if colon else key.end
        node.is_flow = bool(start.flow_style)
        node.end = event.end_mark.index if node.is_flow else node.children[-1].end
        node.data = [child.data for child in node.children] if is_list else _mapping(node, start)


def _scalar(event: Any) -> Any:
    text = event.value
    tag = event.tag and event.tag.rpartition(":")[2]
    if tag == "str" or (event.style and tag not in ("null", "bool", "int", "float")):
        return str(text)
    if text in CONSTANTS:
        return CONSTANTS[text]
    return int(text) if DECIMAL.fullmatch(text) else Unquoted(text)


def _mapping(node: Node, start: Any) -> dict[Any, Any]:
    sources = []
    own = {}
    for key, value in node.pairs:
        if isinstance(key.data, dict | list):
            raise _InvalidNode("a key is not text, as in a template's {{ placeholder }}", start)
        if not is_merge_key(key):
            own[key.data] = value.data
            continue
        merged = value.data if isinstance(value.data, list) else [value.data]
        for source in merged:
            if not isinstance(source, dict):
                raise _InvalidNode("<< needs a mapping", start)
            sources.append(source)
    inherited = {key: data for source in reversed(sources) for key, data in source.items()}  # the first source wins
    return {key: data for key, data in inherited.items() if key not in own} | own if sources else own
