"""Decode a node tree into a Spec. An invalid field falls back to its default, so that validation can continue."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from typing import Any

from meshnet.core.model.errors import MAX_PROBLEMS, InvalidValue, SpecError
from meshnet.core.model.spec import Spec, SpecSource
from meshnet.core.model.value import replace
from meshnet.core.spec.check import Conflict, find_conflicts
from meshnet.core.spec.encode import dump_section
from meshnet.core.spec.fields import FIELDS, HEADER, HOST_KIND, KIND, SPEC
from meshnet.core.spec.host_defaults import with_host_defaults
from meshnet.core.spec.nearest import closest_match
from meshnet.core.spec.nodes import ListNode, Mapping, Node, Scalar, describe_node, printable
from meshnet.core.spec.problem import ROOT_PATH, Problem
from meshnet.core.spec.scalars import is_account_name
from meshnet.core.spec.shapes import Field, ScalarList, ScalarType, Section, SectionList, SectionMap, SingleValue

IdFinder = Callable[[str, str], int | None]
"""Takes "user" or "group" and a name, and returns its id on this machine."""

MAX_KEYS = 100
"""Limit on the keys in one mapping. No section has over 20 fields, and an alias can repeat a mapping many times."""

MAX_ITEMS = 250_000
"""Limit on the items of all lists together, which aliases can multiply."""

HOST_KEYS = ("rules", "proxy")
HOST_ONLY_FIELDS = (
    "outbound.excludeSources",
    "outbound.sources",
    "outbound.macs",
    "outbound.excludeMacs",
    "inbound.excludeMacs",
)

KUBERNETES_KEY_HINTS = {
    "metadata": "this file is not a Kubernetes object; move name to the top level, and remove metadata",
    "spec": "this file is not a Kubernetes object; move the fields under spec to the top level, beside kind",
}


def is_host(root: Mapping) -> bool:
    """Return whether a document says ``kind: Host``."""
    return any(
        isinstance(key, Scalar) and isinstance(node, Scalar) and (key.text, node.text) == ("kind", HOST_KIND)
        for key, node in root.entries
    )


def is_meant_as_host(root: Mapping) -> bool:
    """Like ``is_host``, but if the kind is missing or misspelt, decide by the other keys."""
    nodes = {key.text: node for key, node in root.entries if isinstance(key, Scalar)}
    kind = nodes.get("kind")
    is_interception = isinstance(kind, Scalar) and kind.text == KIND
    return is_host(root) or (not is_interception and any(key in nodes for key in HOST_KEYS))


def _interception_key_hint(path: str, key: str) -> str:
    """Return a hint for a key that belongs to a Host, or "" for any other key."""
    if (path, key) == ("", "proxy"):
        return f"did you mean sidecar? Only kind: {HOST_KIND} calls it proxy"
    if not path and key in HOST_KEYS:
        return f"it belongs to kind: {HOST_KIND}; change the kind, or remove the key"
    if (path, key) == ("routing", "replyInterfaces"):
        return f"it belongs to kind: {HOST_KIND}; put it in a spec of its own"
    if f"{path}.{key}" in HOST_ONLY_FIELDS:
        return (
            f"to select or exempt forwarded clients, use kind: {HOST_KIND} with a rule such as "
            "{from: {cidrs: [192.168.1.50]}, action: direct}"
        )
    return ""


class Decoder:
    """Decodes one document, collecting its problems and the line number of each field.

    The private methods record a problem and then raise SpecError to skip the invalid field or list item. Their ``path``
    argument is the node's location, such as ``inbound.ports[0]``.
    """

    def __init__(
        self,
        file: str = "",
        key_hint: Callable[[str, str], str] = _interception_key_hint,
        find_id: IdFinder | None = None,
    ) -> None:
        self._find_id = find_id
        self._key_hint = key_hint
        self._item_count = 0
        self._sections: tuple[Field, ...] = FIELDS
        self.problems: list[Problem] = []
        self.key_lines: dict[str, int] = {}  # field path -> line number
        self.item_lines: dict[str, list[int]] = {}  # path of a list -> line number of each item
        self.source = SpecSource(file, self.key_lines, self.item_lines)

    def decode_spec(self, root: Mapping, kinds: str = KIND) -> Spec:
        """Decode and validate an Interception. The result is only valid if ``problems`` is empty afterwards."""
        if is_host(root):
            line = next(node.line for key, node in root.entries if isinstance(key, Scalar) and key.text == "kind")
            hint = f"use kind: {KIND} here; a Host is applied on its machine with meshnet apply"
            self._report(line, "kind", f"a {HOST_KIND} cannot be used for a pod", hint)
            return Spec()
        spec = with_host_defaults(self.decode_kind(SPEC, root, KIND, kinds), self.key_lines.keys())
        cannot_keep_source = spec.profile == "istio" and spec.inbound.mode == "redirect"
        if cannot_keep_source and "inbound.originalSource" not in self.key_lines:
            spec = replace(spec, inbound=replace(spec.inbound, original_source=False))
        if len(self.problems) < MAX_PROBLEMS:
            self.report_conflicts(find_conflicts(spec, check_lengths=False))  # checked while decoding
        return spec

    def decode_kind(self, section: Section, root: Mapping, kind: str, kinds: str) -> Any:
        """Decode a spec without the checks across fields. ``kinds`` is what to suggest if it has another ``kind``."""
        header = {**HEADER, "kind": kind}
        self._sections = section.fields
        self.key_lines[ROOT_PATH] = root.line
        valid_keys = [*header, *(field.key for field in section.fields)]
        entries = self._nodes_by_key(root, ROOT_PATH, valid_keys, KUBERNETES_KEY_HINTS)
        for key, expected in header.items():
            node = entries.pop(key, None)
            choices = kinds if key == "kind" else expected
            if node is None:
                self._report(root.line, key, "missing required field", f"set it to {choices}")
            elif not isinstance(node, Scalar) or node.text != expected:
                self._report(node.line, key, f"unknown {key} ({describe_node(node)})", f"use {choices}")
        return replace(self._build_section(section, entries, ROOT_PATH), source=self.source)

    def report_conflicts(self, conflicts: Iterable[Conflict]) -> None:
        if len(self.problems) >= MAX_PROBLEMS:
            return
        # An invalid field was replaced by its default, so a conflict that involves it may be a false alarm.
        invalid_paths = {problem.path for problem in self.problems}
        for conflict in conflicts:
            if not any(
                _paths_overlap(path, invalid_path) for path in conflict.involved for invalid_path in invalid_paths
            ):
                self._report(self.source.line_number(conflict.path), conflict.path, conflict.message, conflict.hint)

    def decode_document(self, section: Section, root: Mapping) -> Any:
        """Decode a document whose fields are defined by ``section``. Check ``problems`` before using the result."""
        entries = self._nodes_by_key(root, ROOT_PATH, valid_keys=[field.key for field in section.fields])
        return self._build_section(section, entries, ROOT_PATH)

    def _build_section(self, section: Section, entries: dict[str, Node], path: str) -> Any:
        """Decode a section's fields and return its object, such as an Inbound."""
        return section.factory(**self._decode_fields(section, entries, path))

    def _decode_fields(self, section: Section, entries: dict[str, Node], path: str) -> dict[str, object]:
        """Return the decoded values of a section's fields by attribute name, omitting absent and invalid fields."""
        values: dict[str, object] = {}
        for field in section.fields:
            node = entries.get(field.key)
            if node is None:
                continue
            try:
                values[field.attribute] = self._decode_field(field, node, f"{path}.{field.key}" if path else field.key)
            except SpecError:
                continue  # the problem has already been recorded
        return values

    def _decode_field(self, field: Field, node: Node, path: str) -> object:
        match field.shape:
            case Section():
                return self._decode_section(field.shape, node, path)
            case ScalarList():
                return self._decode_scalar_list(field.shape, node, path)
            case SectionList():
                return self._decode_section_list(field.shape, node, path)
            case SectionMap():
                return self._decode_section_map(field.shape, node, path)
            case SingleValue():
                if field.shape.optional and isinstance(node, Scalar) and node.is_null:
                    return None
                return self._decode_scalar(field.shape.scalar_type, node, path)

    def _decode_section(self, section: Section, node: Node, path: str) -> object:
        if section.is_embedded:
            return section.factory(node)
        if isinstance(node, Scalar) and node.is_null:
            return section.factory()  # an empty section uses all defaults
        if not isinstance(node, Mapping):
            hint = f"use keys and values, such as {section.fields[0].key}: …"
            raise self._report(node.line, path, f"expected a mapping, got {describe_node(node)}", hint)
        entries = self._nodes_by_key(node, path, valid_keys=[field.key for field in section.fields])
        return self._build_section(section, entries, path)

    def _decode_scalar_list(self, shape: ScalarList, node: Node, path: str) -> object:
        """Decode a list of scalars into a tuple. Some fields also accept a keyword such as ``*``, returned as is."""
        example = f"[{shape.scalar_type.example}]"
        hint = (
            f'use "{shape.keyword}" or a list, such as {example}' if shape.keyword else f"use a list, such as {example}"
        )
        if isinstance(node, Scalar):
            if shape.keyword and node.text == shape.keyword:
                return shape.keyword
            if node.is_null or not node.text:
                hint += "" if shape.min_items else ", or [] for none"
                raise self._report(node.line, path, f"missing value ({describe_node(node)})", hint)
            if shape.allows_single:
                entry = self._decode_scalar(shape.scalar_type, node, path)
                return entry if shape.keeps_single else (entry,)
        if not isinstance(node, ListNode):
            raise self._report(node.line, path, f"expected a list, got {describe_node(node)}", hint)
        if len(node.items) < shape.min_items:
            raise self._report(node.line, path, "list must not be empty", hint)
        self._check_length(node, path, shape.max_items)
        return self._decode_items(
            lambda item, item_path: self._decode_scalar(
                shape.scalar_type, item, item_path, empty_message="empty list item"
            ),
            node,
            path,
        )

    def _decode_section_list(self, shape: SectionList, node: Node, path: str) -> object:
        """Decode a list of mappings, such as ``outbound.excludeUsers``, into a tuple."""
        if not isinstance(node, ListNode):
            is_empty = isinstance(node, Scalar) and (node.is_null or not node.text)
            message = (
                f"missing value ({describe_node(node)})" if is_empty else f"expected a list, got {describe_node(node)}"
            )
            hint = f"use a list, such as [{_format_example(shape)}]{'' if shape.min_items else ', or [] for none'}"
            raise self._report(node.line, path, message, hint)
        if len(node.items) < shape.min_items:
            raise self._report(
                node.line, path, "list must not be empty", f"add an entry such as {_format_example(shape)}"
            )
        self._check_length(node, path, shape.max_items)
        if shape.is_ordered:
            return tuple(self._decode_ordered_entries(shape, node, path))
        return self._decode_items(lambda item, item_path: self._decode_list_entry(shape, item, item_path), node, path)

    def _decode_section_map(self, shape: SectionMap, node: Node, path: str) -> object:
        if not isinstance(node, Mapping):
            hint = f"give each entry a name, as in {{{shape.key_type.example}: {_format_example(shape.entries)}}}"
            raise self._report(node.line, path, "expected a mapping", hint)
        if len(node.entries) > shape.entries.max_items:
            hint = f"the limit is {shape.entries.max_items}"
            raise self._report(node.line, path, f"too many entries ({len(node.entries)})", hint)
        names = [str(self._decode_scalar(shape.key_type, key, path)) for key, _ in node.entries]
        entries = []
        for name, entry in self._nodes_by_key(node, path, names).items():
            if not isinstance(entry, Mapping):  # don't quote it, because it may be a URL with a password
                hint = f"use an entry such as {_format_example(shape.entries)}"
                raise self._report(entry.line, f"{path}.{name}", "expected a mapping", hint)
            entries.append(replace(self._decode_list_entry(shape.entries, entry, f"{path}.{name}"), name=name))
        return tuple(entries)

    def _decode_ordered_entries(self, shape: SectionList, node: ListNode, path: str) -> Iterable[object]:
        self.item_lines[path] = [item.line for item in node.items]
        for index, item in enumerate(node.items):
            if len(self.problems) > MAX_PROBLEMS or self._item_count > MAX_ITEMS:
                raise SpecError(path)
            try:
                yield self._decode_list_entry(shape, item, f"{path}[{index}]")
            except SpecError:
                yield shape.example

    def _decode_list_entry(self, list_definition: SectionList, node: Node, path: str) -> object:
        """Decode one entry of a list of mappings, checking that it has the required keys."""
        if (field := list_definition.short_form) and isinstance(node, Scalar):
            return list_definition.entry_section.factory(**{field.attribute: self._decode_field(field, node, path)})
        if not isinstance(node, Mapping):
            raise self._report(
                node.line,
                path,
                f"expected a mapping, got {describe_node(node)}",
                f"use an entry such as {_format_example(list_definition)}",
            )
        initial_problem_count = len(self.problems)
        nodes_by_key = self._nodes_by_key(node, path, [field.key for field in list_definition.entry_section.fields])
        for key in list_definition.required_keys:
            if key not in nodes_by_key:
                self._report(
                    node.line,
                    f"{path}.{key}",
                    "missing required field",
                    f"add it, as in {_format_example(list_definition)}",
                )
        values = self._decode_fields(list_definition.entry_section, nodes_by_key, path)
        if len(self.problems) > initial_problem_count:
            if list_definition.is_ordered:
                return replace(list_definition.example, **values)
            raise SpecError(path)
        return list_definition.entry_section.factory(**values)

    def _check_length(self, node: ListNode, path: str, max_items: int) -> None:
        if len(node.items) > max_items:
            raise self._report(node.line, path, f"too many entries ({len(node.items)})", f"the limit is {max_items}")
        self._item_count += len(node.items)
        if self._item_count > MAX_ITEMS:
            raise self._report(node.line, path, f"the lists have more than {MAX_ITEMS} entries", "shorten them")

    def _decode_items(
        self, decode_item: Callable[[Node, str], object], node: ListNode, path: str
    ) -> tuple[object, ...]:
        """Decode every item with ``decode_item(node, path)``. Raises SpecError if any is invalid or a duplicate."""
        self.item_lines[path] = [item.line for item in node.items]
        index_by_value: dict[object, int] = {}
        initial_problem_count = len(self.problems)
        for index, item in enumerate(node.items):
            try:
                decoded = decode_item(item, f"{path}[{index}]")
            except SpecError:
                continue
            if decoded in index_by_value:
                first_index = index_by_value[decoded]
                line_suffix = f" on line {node.items[first_index].line}" if node.items[first_index].line else ""
                message = f"duplicate entry ({describe_node(item)})"
                self._report(
                    item.line, f"{path}[{index}]", message, f"already listed as {path}[{first_index}]{line_suffix}"
                )
            else:
                index_by_value[decoded] = index
        if len(self.problems) > initial_problem_count:
            # Skip the whole list. Removing items would make later error messages point at the wrong index.
            raise SpecError(path)
        return tuple(index_by_value)

    def _decode_scalar(
        self, scalar_type: ScalarType, node: Node, path: str, empty_message: str = "missing value"
    ) -> object:
        hint = f"use {scalar_type.description}, such as {scalar_type.example}"
        if not isinstance(node, Scalar):
            raise self._report(node.line, path, f"expected a single value, got {describe_node(node)}", hint)
        if node.is_null or not node.text:
            raise self._report(node.line, path, f"{empty_message} ({describe_node(node)})", hint)
        if len(node.text) > scalar_type.max_length:
            raise self._report(node.line, path, f"value is too long ({describe_node(node)})", hint)
        visible_text = "".join(node.text.split()) if scalar_type.is_multiline else node.text
        if not visible_text.isprintable():
            raise self._report(node.line, path, f"value has unprintable characters ({describe_node(node)})", hint)
        if self._find_id and scalar_type.account and is_account_name(node.text):
            number = self._find_id(scalar_type.account, node.text)
            if number is None:
                hint = f"create the {scalar_type.account}, or use its id"
                raise self._report(node.line, path, f"unknown {scalar_type.account} ({node.text})", hint)
            node = Scalar(node.line, str(number))
        is_quoted = not node.unquoted
        if is_quoted and not scalar_type.allow_quotes:
            raise self._report(
                node.line,
                path,
                f'expected {scalar_type.description}, got a string ("{describe_node(node)}")',
                "remove the quotes",
            )
        try:
            return scalar_type.parse(node.text)
        except InvalidValue as error:
            raise self._report(node.line, path, error.message, error.hint) from None

    def _nodes_by_key(
        self, node: Mapping, path: str, valid_keys: list[str], hints: dict[str, str] | None = None
    ) -> dict[str, Node]:
        """Return a mapping's value nodes by key. Unknown, duplicate and non-scalar keys are reported and skipped.

        ``hints`` has the advice for some unknown keys.
        """
        if len(node.entries) > MAX_KEYS:
            self._report(node.line, path, f"too many keys ({len(node.entries)})", f"use only {', '.join(valid_keys)}")
            return {}
        nodes: dict[str, Node] = {}
        prefix = f"{path}." if path else ""
        for key, value_node in node.entries:
            if not isinstance(key, Scalar) or key.is_null or not key.text:
                self._report(
                    key.line, path, f"invalid key ({describe_node(key)})", f"use one of {', '.join(valid_keys)}"
                )
            elif key.text not in valid_keys:
                hint = (hints or {}).get(key.text) or self._key_hint(path, key.text)
                self._report(
                    key.line,
                    prefix + printable(key.text),
                    f"unknown key ({describe_node(key)})",
                    hint or _unknown_key_hint(key, valid_keys, self._sections),
                )
            elif key.text in nodes:
                message = f"duplicate key (first set on line {self.key_lines[prefix + key.text]})"
                self._report(key.line, prefix + key.text, message, "remove one of them")
            else:
                nodes[key.text] = value_node
                self.key_lines[prefix + key.text] = key.line
        return nodes

    def _report(self, line: int, path: str, message: str, hint: str) -> SpecError:
        """Record a problem, and return an exception that the caller can raise to skip the field."""
        self.problems.append(Problem(line, path, message, hint))
        return SpecError(message)


