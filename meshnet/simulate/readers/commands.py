"""Tell the commands in a text from its prompts, prose and output, and pass them to the shell."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator

from meshnet.core.model.errors import RuleSyntaxError
from meshnet.simulate.readers.lines import Line
from meshnet.simulate.readers.prose import CHANGE, ENGLISH, PLAIN_TEXT, first_word, is_command
from meshnet.simulate.readers.shell.interpreter import Interpreter, start_script
from meshnet.simulate.readers.shell.parser import CLOSERS, Parser
from meshnet.simulate.readers.shell.programs import (
    REMOTE_WRAPPERS,
    TOOL,
    TOOL_IN_TEXT,
    WRAPPERS,
    find_tool,
    program_name,
)
from meshnet.simulate.readers.shell.state import Jump, Leave, Run, State, Status, Streams, is_known, split_lines
from meshnet.simulate.readers.shell.tree import Block
from meshnet.simulate.readers.tools.firewall import Firewall

PROMPT = re.compile(
    r"(?:\([\w.-]+\) )?"
    r"(?:(?:\[[^\]]{1,200}\]|[\w.-]+[@:][^\s#$]*+(?: [~/\w][^\s#$]*+)? ?|[/~][^\s#$]*+ ?|\w*sh-[\d.]+|\w+)[#$%]"
    r"|[$%\u276f\u279c]|(?P<trace>\++|\[#\])|PS [^>]{1,200}>)(?:\s+|$)"
)
CLEAR_PROMPT = re.compile(r"\$(?: |$)|\[?[\w.-]++@[\w.-]++[: ][^\s#$]*+[#$](?: |$)")
SHOW_FILE = re.compile(r"(?:sudo )?cat ([\w./-]++)")
SERVICE_HOOK = re.compile(
    r"(?P<start>(?:(?:Pre|Post)Up|ExecStart(?:Pre|Post)?) *= *[-+]?|(?:pre-|post-)?up +)"
    r"|(?:(?:Pre|Post)Down|Exec(?:Stop(?:Post)?|Reload)) *=|(?:pre-|post-)?down |source /etc/network/"
)
"""Where wg-quick, systemd and ifupdown take a command. Only those that start the service count."""
LOG_WORDS = re.compile(rf"(?:[Rr]unning|[Ee]xecuting)\b.{{0,100}}?(?=(?:/[\w/]*/)?{TOOL_IN_TEXT.pattern})")
LIST_MARK = re.compile(r"(?:RUN|[-*]) ++(?![|>-])")
RULE_OPTION = re.compile(r"(?:^| )-[AIjg] [A-Z$]|tables\S{0,10} .{0,40}-[AIDPFR] |\bnft (?:add|insert) ")
TOOL_ERROR = re.compile(r"ip6?tables[\w-]*(?: v[\d.]+(?: \(\w+\))?)?: |Error: |Bad argument ")
BARE_CAT = re.compile(r"""cat *+<<-? *+["'\\]?\w++["']?""")
DUMP_START = re.compile(r"\s*+(?:\*(?:raw|mangle|nat|filter)$|table .*\{|-[PNA] [A-Z]{3}|Chain \S++ \()")
RULES_IN_FILE = re.compile(r"\s*+(?:\*(?:raw|mangle|nat|filter)|table \S|add table )")


class Commands:
    """Finds the commands in a text and passes them to the shell.

    Outside a script, a line that isn't understood matters only if the text also has firewall commands.
    """

    def __init__(self, lines: list[Line], originals: dict[int, str], firewall: Firewall, run: Run) -> None:
        """``lines`` is shared with the caller, and has the next line at its end."""
        self.shell = Interpreter(run, firewall)
        self.is_nft_file = False
        self.is_involved = False  # whether the latest error concerns a command
        self.quoted_dumps: list[Line] = []  # what a bare cat prints outside a script
        self._lines = lines
        self._originals = originals
        self._firewall = firewall
        self._run = run
        self._fetched: list[Line] = []
        self._indentation = ""  # of the #! line
        self._is_verbatim = False
        self._has_ended = False
        self._obstacle: Line | None = None
        self._skipped_opener: Line | None = None
        self._unrun_line = 0  # the first that mentions a change without making one

    def start_file(self, line: str, number: int) -> None:
        """Begin a script, or a file for nft or iptables-restore, at its ``#!`` line."""
        if self._firewall.change_count and self.shell.state.shell:
            return  # inside a script, it is a comment
        state = State()
        self.is_nft_file = "nft" in line
        self.is_involved = True
        if start_script(state, line):
            self.shell.state = state
            self._has_ended = False
            self._is_verbatim = self._originals.get(number, "").strip() == line
            self._indentation = _indentation(self._originals.get(number, ""))
        self.is_involved = False

    def check_end_of_script(self) -> None:
        """End a script or an nft file where the text around it goes on: at a prompt, a fence or less indentation."""
        if not (self.shell.state.shell or self.is_nft_file) or not (line := self._lines[-1][1]):
            return
        is_outdented = not self._original(self._lines[-1]).startswith(self._indentation)
        if is_outdented or line.startswith(("```", "~~~")) or CLEAR_PROMPT.match(line):
            self.is_involved = True
            self.shell.finish()
            self.shell.state = State()
            self._indentation = ""
            self.is_involved = self.is_nft_file = self._is_verbatim = self._has_ended = False

    def is_script_line(self) -> bool:
        """Return whether the next line is a command, even if it looks like a log's prefix or part of a dump."""
        is_redirection = self._is_verbatim and self._original(self._lines[-1]).lstrip().startswith(">")
        return is_redirection or self._is_after_script or self._calls_function(self._lines[-1])

    @property
    def _is_after_script(self) -> bool:
        return self._has_ended and bool(self.shell.state.shell)

    def _calls_function(self, line: Line) -> bool:
        functions = self.shell.state.functions
        return bool(functions) and first_word(self._original(line).lstrip()) in functions

    def read(self, default_tool: str) -> None:
        """Consume a line of prose, or a command with all its lines. ``default_tool`` goes before a bare ``-t``."""
        self._fetched = [self._lines.pop()]
        number, line = self._fetched[0]
        if self._is_after_script:
            return
        changes = self._firewall.change_count
        self._run.line = number
        self.is_involved = True
        self.shell.is_at_prompt = False
        try:
            text, is_certain = self._command_text(line, default_tool)
            if text and (block := self._parse(text, is_certain)):
                is_quotation = BARE_CAT.fullmatch(text) and not self.shell.state.shell
                (self._quote if is_quotation else self._execute)(block)
        except RuleSyntaxError as error:
            mentions_change = any(CHANGE.search(text) or RULE_OPTION.search(text) for _, text in self._fetched)
            if mentions_change or self._run.is_exhausted or self._firewall.change_count != changes:
                raise
            self._obstacle = self._obstacle or (self._run.line, str(error))
        if self._firewall.change_count != changes:
            self._raise_obstacle()
            if self._lines and TOOL_ERROR.match(self._lines[-1][1]) and not self._firewall.may_fail:
                raise RuleSyntaxError("the next line says that this command failed; remove both lines")
        elif not self._unrun_line:
            self._unrun_line = next((number for number, text in self._fetched if CHANGE.search(text)), 0)
        self.is_involved = False

    def _command_text(self, line: str, default_tool: str) -> tuple[str, bool]:
        """Return a line without its prompt, or "" for prose, and whether it is certainly meant for a shell."""
        if self._is_verbatim or self._calls_function(self._fetched[0]):
            line = self._original(self._fetched[0]).removeprefix(self._indentation).lstrip()
        is_script = bool(self.shell.state.shell)
        if not is_script and (prompt := PROMPT.match(line)):
            text = line[prompt.end() :]
            self.shell.is_at_prompt = True
            if text.endswith("^C") and CHANGE.search(text):
                raise RuleSyntaxError("this command was cancelled with ^C; remove the line")
            if (shown := SHOW_FILE.fullmatch(text)) and self._lines and self._lines[-1][1].startswith("#!"):
                self._run.files[posixpath.normpath(shown[1])] = []  # it follows, so a call of it adds nothing
            if self._has_ended:  # the session goes on after a script, or in another shell
                self._has_ended = False
                self.shell.state.possible_jumps[Leave.SHELL] = "a condition: which shell runs it after the exit"
            return text if not prompt["trace"] or _is_traced_tool(text) else "", True
        if hook := SERVICE_HOOK.match(line) if not is_script else None:
            if hook["start"] and "%i" in line and TOOL.search(line):
                raise RuleSyntaxError("the value of %i is unknown; replace it with the name of the interface")
            return line[hook.end() :] if hook["start"] and TOOL.search(line) else "", True
        if line.startswith("-t ") and not is_script:
            return f"{default_tool} {line}", True
        if not is_script and (mark := LOG_WORDS.match(line) or LIST_MARK.match(line)):
            line = line[mark.end() :]
        starts_json = line == "{" and bool(self._lines) and self._original(self._lines[-1]).lstrip().startswith('"')
        if is_command(line, self.shell) and (is_script or not starts_json):
            return line, is_script or not PLAIN_TEXT.fullmatch(line)
        self._skip_prose(line)
        return "", False

    def _skip_prose(self, line: str) -> None:
        if first_word(line) in CLOSERS:  # it may be output, unless the start of its block was taken for prose
            self._obstacle = self._obstacle or self._skipped_opener
        if CHANGE.search(line):
            raise RuleSyntaxError(
                "cannot tell whether this command was run; remove the line or the words before the command"
            )
        if RULE_OPTION.search(line):
            raise RuleSyntaxError(f"expected an iptables or nft command: {line[:80]}")
        self.shell.state.status = Status.UNKNOWN

    def _original(self, line: Line) -> str:
        return self._originals.get(line[0], line[1])

    def _parse(self, text: str, is_certain: bool) -> Block | None:
        parser = Parser(self._fetch(text), is_bash=self.shell.state.is_bash)
        number = self._run.line
        try:
            return parser.parse_line()
        except RuleSyntaxError as error:
            if is_certain and self.shell.state.shell:
                self._run.line = parser.line if self._lines else number
                raise
            # Give back the lines that an apostrophe or an "if" in prose has swallowed.
            self._lines += reversed(self._fetched[1:])
            del self._fetched[1:]
            if is_certain or self._run.is_exhausted or CHANGE.search(text):
                raise
            self._skipped_opener = None if ENGLISH.search(text) else (number, str(error))
            return None

    def _fetch(self, text: str) -> Iterator[Line]:
        """Yield a command's lines as the shell would see them, as far as the text's decoration allows."""
        number, line = self._fetched[0]
        original = self._original(self._fetched[0])
        is_verbatim = self._is_verbatim or (original.strip() == line and not PROMPT.match(line))
        indentation = self._indentation if self._is_verbatim else _indentation(original)
        yield number, text + original[len(original.rstrip()) :] if is_verbatim and not self._is_verbatim else text
        while self._lines:
            is_continued = self._fetched[-1][1].endswith("\\")
            self._fetched.append(self._lines.pop())
            self._run.spend(2)
            number, line = self._fetched[-1]
            if is_verbatim and number == self._fetched[-2][0]:
                continue  # the line looked like a log record with several lines
            if is_verbatim and (not is_continued or self._is_verbatim):
                yield number, self._original(self._fetched[-1]).removeprefix(indentation)
            elif is_verbatim:
                yield number, self._original(self._fetched[-1])
            else:
                yield number, f" {line}" if is_continued else line

    def _execute(self, block: Block) -> None:
        if self._has_ended:
            return
        state = self.shell.state
        try:
            self.shell.execute(block)
        except Jump:
            if state.shell or "errexit" in state.options:
                self._has_ended = True
            else:  # in a terminal, exit may only leave sudo or ssh
                doubt = f"a condition: whether line {self._run.line} ends the script or only an inner shell"
                state.possible_jumps.setdefault(Leave.SHELL, doubt)

    def _quote(self, block: Block) -> None:
        output: list[Line] = []
        outer = self.shell.streams
        self.shell.streams = Streams(outputs={"1": output})
        try:
            self._execute(block)
        finally:
            self.shell.streams = outer
        lines = [(number, text.rstrip("\n")) for number, text in split_lines(output)]
        if any(DUMP_START.match(text) for _, text in lines):
            self.quoted_dumps += lines

    def _raise_obstacle(self) -> None:
        if self._obstacle:
            self._run.line, message = self._obstacle
            raise RuleSyntaxError(message)

    def finish(self) -> None:
        self.is_involved = True
        self.shell.finish()
        if self._firewall.change_count:
            self._raise_obstacle()
            if self._firewall.failure and not self._firewall.has_succeeded:
                self._run.line, message = self._firewall.failure
                raise RuleSyntaxError(message)
            if written := self.written_rules():
                self._run.line = written[0][0]
                if not self.shell.state.shell:
                    raise RuleSyntaxError("the commands run on different hosts or in different namespaces or scripts")
                self._run.note("these rules are written to a file but not loaded, so they are ignored")
        self.is_involved = False

    def written_rules(self) -> list[Line]:
        """Return the lines of the files with rules that the text writes but never uses."""
        files = [split_lines(self._run.files[path]) for path in self._run.unused_files]
        files = [file for file in files if any(RULES_IN_FILE.match(text) or CHANGE.search(text) for _, text in file)]
        scripts = [file for file in files if any(CHANGE.search(text) for _, text in file)]
        if len(scripts) > 1:
            self._run.line = scripts[1][0][0]
            raise RuleSyntaxError("the commands run on different hosts or in different namespaces or scripts")
        return [
            (number, text.rstrip("\n"))
            for file in files
            for number, text in file
            if is_known(text) or text.endswith("\n")
        ]

    def explain_missing_rules(self) -> None:
        """Raise RuleSyntaxError if the commands show why the text has no rules."""
        self.is_involved = True
        if self.shell.state.shell or (self._obstacle and TOOL.search(self._originals.get(self._obstacle[0], ""))):
            self._raise_obstacle()
        if self._unrun_line:
            self._run.line = self._unrun_line
            raise RuleSyntaxError("no firewall command runs; this one is in a function or branch that isn't reached")
        if self.shell.state.shell:
            raise RuleSyntaxError("the script has no iptables or nft command that changes rules")
        self.is_involved = False


def _indentation(line: str) -> str:
    return line[: len(line) - len(line.lstrip())]


def _is_traced_tool(text: str) -> bool:
    """A trace lists every command that has run, so only its firewall commands matter."""
    word = program_name(text.partition(" ")[0])
    is_wrapped = (word in WRAPPERS or word in (*REMOTE_WRAPPERS, "ip")) and bool(find_tool(text.split())[0])
    return is_wrapped or bool(TOOL.fullmatch(word))
