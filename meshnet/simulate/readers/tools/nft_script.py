"""Work out which tables an nft script leaves behind, and write them as ``nft list ruleset`` does."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from meshnet.core.model.errors import RulesError, RuleSyntaxError
from meshnet.core.rules.nftables.parse import FAMILIES, ListedTable, parse_tables
from meshnet.simulate.readers.lines import Line
from meshnet.simulate.readers.shell.state import CommandFailed, Run
from meshnet.simulate.readers.tools.nft_objects import QUOTED, Block, Objects, shared_table_error

VARIABLE = re.compile(r"\$(\w*+)")
PIECE = re.compile(r'"[^"]*"|#.*|[{};]|[^"#{};]+|"')
BLOCK_HEADER = re.compile(r"\s*(?:(?:add|create) +)?(?:table|chain|set|map) [^@]*")
VERBS = ("add", "create", "insert", "replace", "rename", "delete", "destroy", "flush", "list", "reset", "get")
KINDS = ("ruleset", "table", "chain", "rule", "set", "map", "element")
DEFINE = re.compile(r"(?:re)?define +(\w+) *= *(.*)")
NESTED_SET = re.compile(r"(?<=[{,]) *+\{([^{}]*+)\}(?= *[,}])")
SCRIPT_SYNTAX = re.compile(r"\n(?:add|create|insert|replace|rename|delete|destroy|flush|(?:re|un)?define|include) ")
VERBLESS = re.compile(r"\n(?:rule|element(?!s = )|(?:chain|set|map) [^\s{]++ ++[^\s{])")
BLOCK_NAME = re.compile(r"\n(?:chain|set|map) ++([^\s{]++)")
REPEATED_ELEMENTS = re.compile(r"\nelements[^}]*+\}[^}]*\nelements")
MAX_HANDWRITTEN_LINES = 5_000
REMOVAL = re.compile(r"\b(?:flush|delete|destroy|replace) ")
FLAGS_ONLY = re.compile(r"(?:add )?table \S++(?: ++[^\s{]++)?(?: ++\{(?: flags \w++)? \})?")
UNTERMINATED = re.compile(r"\b(?:hook \w++ priority [^;{}]{1,40}+|policy (?:accept|drop) *+)\}")
NAMED_LISTING = re.compile(r"list ++(?:table|chain|set|map) ")
OTHER_OBJECTS = ("counter", "quota", "limit", "ct", "flowtable", "secmark", "synproxy")
CHAIN_PROPERTIES = ("type", "policy", "comment", "flags")


def parse_listing(lines: list[Line], name: str) -> tuple[ListedTable, ...]:
    """Parse tables as ``nft list`` prints them. The line numbers in results and errors are those of the input."""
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


def is_listing(lines: list[Line]) -> bool:
    """Return whether the lines only define distinct tables, so that there is nothing to work out."""
    text = "".join(f"\n{line}" for _, line in lines)
    headers = re.findall(r"\ntable ([^{\n]*)(\{?)", text)
    if "\nelements" in text and (len(lines) <= MAX_HANDWRITTEN_LINES or _has_repeated_definition(text)):
        return False  # people define sets piece by piece, and make mistakes that only the slower NftScript reports
    are_distinct_blocks = len({name for name, brace in headers if brace}) == len(headers)
    return are_distinct_blocks and "$" not in text and not SCRIPT_SYNTAX.search(text) and not VERBLESS.search(text)


def _has_repeated_definition(text: str) -> bool:
    names_by_table = map(BLOCK_NAME.findall, text.split("\ntable "))
    return any(len(set(names)) < len(names) for names in names_by_table) or bool(REPEATED_ELEMENTS.search(text))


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


class NftScript:
    """Follows nft's input, one transaction at a time."""

    def __init__(self, run: Run) -> None:
        self.objects = Objects(run)
        self._run = run
        self._open: list[Block] = []
        self._variables: dict[str, str] = {}

    def load(self, lines: list[Line]) -> None:
        """Follow pasted text, which may clean up tables that an earlier run has left."""
        self.objects.is_pasted = True
        try:
            self._follow(lines)
        except CommandFailed as error:
            raise RuleSyntaxError(str(error)) from None

    def run(self, lines: list[Line], *, is_test: bool = False) -> None:
        """Follow one call of nft. Raises CommandFailed, having changed nothing, if nft would reject it."""
        self.objects.is_pasted = False
        self._variables = {}
        self.objects.begin()
        statements = [text for _, text in _statements(lines)]
        if statements[1:] and any(text.startswith("rename ") for text in statements):
            raise RuleSyntaxError("cannot work out a rename together with other changes, which still see the old name")
        if statements[1:] and any(NAMED_LISTING.match(text) for text in statements):
            raise RuleSyntaxError("nft may fail to list an object while it changes others; use a separate command")
        for self._run.line, text in lines:
            if UNTERMINATED.search(QUOTED.sub("", text).partition("#")[0]):
                raise RuleSyntaxError("nft needs a semicolon after a chain's priority or policy")
        try:
            self._follow(lines)
        except CommandFailed as error:
            may_be_undone = any(number >= self._run.line and REMOVAL.search(text) for number, text in lines)
            if self.objects.fails_at_commit and may_be_undone:
                raise RuleSyntaxError(str(error)) from None
            self.objects.roll_back()
            raise
        if self.objects.changes_flags and not FLAGS_ONLY.fullmatch(" ".join(statements)):
            raise RuleSyntaxError("the kernel may reject a change to a table's flags together with other changes")
        if is_test:
            self.objects.roll_back()

    def _follow(self, lines: list[Line]) -> None:
        self._open = []
        for self._run.line, statement in _statements(lines):
            self._apply(self._expand(statement) if "$" in statement else statement)
            if not self._open:
                self.objects.check()
        if self._open:
            raise RuleSyntaxError("missing '}' at the end of the input; is the file truncated?")

    def _expand(self, statement: str) -> str:
        parts = statement.split('"')
        parts[::2] = (VARIABLE.sub(self._look_up, part) for part in parts[::2])
        return NESTED_SET.sub(r"\1", '"'.join(parts))

    def _look_up(self, reference: re.Match[str]) -> str:
        if reference[1] not in self._variables:
            raise RuleSyntaxError(f"the value of {reference[0]} is unknown")
        self._run.count_expansion(len(self._variables[reference[1]]))
        return self._variables[reference[1]]

    def _apply(self, statement: str) -> None:
        keyword, rest = _first_word(statement)
        if definition := DEFINE.fullmatch(statement):
            if keyword == "define" and definition[1] in self._variables and not self._open:
                raise CommandFailed(f"{definition[1]} is defined twice")
            self._variables[definition[1]] = definition[2]
        elif keyword == "undefine":
            self._variables.pop(rest, None)
        elif keyword == "include":
            raise RuleSyntaxError(f"the script includes {rest}, and meshnet doesn't open included files")
        elif not self._open:
            self._command(*((keyword, rest) if keyword in VERBS else ("add", statement)))
        elif statement == "}":
            self._open.pop()
        else:
            self._apply_in_block(self._open[-1], keyword, statement)

    def _apply_in_block(self, block: Block, keyword: str, statement: str) -> None:
        if statement.endswith("{"):
            if block.kind != "table" or keyword not in ("chain", "set", "map"):
                raise RuleSyntaxError(f"expected '}}' before this {keyword}")
            block.next_handle = None  # versions of nft create the contents of a block in different orders
            self._open.append(self.objects.add(block, keyword, _first_word(statement)[1][:-1].strip()))
        elif block.kind == "chain" and keyword not in CHAIN_PROPERTIES:
            self.objects.add_rule(block, "add", statement)
        elif keyword.startswith("elements"):
            self.objects.add_elements(block, statement)
        else:
            self.objects.set_property(block, statement if keyword in OTHER_OBJECTS else keyword, statement)

    def _command(self, verb: str, text: str) -> None:
        kind, rest = _first_word(text)
        if kind not in (*KINDS, *OTHER_OBJECTS) and verb == "add":
            kind = "rule"
            rest = text
        if verb == "reset" or (verb in ("list", "get") and (self.objects.is_pasted or kind not in KINDS[1:])):
            return
        if (verb, kind) == ("flush", "ruleset") and rest in ("", *FAMILIES):
            self.objects.flush_ruleset(rest)
            return
        family, after_family = _first_word(rest)
        family, rest = (family, after_family) if family in FAMILIES else ("ip", rest)
        table, rest = _first_word(rest)
        parent = self.objects.ruleset
        name = f"{family} {table}"
        if name in self.objects.foreign_tables and family not in self.objects.flushed_families:
            raise shared_table_error(name)
        if kind in OTHER_OBJECTS:
            if known_table := parent.children.get(f"table {name}"):
                known_table.next_handle = None
            return
        if kind not in KINDS[1:] or not table:
            raise RuleSyntaxError(f"cannot work out the effect of this '{verb} {kind[:40]}' command")
        if kind != "table":
            parent = parent.existing("table", name)
            name, rest = _first_word(rest)
        self._change(verb, kind, parent, name, rest)

    def _change(self, verb: str, kind: str, parent: Block, name: str, rest: str) -> None:
        objects = self.objects
        match verb, kind:
            case "add" | "create", "table" | "chain" | "set" | "map" if rest in ("", "{"):
                block = objects.add(parent, kind, name, must_be_new=verb == "create")
                self._open += [block] if rest else []
            case "delete" | "destroy", "table" | "chain" | "set" | "map" if not rest and "handle" not in name.split():
                objects.delete(parent, kind, name, must_exist=verb == "delete")
            case "flush", "table" | "chain" | "set" | "map" if not rest:
                objects.flush(parent, kind, name)
            case "list", "table" | "chain" | "set" | "map" if not rest:
                parent.existing(kind, name)
            case "rename", "chain":
                objects.rename_chain(parent, name, rest)
            case "add" | "create" | "delete", "element":
                block = parent.children.get(f"map {name}") or parent.existing("set", name)
                (objects.delete_elements if verb == "delete" else objects.add_elements)(block, rest)
                if verb == "create" and not objects.is_pasted:
                    raise RuleSyntaxError("cannot work out whether these elements are new; use 'add element'")
            case "add" | "insert" | "replace" | "delete", "rule":
                objects.add_rule(parent.existing("chain", name), verb, rest)
            case _:
                raise RuleSyntaxError(f"cannot work out the effect of this '{verb} {kind}' command")


def _first_word(text: str) -> tuple[str, str]:
    word, _, rest = text.partition(" ")
    return word, rest.lstrip()