def _format_example(shape: SectionList) -> str:
    """Return a sample list entry as inline YAML, for use in a hint."""
    example = dump_section(shape.entry_section, shape.example)
    return "{" + ", ".join(f"{key}: {json.dumps(example[key])}" for key in shape.required_keys or example) + "}"


def _paths_overlap(path: str, other: str) -> bool:
    """Return whether two field paths are equal or nested, like ``inbound`` and ``inbound.port``."""
    shorter, longer = sorted((path, other), key=len)
    return other in (path, ROOT_PATH) or longer.startswith((f"{shorter}.", f"{shorter}["))


def _unknown_key_hint(key: Scalar, valid_keys: list[str], sections: tuple[Field, ...]) -> str:
    """Return a hint for an unknown key: a similar key, the same key in another section, or the valid keys."""
    if key.text == "<<":
        return "YAML merge keys are not supported, so write out the keys"
    suggestion = closest_match(key.text, valid_keys)
    if suggestion:
        return f"did you mean {suggestion}?"
    other_paths = [
        f"{field.key}.{subfield.key}"
        for field in sections
        if isinstance(field.shape, Section)
        for subfield in field.shape.fields
        if subfield.key == key.text
    ]
    if other_paths:
        return f"did you mean {' or '.join(other_paths)}?"
    return f"use one of {', '.join(valid_keys)}"
