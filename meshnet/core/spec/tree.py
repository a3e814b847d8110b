"""Parse YAML or JSON text into a node tree.

The tree is built directly from PyYAML's parser events. This is three times as fast as ``yaml.compose`` and needs no
recursion. It also lets meshnet detect tags, anchors and extra documents.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import yaml

from meshnet.core.model.errors import MAX_PROBLEMS, SpecError
from meshnet.core.spec.nodes import ListNode, Mapping, Node, Scalar, printable
from meshnet.core.spec.problem import ROOT_PATH, Problem, to_spec_error

ErrorFactory = Callable[[int, str, str], SpecError]

MAX_DEPTH = 16
"""A spec is at most six levels deep. This limit stops deeply nested input before it slows down the parser."""

MAX_NODES = 250_000
MAX_SIZE_MIB = 4
"""A spec with every list at its maximum length has 110,000 entries and is 2 MiB in size."""

UNQUOTED_PATTERN = re.compile(r"\*[^\s,\]}]*")
COMMENT = re.compile(r"(?:^|[ \t])#")
UNICODE_SPACE = re.compile("[\u00a0\u2000-\u200b\u202f\u205f\u3000]")
"""They look like a space, or like nothing, but YAML reads them as letters. Web pages and chat programs insert them."""

TOO_DEEP = f"nested more than {MAX_DEPTH} levels deep", "a spec has at most six levels"
HEADER_HINT = "a spec starts with apiVersion: meshnet/v1 and kind: Interception"


def parse_tree(text: str, file: str) -> Mapping:
    """Parse a document and return its root mapping.

    Raises SpecError if the text is too large, is not valid YAML, or does not contain exactly one mapping.
    """
    if len(text) > MAX_SIZE_MIB * 1024 * 1024:
        raise to_spec_error(file, [Problem(1, ROOT_PATH, "file is too large", f"the limit is {MAX_SIZE_MIB} MiB")])
    builder = _TreeBuilder(file)
    with naming_unicode_spaces(text, file):
        for event in _parse_events(text, builder.fatal_error):
            builder.handle_event(event)
    root = builder.root
    if root is None or (isinstance(root, Scalar) and root.is_null):
        builder.problems.append(Problem(1, ROOT_PATH, "file is empty", HEADER_HINT))
    elif not isinstance(root, Mapping):
        actual = "a list" if isinstance(root, ListNode) else f"a single value ({printable(root.text)})"
        builder.problems.append(Problem(root.line, ROOT_PATH, f"expected a mapping, got {actual}", HEADER_HINT))
    if builder.problems or not isinstance(root, Mapping):
        raise to_spec_error(file, _unicode_spaces(text) or builder.problems)
    return root


@contextmanager
def naming_unicode_spaces(text: str, file: str) -> Iterator[None]:
    """Replace a SpecError by the places of the text's Unicode spaces, which cause errors that don't point to them."""
    try:
        yield
    except SpecError:
        if problems := _unicode_spaces(text):
            raise to_spec_error(file, problems) from None
        raise


def _unicode_spaces(text: str) -> list[Problem]:
    """Return a problem for each line that has a Unicode space before its comment."""
    problems = []
    for number, line in enumerate(text.split("\n"), 1):
        space = UNICODE_SPACE.search(line)
        if space and not COMMENT.search(line, 0, space.start()):
            name = "no-break space" if space[0] == "\u00a0" else "Unicode space"
            message = f"{name} (U+{ord(space[0]):04X}) in column {space.start() + 1}"
            problems.append(Problem(number, ROOT_PATH, message, "replace each one on this line with an ordinary space"))
        if len(problems) > MAX_PROBLEMS:
            break
    return problems


class _TreeBuilder:
    """Builds a node tree from YAML parser events.

    ``_stack`` contains the lists and mappings that are still open. For each of them, ``_pending_keys`` contains the key
    that is waiting for its value, or None.
    """

    def __init__(self, file: str) -> None:
        self._file = file
        self.root: Node | None = None
        self.problems: list[Problem] = []
        self._document_count = 0
        self._stack: list[ListNode | Mapping] = []
        self._pending_keys: list[Node | None] = []
        self._anchors: dict[str, Node] = {}
        self._node_count = 0

    def fatal_error(self, line: int, message: str, hint: str) -> SpecError:
        """Return the SpecError for a problem that stops parsing. It also lists the problems found earlier."""
        return to_spec_error(self._file, [*self.problems, Problem(line, ROOT_PATH, message, hint)])

    def handle_event(self, event: Any) -> None:
        name = type(event).__name__
        if name == "ScalarEvent":
            self._add_node(event, Scalar(event.start_mark.line + 1, event.value, unquoted=not event.style))
        elif name == "SequenceStartEvent":
            self._open_collection(event, ListNode(event.start_mark.line + 1, []))
        elif name == "MappingStartEvent":
            self._open_collection(event, Mapping(event.start_mark.line + 1, []))
        elif name in ("SequenceEndEvent", "MappingEndEvent"):
            self._stack.pop()
            self._pending_keys.pop()
        elif name == "AliasEvent":
            self._add_alias(event)
        elif name == "DocumentStartEvent":
            self._document_count += 1
            if self._document_count > 1:
                raise self.fatal_error(
                    event.start_mark.line + 1, "more than one YAML document", "put each spec in a separate file"
                )

    def _open_collection(self, event: Any, node: ListNode | Mapping) -> None:
        self._add_node(event, node)
        self._stack.append(node)
        self._pending_keys.append(None)
        if len(self._stack) > MAX_DEPTH:
            message, hint = TOO_DEEP
            raise self.fatal_error(node.line, message, hint)

    def _add_alias(self, event: Any) -> None:
        """Add the node that an alias refers to.

        An alias may create a cycle. That is harmless, because the tree is later read only to a fixed depth.
        """
        line = event.start_mark.line + 1
        node = self._anchors.get(event.anchor)
        if node is None:
            raise self.fatal_error(
                line,
                f"undefined YAML alias (*{printable(event.anchor)})",
                "define the anchor first, or write out the value",
            )
        match node:  # copy the node so that it has the alias's line number
            case Scalar():
                self._attach(Scalar(line, node.text, node.unquoted))
            case ListNode():
                self._attach(ListNode(line, node.items))
            case Mapping():
                self._attach(Mapping(line, node.entries))

    def _add_node(self, event: Any, node: Node) -> None:
        """Add a new node to the tree, recording its anchor and reporting any YAML tag as a problem."""
        if event.tag is not None:
            tag = printable(event.tag.replace("tag:yaml.org,2002:", "!!"))
            self.problems.append(Problem(node.line, ROOT_PATH, f"unsupported YAML tag ({tag})", "remove the tag"))
        if event.anchor is not None:
            self._anchors[event.anchor] = node
        self._attach(node)

    def _attach(self, node: Node) -> None:
        """Attach a node to the innermost open collection, or make it the root."""
        self._node_count += 1
        if self._node_count > MAX_NODES:
            raise self.fatal_error(
                node.line, f"file has more than {MAX_NODES} values", "shorten the lists by using CIDRs and ranges"
            )
        if not self._stack:
            self.root = node
            return
        parent = self._stack[-1]
        if isinstance(parent, ListNode):
            parent.items.append(node)
            return
        key = self._pending_keys[-1]
        if key is None:
            self._pending_keys[-1] = node
        else:
            parent.entries.append((key, node))
            self._pending_keys[-1] = None


def _parse_events(text: str, make_error: ErrorFactory) -> Iterator[Any]:
    """Yield YAML parser events. On invalid input, raise the error built by ``make_error(line, message, hint)``."""
    loader = getattr(yaml, "CBaseLoader", yaml.BaseLoader)
    if text.lstrip("\ufeff \t\r\n")[:1] == "{":
        # JSON may be indented with tabs, but some YAML parsers reject them.
        text = text.replace("\t", " ")
    try:
        yield from yaml.parse(text, Loader=loader)
    except yaml.reader.ReaderError as error:
        offset = error.position if isinstance(error.position, int) else 0
        # The offset counts characters if the encoding is "unicode", and bytes otherwise.
        preceding_bytes = (
            text.encode("utf-8", "replace")[:offset] if error.encoding != "unicode" else text[:offset].encode()
        )
        raise make_error(
            preceding_bytes.count(b"\n") + 1,
            f"invalid character ({printable(error.reason)})",
            "save the file as UTF-8 text",
        ) from None
    except yaml.MarkedYAMLError as error:
        raise make_error(*_describe_syntax_error(error, text)) from None
    except UnicodeError as error:
        line = text.count("\n", 0, getattr(error, "start", 0)) + 1
        raise make_error(line, "invalid character (unpaired surrogate)", "save the file as UTF-8 text") from None


def _describe_syntax_error(error: yaml.MarkedYAMLError, text: str) -> tuple[int, str, str]:
    """Return (line, message, hint) for a YAML syntax error."""
    position = error.problem_mark or error.context_mark
    line = position.line + 1 if position else 1
    lines = text.splitlines()
    reason = ", ".join(part for part in (error.context, error.problem) if part)
    source_line = lines[line - 1] if line <= len(lines) else ""
    indentation = source_line.removesuffix(source_line.lstrip())
    if "\t" in indentation:
        return (line, "tab in indentation", "YAML must be indented with spaces")
    if "nesting depth" in reason:  # libyaml's own depth limit can trigger before the MAX_DEPTH check
        return line, *TOO_DEEP
    if "scanning an alias" in reason:
        start = error.context_mark or position
        pattern = UNQUOTED_PATTERN.match(source_line, start.column if start else 0)
        example = printable(pattern[0]) if pattern else "the value"
        return (line, "invalid YAML (an unquoted * starts an alias)", f'write "{example}" with the quotes')
    if "node content" in reason:  # PyYAML's wording for "expected a value"
        return (
            line,
            "missing value or unbalanced bracket",
            'check for an extra comma or bracket, or an IPv6 address that needs quotes, as in ["::6"]',
        )
    return (line, f"invalid YAML ({printable(reason, max_length=160)})", "check the indentation, quotes and brackets")
