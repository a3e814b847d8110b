"""Parse the shell subset. Any other syntax is an error, because a guess would change which commands run.

The parser is meshnet's own, because tree-sitter-bash misreads ordinary scripts without an error.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator

from meshnet.core.model.errors import RuleSyntaxError
from meshnet.simulate.readers.lines import Line
from meshnet.simulate.readers.shell import tree
from meshnet.simulate.readers.shell.scanner import Scanner
from meshnet.simulate.readers.shell.tree import Assignment, Block, Command, Redirection, Text, Word, literal

OPENERS = ("if", "while", "until", "for", "case", "function", "{", "[[", "!", "select", "coproc")
CLOSERS = ("then", "elif", "else", "fi", "do", "done", "esac", "}")
DECLARATIONS = ("local", "export", "readonly", "declare", "typeset")
PLAIN_WORD = re.compile(r"[^ \t\n;&|<>()]++")
ASSIGNMENT = re.compile(r"([A-Za-z_][A-Za-z0-9_]*+)(\[[^\]]*+\])?(\+?)=")
FUNCTION_HEADER = re.compile(r"([\w:.-]++)[ \t]*+\([ \t]*+\)")
REDIRECTION = re.compile(r"([0-9]?|&(?=>))(<<<|<<-?|>>|[<>]&|>\||[<>](?![(>]))")
AND_OR = re.compile(r"&&|\|\|")
COMPARISON_SIGN = re.compile(r"[<>]")
REGULAR_EXPRESSION = re.compile(r"""(?:[^ \t\n`$]|\$(?!\())++""")


class Parser(Scanner):
    def __init__(self, lines: Iterator[Line], *, is_bash: bool, depth: int = 0) -> None:
        super().__init__(lines, is_bash=is_bash, depth=depth)
        self._here_documents: list[Redirection] = []

    def parse_line(self) -> Block:
        """Parse the commands of one line, with any further lines that they span. No later line is fetched."""
        commands = []
        self._skip_blanks()
        while self._peek() and not self._newline():
            commands.append(self._terminated())
        return Block(self.line, tuple(commands))

    def parse_all(self) -> Block:
        commands: list[Command] = []
        while self._peek():
            commands += self.parse_line().commands
        return Block(self.line, tuple(commands))

    def _parse_text(self, text: str) -> Block:
        lines = ((self.line, line) for line in text.split("\n"))
        return Parser(lines, is_bash=self._is_bash, depth=self._depth).parse_all()

    def _parenthesised(self) -> Block:
        outer = self._here_documents
        self._here_documents = []
        block = self._block(may_be_empty=True)
        self._close(")")
        if self._here_documents:
            raise RuleSyntaxError("the here-document must end before the closing parenthesis")
        self._here_documents = outer
        return block

    def _keyword(self) -> str:
        self._skip_blanks()
        word = PLAIN_WORD.match(self._text, self._position)
        return word[0] if word else ""

    def _take_keyword(self, keyword: str) -> bool:
        return self._keyword() == keyword and self._take(keyword)

    def _expect(self, keyword: str) -> None:
        if not self._take_keyword(keyword):
            raise self._unexpected(f"'{keyword}'")

    def _unexpected(self, expected: str) -> RuleSyntaxError:
        rest = self._text[self._position : self._position + 40].strip() or "the end of the line"
        return RuleSyntaxError(f"unsupported or invalid shell syntax: expected {expected} before {rest}")

    def _newline(self) -> bool:
        if not self._take("\n"):
            return False
        for redirection in self._here_documents:
            self._read_here_document(redirection)
        self._here_documents = []
        return True

    def _skip_lines(self) -> None:
        self._skip_blanks()
        while self._newline():
            self._skip_blanks()

    def _read_here_document(self, redirection: Redirection) -> None:
        texts = [part for part in redirection.target if isinstance(part, Text)]
        if len(texts) < len(redirection.target):
            raise RuleSyntaxError("the delimiter of a here-document must be plain text")
        delimiter = "".join(part.text for part in texts)
        is_verbatim = any(part.is_quoted for part in texts)
        lines: list[Line] = []
        is_continued = False
        for number, raw_line in self._lines:
            line = raw_line.lstrip("\t") if redirection.operator == "<<-" and not is_continued else raw_line
            if line == delimiter and not is_continued:
                break
            is_continued = not is_verbatim and (len(line) - len(line.rstrip("\\"))) % 2 == 1
            lines.append((number, line))
        else:
            raise RuleSyntaxError(f"the here-document has no closing line {delimiter[:40]} without blanks around it")
        if is_verbatim:
            redirection.body.extend((number, (Text(line, True),)) for number, line in lines)
            return
        body = Parser(iter(lines), is_bash=self._is_bash, depth=self._depth + 1)
        while body._peek():
            redirection.body.append((body.line, body._word("\n", is_quoted=True, escapable="$`\\")))
            body._take("\n")

    def _block(self, *, may_be_empty: bool = False) -> Block:
        commands = []
        with self._nested():
            self._skip_lines()
            while self._peek() and self._keyword() not in CLOSERS and not self._at(")", ";;"):
                commands.append(self._terminated())
                self._skip_lines()
        if not commands and not may_be_empty:
            raise self._unexpected("a command")
        return Block(self.line, tuple(commands))

    def _terminated(self) -> Command:
        command = self._and_or()
        if self._take("&"):
            command = tree.Subshell(command.line, command, in_background=True)
        elif not (self._at(";;", "\n", ")") or self._take(";") or self._keyword() in CLOSERS or not self._peek()):
            raise self._unexpected("the end of the command")
        self._skip_blanks()
        return command

    def _and_or(self, operand: Callable[[], Command] | None = None) -> Command:
        operand = operand or self._pipeline
        first = operand()
        rest = []
        while operator := self._scan(AND_OR):
            self._skip_lines()
            rest.append((operator[0], operand()))
        return tree.AndOr(first.line, first, tuple(rest)) if rest else first

    def _pipeline(self) -> Command:
        is_negated = self._take_keyword("!")
        stages = [self._command()]
        while not self._at("||") and self._take("|"):
            self._skip_lines()
            stages.append(self._command())
        command = tree.Pipeline(stages[0].line, tuple(stages)) if stages[1:] else stages[0]
        return tree.Negation(command.line, command) if is_negated else command

    def _command(self) -> Command:
        keyword = self._keyword()
        line = self.line
        redirections: list[Redirection] = []
        if keyword in OPENERS or self._at("("):
            command = self._compound(keyword, line)
        elif keyword in CLOSERS:
            raise self._unexpected("a command")
        elif header := self._scan(FUNCTION_HEADER):
            command = self._function(header[1], line)
        else:
            command = self._simple(line, redirections)
        while self._redirection(redirections):
            pass
        return tree.Redirected(line, command, tuple(redirections)) if redirections else command

    def _compound(self, keyword: str, line: int) -> Command:
        if self._take("(("):
            self._require_bash("((…))")
            calculation = tree.Calculation(line, self._expression())
            self._close("))")
            return calculation
        if self._take("("):
            return tree.Subshell(line, self._parenthesised())
        parsers: dict[str, Callable[[int], Command]] = {
            "if": self._if,
            "while": lambda line: tree.While(line, self._block(), self._loop_body()),
            "until": lambda line: tree.While(line, tree.Negation(line, self._block()), self._loop_body()),
            "for": self._for,
            "case": self._case,
            "function": self._bash_function,
            "{": self._group,
            "[[": self._conditional,
        }
        if keyword not in parsers:
            raise RuleSyntaxError(f"unsupported shell syntax: {keyword}")
        self._take(keyword)
        return parsers[keyword](line)

    def _group(self, line: int) -> Block:
        block = self._block()
        self._expect("}")
        return Block(line, block.commands)

    def _bash_function(self, line: int) -> Command:
        self._require_bash("the keyword function")
        self._skip_blanks()
        header = self._scan(FUNCTION_HEADER)
        return self._function(header[1] if header else literal(self._word()), line)

    def _function(self, name: str, line: int) -> Command:
        if not name.isidentifier():
            self._require_bash(f"the function name {name[:40]}")
        self._skip_lines()
        with self._nested():
            return tree.Function(line, name, self._command())

    def _if(self, line: int) -> Command:
        condition = self._block()
        self._expect("then")
        then = self._block()
        if self._take_keyword("elif"):
            with self._nested():
                return tree.If(line, condition, then, self._if(self.line))
        otherwise = self._block() if self._take_keyword("else") else Block(line, ())
        self._expect("fi")
        return tree.If(line, condition, then, otherwise)

    def _loop_body(self) -> Block:
        self._skip_blanks()
        self._take(";")
        self._skip_lines()
        self._expect("do")
        body = self._block()
        self._expect("done")
        return body

    def _words(self) -> tuple[Word, ...]:
        words = []
        self._skip_blanks()
        while word := self._word():
            words.append(word)
            self._skip_blanks()
        return tuple(words)

    def _for(self, line: int) -> Command:
        self._skip_blanks()
        if self._take("(("):
            self._require_bash("for ((…))")
            expressions = []
            for closer in (";", ";", "))"):
                expressions.append(self._expression())
                self._close(closer)
            start, condition, step = expressions
            loop = tree.While(line, tree.Calculation(line, condition), self._loop_body(), step)
            return Block(line, (tree.Negation(line, tree.Calculation(line, start)), loop))
        name = literal(self._word())
        if not name.isidentifier():
            raise self._unexpected("the name of a variable")
        self._skip_lines()
        words = self._words() if self._take_keyword("in") else ((tree.Parameter("@", True),),)
        return tree.For(line, name, words, self._loop_body())

    def _case(self, line: int) -> Command:
        self._skip_blanks()
        subject = self._word()
        self._skip_lines()
        self._expect("in")
        self._skip_lines()
        branches = []
        while not self._take_keyword("esac"):
            self._take("(")
            patterns = self._words()
            while self._take("|"):
                patterns += self._words()
            self._close(")")
            branches.append((patterns, self._block(may_be_empty=True)))
            if self._keyword() != "esac":
                self._close(";;")
            self._skip_lines()
        return tree.Case(line, subject, tuple(branches))

    def _conditional(self, line: int) -> Command:
        self._require_bash("[[…]]")
        command = self._alternatives()
        self._expect("]]")
        return tree.Subshell(line, command, is_test=True)

    def _alternatives(self) -> Command:
        """Parse the inside of ``[[ … ]]``, where && binds more tightly than ||."""
        with self._nested():
            command = self._and_or(self._comparison)
        if not isinstance(command, tree.AndOr):
            return command
        groups: list[list[Command]] = [[command.first]]
        for operator, operand in command.rest:
            groups += [[]] if operator == "||" else []
            groups[-1].append(operand)
        first, *rest = (tree.AndOr(head.line, head, tuple(("&&", test) for test in tail)) for head, *tail in groups)
        return tree.AndOr(command.line, first, tuple(("||", group) for group in rest))

    def _comparison(self) -> Command:
        self._skip_lines()
        if self._take_keyword("!"):
            with self._nested():
                return tree.Negation(self.line, self._comparison())
        if self._take("("):
            command = self._alternatives()
            self._close(")")
            self._skip_blanks()
            return command
        words: list[Word] = []
        while self._keyword() != "]]":
            is_expression = bool(words) and literal(words[-1]) == "=~"
            raw = self._scan(REGULAR_EXPRESSION if is_expression else COMPARISON_SIGN)
            if not (word := (Text(raw[0]),) if raw else self._word()):
                break
            words.append(word)
        return tree.Comparison(self.line, tuple(words))

    def _redirection(self, redirections: list[Redirection]) -> bool:
        self._skip_blanks()
        if not (match := self._scan(REDIRECTION)):
            return False
        descriptor, operator = match.groups()
        if descriptor == "&" or operator == "<<<":
            self._require_bash(match[0])
        self._skip_blanks()
        if not (target := self._word()):
            raise self._unexpected("the name of a file")
        redirections.append(Redirection(descriptor or ("0" if operator[0] == "<" else "1"), operator, target, []))
        if operator in ("<<", "<<-"):
            self._here_documents.append(redirections[-1])
        return True

    def _simple(self, line: int, redirections: list[Redirection]) -> Command:
        assignments: list[Assignment] = []
        declared: list[Assignment] = []
        words: list[Word] = []
        while True:
            if self._redirection(redirections):
                continue
            if (not words or literal(words[0]) in DECLARATIONS) and (match := self._scan(ASSIGNMENT)):
                (declared if words else assignments).append(self._assignment(match))
            elif word := self._word():
                words.append(word)
            else:
                break
        if not (assignments or words or redirections):
            raise self._unexpected("a command")
        return tree.Simple(line, tuple(assignments), tuple(words), tuple(declared))

    def _assignment(self, match: re.Match[str]) -> Assignment:
        name, index, plus = match.groups()
        if index:
            raise RuleSyntaxError(f"unsupported shell syntax: an assignment to {name}{index[:40]}")
        if plus:
            self._require_bash("+=")
        if not self._take("("):
            return Assignment(name, (self._word(),), appends=bool(plus))
        self._require_bash("an array")
        words = list(self._words())
        while self._newline():
            words += self._words()
        self._close(")")
        if any(isinstance(word[0], Text) and word[0].text.startswith("[") and not word[0].is_quoted for word in words):
            raise RuleSyntaxError("unsupported shell syntax: an array with keys")
        return Assignment(name, tuple(words), is_array=True, appends=bool(plus))
