"""Work out which tables an nft script leaves behind, and write them as ``nft list ruleset`` does."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from meshnet.model.errors import RulesError, RuleSyntaxError
from meshnet.rules.nftables.parse import FAMILIES, ListedTable, parse_tables
from meshnet.rules.pasted.lines import Line
from meshnet.rules.pasted.shell import VARIABLE, Variables

HINT = "load the rules in a spare network namespace, and use the output of nft list ruleset"
PIECE = re.compile(r'"[^"]*"|#.*|[{};]|[^"#{};]+|"')
BLOCK_HEADER = re.compile(r"\s*(?:(?:add|create) +)?(?:table|chain|set|map) [^@]*")
DEFINE = re.compile(r"(?:re)?define +(\w+) *= *(.*)")
NESTED_SET = re.compile(r"(?<=[{,]) *+\{([^{}]*+)\}(?= *[,}])")
SCRIPT_SYNTAX = re.compile(r"\n(?:add|create|insert|replace|rename|delete|destroy|flush|(?:re|un)?define|include) ")
OTHER_OBJECTS = ("counter", "quota", "limit", "ct", "flowtable", "secmark", "synproxy")


def parse_script(lines: list[Line], name: str) -> tuple[ListedTable, ...]:
    """Parse a listing or a script. The line numbers in results and errors are those of the input."""
    text = "\n".join(line for _, line in lines)
    if not _is_listing("\n" + text):
        lines = _Script().run(lines, name)
        text = "\n".join(line for _, line in lines)
    try:
        tables = parse_tables(text, name)
    except RulesError as error:
        location = re.compile(rf"^{re.escape(name)}:(\d+)")
        problems = [location.sub(lambda m: f"{name}:{lines[int(m[1]) - 1][0]}", problem) for problem in error.problems]
        raise RulesError(problems, error.hint) from None
    for table in tables:
        numbers = table.locations.lines
        for key, number in numbers.items():
            numbers[key] = lines[number - 1][0]
    return tables


def _is_listing(text: str) -> bool:
    headers = re.findall(r"\ntable ([^{\n]*)(\{?)", text)
    are_distinct_blocks = len({name for name, brace in headers if brace}) == len(headers)
    return are_distinct_blocks and "$" not in text and not SCRIPT_SYNTAX.search(text)


def _statements(lines: Iterable[Line]) -> Iterator[Line]:
    """Yield each statement as one line. The header of a block ends with "{", and its end is a "}" of its own."""
    pieces: list[str] = []
    depth = start = 0  # depth counts the braces of values
    for number, line in lines:
        for piece in (*PIECE.findall(line), "\n"):
            if piece.startswith("#"):
                continue
            start = start if pieces else number
            opens_block = piece == "{" and not depth and bool(pieces and BLOCK_HEADER.fullmatch(pieces[0]))
            if opens_block or (not depth and piece in ("\n", ";", "}")):
                if statement := "".join(pieces).strip():
                    yield start, f"{statement} {{" if opens_block else statement
                if piece == "}":
                    yield number, piece
                pieces = []
            else:
                depth += (piece == "{") - (piece == "}")
                pieces.append(piece if piece[0] == '"' else piece.replace("\n", " ").replace("\t", " "))
    if pieces:
        raise RuleSyntaxError("missing '}' at the end of the input; is the file truncated?")


class _Block:
    """A table, chain or set. ``entries`` holds a chain's rules or a set's elements."""

    def __init__(self, kind: str, line: int) -> None:
        self.kind, self.line = kind, line
        self.properties: dict[str, str] = {}
        self.entries: list[Line] = []
        self.children: dict[str, _Block] = {}

    def child(self, kind: str, name: str, line: int) -> _Block:
        return self.children.setdefault(f"{kind} {name}", _Block(kind, line))

    def existing(self, kind: str, name: str) -> _Block:
        if f"{kind} {name}" not in self.children:
            raise RuleSyntaxError(f"{kind} {name} is not defined in this text")
        return self.children[f"{kind} {name}"]

    def add_elements(self, text: str, line: int) -> None:
        if elements := text.partition("{")[2].rpartition("}")[0].strip(" ,"):
            self.entries.append((line, elements))

    def listing(self) -> Iterator[Line]:
        for keyword in sorted(self.properties, key=lambda keyword: keyword != "type"):
            yield self.line, self.properties[keyword]
        if self.kind == "chain":
            yield from self.entries
        elif self.entries:
            yield self.line, f"elements = {{ {', '.join(text for _, text in self.entries)} }}"
        for header, child in self.children.items():
            yield child.line, f"{header} {{"
            yield from child.listing()
            yield child.line, "}"


class _Script:
    def __init__(self) -> None:
        self._ruleset = _Block("ruleset", 0)
        self._open: list[_Block] = []
        self._variables = Variables()
        self._line = 1

    def run(self, lines: list[Line], name: str) -> list[Line]:
        try:
            for number, statement in _statements(lines):
                self._line = number
                self._apply(self._expand(statement) if "$" in statement else statement)
            if self._open:
                raise RuleSyntaxError("missing '}' at the end of the input; is the file truncated?")
        except RuleSyntaxError as error:
            raise RulesError(f"{name}:{self._line}: {error}", HINT) from None
        return list(self._ruleset.listing())

    def _expand(self, statement: str) -> str:
        parts = statement.split('"')
        for index in range(0, len(parts), 2):
            for reference in VARIABLE.finditer(parts[index]):
                if reference[1] not in self._variables.values:
                    raise RuleSyntaxError(f"the value of {reference[0]} is unknown")
            parts[index] = self._variables.expand(parts[index])
        return NESTED_SET.sub(r"\1", '"'.join(parts))

    def _apply(self, statement: str) -> None:
        keyword, rest = _first_word(statement)
        if definition := DEFINE.fullmatch(statement):
            self._variables.values[definition[1]] = definition[2]
        elif keyword == "undefine":
            self._variables.values.pop(rest, None)
        elif keyword == "include":
            raise RuleSyntaxError(f"the script includes {rest}, and meshnet doesn't open included files")
        elif not self._open:
            self._command(*(("add", statement) if keyword == "table" else (keyword, rest)))
        elif statement == "}":
            self._open.pop()
        elif statement.endswith("{"):
            if self._open[-1].kind != "table" or keyword not in ("chain", "set", "map"):
                raise RuleSyntaxError(f"expected '}}' before this {keyword}")
            self._open.append(self._open[-1].child(keyword, rest[:-1].strip(), self._line))
        elif self._open[-1].kind == "chain" and keyword not in ("type", "policy", "comment", "flags"):
            self._open[-1].entries.append((self._line, statement))
        elif keyword.startswith("elements"):
            self._open[-1].add_elements(statement, self._line)
        else:
            self._open[-1].properties[statement if keyword in OTHER_OBJECTS else keyword] = statement

    def _command(self, verb: str, text: str) -> None:
        kind, text = _first_word(text)
        if verb == "list" or kind in OTHER_OBJECTS:
            return
        if (verb, kind) == ("flush", "ruleset"):
            prefix = f"table {text} " if text else ""
            tables = self._ruleset.children
            self._ruleset.children = {key: table for key, table in tables.items() if not key.startswith(prefix)}
            return
        family, rest = _first_word(text)
        family, rest = (family, rest) if family in FAMILIES else ("ip", text)
        table, rest = _first_word(rest)
        parent, name = self._ruleset, f"{family} {table}"
        if kind != "table":
            parent = parent.existing("table", name)
            name, rest = _first_word(rest)
        self._change(verb, kind, parent, name, rest)

    def _change(self, verb: str, kind: str, parent: _Block, name: str, rest: str) -> None:
        match verb, kind:
            case "add" | "create", "table" | "chain" | "set" | "map" if rest in ("", "{"):
                block = parent.child(kind, name, self._line)
                if rest:
                    self._open.append(block)
            case "delete" | "destroy", "table" | "chain" | "set" | "map" if not rest:
                parent.children.pop(f"{kind} {name}", None)
            case "flush", "table":
                for block in parent.child(kind, name, self._line).children.values():
                    if block.kind == "chain":
                        block.entries.clear()
            case "flush", "chain" | "set" | "map":
                parent.existing(kind, name).entries.clear()
            case "add" | "create", "element":
                block = parent.children.get(f"map {name}") or parent.existing("set", name)
                block.add_elements(rest, self._line)
            case "add" | "insert", "rule" if not rest.startswith(("handle ", "position ")):
                rules = parent.existing("chain", name).entries
                position = len(rules) if verb == "add" else 0
                if index := re.fullmatch(r"index +([0-9]{1,9}) +(.*)", rest):
                    position, rest = int(index[1]) + (verb == "add"), index[2]
                rules.insert(position, (self._line, rest))
            case _:
                raise RuleSyntaxError(f"cannot work out the effect of this '{verb} {kind}' command")


def _first_word(text: str) -> tuple[str, str]:
    word, _, rest = text.partition(" ")
    return word, rest.lstrip()
