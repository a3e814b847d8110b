"""Nodes to a Spec. Every problem is collected; what is wrong takes its default, so that the rest can be judged too."""

from __future__ import annotations

from meshnet.model.errors import MAX_PROBLEMS, InvalidValue, SpecError
from meshnet.model.spec import Source
from meshnet.model.value import replace
from meshnet.spec.fields import FIELDS, HEADER, SPEC, ScalarList, Section, SectionList, Single
from meshnet.spec.nodes import Listing, Mapping, Scalar, printable, shown
from meshnet.spec.problem import Problem

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from meshnet.model.spec import Spec
    from meshnet.spec.fields import Field, ScalarType
    from meshnet.spec.nodes import Node


MOST_KEYS = 100
"""Of one mapping. No section has more than 20 fields, and an alias can repeat a mapping in every entry of a list."""


class Decoder:
    """One document's problems, and the line of everything that it mentions."""

    def __init__(self, file: str = "") -> None:
        self.problems: list[Problem] = []
        self.lines: dict[str, int] = {}
        self.items: dict[str, list[int]] = {}
        self.source = Source(file, self.lines, self.items)

    def document(self, root: Mapping) -> Spec:
        """The Spec; only good when ``problems`` is empty afterwards."""
        from meshnet.spec.check import find_conflicts

        self.lines[""] = root.line
        entries = self._entries(root, "", [*HEADER, *(field.key for field in FIELDS)])
        for key, right in HEADER.items():
            node = entries.pop(key, None)
            if node is None:
                self._wrong(root.line, key, "missing", right)
            elif not isinstance(node, Scalar) or node.text != right:
                self._wrong(node.line, key, f"unknown {key} ({shown(node)})", right)
        spec: Spec = replace(self._fields(SPEC, entries, ""), source=self.source)
        if len(self.problems) >= MAX_PROBLEMS:
            return spec
        reported = {problem.path.partition("[")[0] for problem in self.problems}
        for conflict in find_conflicts(spec):
            if not any(_touches(path, wrong) for path in conflict.involved for wrong in reported):
                self._wrong(self.source.line_number(conflict.path), conflict.path, conflict.message, conflict.hint)
        return spec

    def section(self, section: Section, root: Mapping) -> Any:
        """What a document describes whose fields are in another table; only good when ``problems`` is empty."""
        return self._fields(section, self._entries(root, "", [field.key for field in section.fields]), "")

    def _fields(self, section: Section, entries: dict[str, Node], path: str) -> Any:
        return section.factory(**self._read(section, entries, path))

    def _read(self, section: Section, entries: dict[str, Node], path: str) -> dict[str, object]:
        """What could be read of a section's fields, by attribute."""
        found: dict[str, object] = {}
        for field in section.fields:
            node = entries.get(field.key)
            if node is None:
                continue
            try:
                found[field.attribute] = self._field(field, node, f"{path}.{field.key}" if path else field.key)
            except SpecError:
                continue
        return found

    def _field(self, field: Field, node: Node, path: str) -> object:
        match field.shape:
            case Section():
                return self._section(field.shape, node, path)
            case ScalarList():
                return self._many(field.shape, node, path)
            case SectionList():
                return self._each(field.shape, node, path)
            case Single():
                if field.shape.optional and isinstance(node, Scalar) and node.null:
                    return None
                return self._word(field.shape.kind, node, path)

    def _section(self, section: Section, node: Node, path: str) -> object:
        if isinstance(node, Scalar) and node.null:
            return section.factory()
        if not isinstance(node, Mapping):
            right = f"keys and values, such as {section.fields[0].key}: …"
            raise self._wrong(node.line, path, f"no keys and values ({shown(node)})", right)
        return self._fields(section, self._entries(node, path, [field.key for field in section.fields]), path)

    def _many(self, shape: ScalarList, node: Node, path: str) -> object:
        example = f"[{shape.kind.example}]"
        rights = f'"{shape.keyword}" or a list, such as {example}' if shape.keyword else f"a list, such as {example}"
        if isinstance(node, Scalar):
            if shape.keyword and node.text == shape.keyword:
                return shape.keyword
            if node.null or not node.text:
                rights += "" if shape.min_items else "; [] for none"
                raise self._wrong(node.line, path, f"nothing is given ({shown(node)})", rights)
            raise self._wrong(node.line, path, f"one word in place of a list ({shown(node)})", rights)
        if isinstance(node, Mapping):
            raise self._wrong(node.line, path, f"keys and values in place of a list ({shown(node)})", rights)
        if len(node.items) < shape.min_items:
            raise self._wrong(node.line, path, "an empty list ([])", rights)
        self._check_length(node, path, shape.max_items)
        return self._list(lambda item, place: self._word(shape.kind, item, place, empty="an empty item"), node, path)

    def _each(self, shape: SectionList, node: Node, path: str) -> object:
        if not isinstance(node, Listing):
            what = "nothing is given" if isinstance(node, Scalar) and (node.null or not node.text) else "no list"
            right = f"a list, such as [{_example(shape)}]; [] for none"
            raise self._wrong(node.line, path, f"{what} ({shown(node)})", right)
        self._check_length(node, path, shape.max_items)
        return self._list(lambda item, place: self._entry(shape, item, place), node, path)

    def _entry(self, shape: SectionList, node: Node, path: str) -> object:
        if not isinstance(node, Mapping):
            raise self._wrong(node.line, path, f"no keys and values ({shown(node)})", _example(shape))
        before = len(self.problems)
        entries = self._entries(node, path, [field.key for field in shape.entry.fields])
        for key in shape.required_keys:
            if key not in entries:
                self._wrong(node.line, f"{path}.{key}", "missing", f"such as in {_example(shape)}")
        found = self._read(shape.entry, entries, path)
        if len(self.problems) > before:
            raise SpecError(path)
        return shape.entry.factory(**found)

    def _check_length(self, node: Listing, path: str, most: int) -> None:
        if len(node.items) > most:
            raise self._wrong(node.line, path, f"too many entries ({len(node.items)})", f"at most {most}")

    def _list(self, read: Callable[[Node, str], object], node: Listing, path: str) -> tuple[object, ...]:
        self.items[path] = [item.line for item in node.items]
        first: dict[object, int] = {}
        before = len(self.problems)
        for place, item in enumerate(node.items):
            try:
                found = read(item, f"{path}[{place}]")
            except SpecError:
                continue
            if found in first:
                there = first[found]
                line = f" on line {node.items[there].line}" if node.items[there].line else ""
                what = f"given twice ({shown(item)})"
                self._wrong(item.line, f"{path}[{place}]", what, f"once; it is {path}[{there}]{line} already")
            else:
                first[found] = place
        if len(self.problems) > before:
            raise SpecError(path)  # a list of the good items alone has other places than the document's
        return tuple(first)

    def _word(self, kind: ScalarType, node: Node, path: str, empty: str = "nothing is given") -> object:
        right = f"{kind.description}, such as {kind.example}"
        if not isinstance(node, Scalar):
            raise self._wrong(node.line, path, f"{shown(node)} in place of {kind.description}", right)
        if node.null or not node.text:
            raise self._wrong(node.line, path, f"{empty} ({shown(node)})", right)
        if len(node.text) > kind.max_length or not node.text.isprintable():
            raise self._wrong(node.line, path, f"not {kind.description} ({shown(node)})", right)
        if not node.plain and not kind.allow_quotes:
            raise self._wrong(
                node.line, path, f'text, not {kind.description} ("{shown(node)}")', "the same without quotes"
            )
        try:
            return kind.parse(node.text)
        except InvalidValue as wrong:
            raise self._wrong(node.line, path, wrong.message, wrong.hint) from None

    def _entries(self, node: Mapping, path: str, known: list[str]) -> dict[str, Node]:
        """The values by key. Unknown keys, keys given twice and keys that are no words are reported and left out."""
        if len(node.entries) > MOST_KEYS:
            self._wrong(node.line, path, f"too many keys ({len(node.entries)})", f"only {', '.join(known)}")
            return {}
        found: dict[str, Node] = {}
        inside = f"{path}." if path else ""
        for key, item in node.entries:
            if not isinstance(key, Scalar) or key.null or not key.text:
                self._wrong(key.line, path, f"a key that is no word ({shown(key)})", f"one of {', '.join(known)}")
            elif key.text not in known:
                self._wrong(key.line, inside + printable(key.text), f"unknown key ({shown(key)})", _meant(key, known))
            elif key.text in found:
                what = f"a key given twice (first on line {self.lines[inside + key.text]})"
                self._wrong(key.line, inside + key.text, what, "one of the two")
            else:
                found[key.text] = item
                self.lines[inside + key.text] = key.line
        return found

    def _wrong(self, line: int, path: str, what: str, right: str) -> SpecError:
        """Note a problem, and return an error that leaves the field."""
        self.problems.append(Problem(line, path, what, right))
        return SpecError(what)


def _example(shape: SectionList) -> str:
    from meshnet.spec.dump import word_of

    return word_of(shape.entry, shape.example, shape.required_keys)


def _touches(path: str, wrong: str) -> bool:
    return path == wrong or wrong == "" or path.startswith(f"{wrong}.") or wrong.startswith(f"{path}.")


def _meant(key: Scalar, known: list[str]) -> str:
    """What an unknown key may have been: a neighbour in spelling, or the same key of another section."""
    from meshnet.spec.nearest import closest_match

    if key.text == "<<":
        return "the keys themselves; mappings are not merged"
    near = closest_match(key.text, known)
    if near and near.lower() == key.text.lower():
        return near
    sections = [field for field in FIELDS if isinstance(field.shape, Section)]
    elsewhere = [
        f"{field.key}.{inner.key}"
        for field in sections
        if isinstance(field.shape, Section)
        for inner in field.shape.fields
        if inner.key == key.text
    ]
    if elsewhere and not near:
        return " or ".join(elsewhere)
    return near or f"one of {', '.join(known)}"
