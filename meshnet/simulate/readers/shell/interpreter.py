"""Follow simple commands: assignments, functions, built-ins, other shells and programs."""

from __future__ import annotations

import posixpath
import re
from dataclasses import replace
from functools import partial
from typing import Protocol

from meshnet.core.model.errors import RuleSyntaxError
from meshnet.simulate.readers.lines import Line
from meshnet.simulate.readers.shell import dialects, programs, tree
from meshnet.simulate.readers.shell.builtins import BUILTINS, SPECIAL, UNSUPPORTED, declare, set_options
from meshnet.simulate.readers.shell.control import Control
from meshnet.simulate.readers.shell.expansion import MAY_SPLIT
from meshnet.simulate.readers.shell.output import PRINTERS, Call
from meshnet.simulate.readers.shell.parser import DECLARATIONS, Parser
from meshnet.simulate.readers.shell.programs import SHELLS, TOOL, TOOL_CALL, WRAPPERS, Kind, program_name
from meshnet.simulate.readers.shell.state import (
    IpCall,
    Jump,
    Leave,
    Run,
    State,
    Status,
    is_known,
    require_known,
    split_lines,
    unknown,
)

SHEBANG = re.compile(r"#! *+(?:\S*/(?:env|busybox) ++(?:-S )?)?(?:\S*/)?([\w.-]++)(.*)")
EVALUATORS = ("eval", ".", "source", "exec", "command")
HARMLESS_LIBRARIES = ("/lib/lsb/init-functions", "/etc/init.d/functions", "/etc/rc.d/init.d/functions")
KEEP_FILES = ("chmod", "chown", "ls", "grep", "wc", "logger")
LOADS_RULES = "the command loads rules from a file or program, which meshnet doesn't open"
MAX_WRAPPERS = 8


class Tools(Protocol):
    change_count: int

    def call(self, tool: str, call: Call) -> int:
        """Follow a call of iptables, nft or ipset, and return its status."""


class Interpreter(Control):
    def __init__(self, run: Run, tools: Tools) -> None:
        super().__init__(run)
        self.is_at_prompt = False
        self.has_called_loader = False
        self._tools = tools
        self._executables: set[str] = set()
        self._guards: list[tree.Command] = []  # the commands before && that lead to a firewall command
        self._saved_changes = -1  # how many changes a firewall service has saved

    def _change_count(self) -> int:
        return self._tools.change_count

    def knows(self, word: str) -> bool:
        """Return whether a word is the name of a command that can affect the rules or the script."""
        name = program_name(word)
        tables = (self.state.functions, BUILTINS, PRINTERS, UNSUPPORTED, DECLARATIONS, EVALUATORS, SHELLS, WRAPPERS)
        is_program = name in programs.REMOTE_WRAPPERS or name in programs.KINDS or name == "update-alternatives"
        return is_program or bool(TOOL.fullmatch(name)) or any(name in table for table in tables)

    def _run_text(self, lines: list[Line]) -> int:
        lines = [(number, text.removesuffix("\n")) for number, text in split_lines(lines)]
        require_known(*(text for _, text in lines))
        self.run.spend(sum(1 + len(text) // 8 for _, text in lines))
        return self.execute(Parser(iter(lines), is_bash=self.state.is_bash, depth=self._depth // 2).parse_all())

    def _dispatch(self, command: tree.Command) -> int:
        if self.state.dialect:
            dialects.require_plain(command, self.state)
        return super()._dispatch(command)

    def _and_or(self, command: tree.AndOr) -> int:
        """``modprobe x && iptables …`` expects success. With ``||`` or an assignment, it may be a probe instead."""
        operands = [command.first, *(operand for _, operand in command.rest)]
        *guards, last = (operand.body if isinstance(operand, tree.Redirected) else operand for operand in operands)
        is_chain = all(operator == "&&" for operator, _ in command.rest)
        outer = self._guards
        self._guards = guards if is_chain and any(map(_may_be_tool, (*guards[1:], last))) else []
        try:
            return super()._and_or(command)
        finally:
            self._guards = outer

    def _assume_success(self, command: tree.Simple, words: list[str], status: int) -> int:
        if status != Status.PROBABLY_OK or not programs.prepares_kernel(words):
            return status
        self.run.spend(len(self._guards) // 50)
        if not any(command is guard for guard in self._guards):
            return status
        self.run.note("the command before && is assumed to succeed")
        return Status.OK

    def _simple(self, command: tree.Simple) -> int:
        state = self.state
        self._substitution_status = Status.OK
        words = self._expander.fields(command.words)
        if words and state.dialect:
            dialects.require_plain_program(words, state)
        if command.words and tree.literal(command.words[0]) in DECLARATIONS:
            return self._declare(words, command.declared)
        saved = {assignment.name: state.variables.get(assignment.name) for assignment in command.assignments}
        for assignment in command.assignments:
            state.assign(assignment.name, *self._assigned_values(assignment))
        if not words:
            return self._substitution_status
        exported = state.exported
        state.exported |= saved.keys()
        try:
            return self._assume_success(command, words, self._command(words))
        finally:
            state.exported -= saved.keys() - exported
            state.restore(dict.fromkeys(saved) if words[0] in SPECIAL and state.shell != "bash" else saved)

    def _assigned_values(self, assignment: tree.Assignment) -> tuple[str, ...]:
        name = assignment.name
        if assignment.appends and name in self.state.integers:
            raise RuleSyntaxError(f"unsupported += for {name}, which is declared with -i")
        if assignment.is_array:
            old = self.state.variables.get(name, (unknown(f"${name}"),)) if assignment.appends else ()
            self.run.spend(len(old) // 20)
            return *old, *self._expander.fields(assignment.words, lists_files=True)
        text = self._expander.text(assignment.words[0]).replace(MAY_SPLIT, "")
        first, *rest = self.state.variables.get(name, (unknown(f"${name}"),)) or ("",)
        self.run.count_expansion(len(first) if assignment.appends else 0)
        return first + text if assignment.appends else text, *rest

    def _declare(self, words: list[str], assignments: tuple[tree.Assignment, ...]) -> int:
        values = [(assignment.name, self._assigned_values(assignment)) for assignment in assignments]
        read_only = declare(self.state, words[0], words[1:], [name for name, _ in values])
        if any(assignment.appends and assignment.name in self.state.integers for assignment in assignments):
            raise RuleSyntaxError("unsupported += for a variable that is declared with -i")
        for name, texts in values:
            self.state.assign(name, *texts)
        self.state.read_only |= set(read_only)
        return Status.OK

    def _call(self, arguments: list[str]) -> Call:
        return Call(arguments, self.state, self.streams, self.run)

    def _command(self, words: list[str], *, finds_functions: bool = True) -> int:
        name, *arguments = words
        if not is_known(name):
            self.state.require_certain()
            raise RuleSyntaxError(f"expected an iptables or nft command, but {_describe(name)} is unknown")
        if finds_functions and name in self.state.functions:
            return self._function(self.state.functions[name], arguments)
        if name == "alias" and self.state.shell == "bash" and all(map(self._is_idle_alias, arguments)):
            return Status.OK
        if name in UNSUPPORTED or name in DECLARATIONS or words[:2] == ["printf", "-v"]:
            raise RuleSyntaxError(f"unsupported shell command: {name}")
        if name in BUILTINS:
            return BUILTINS[name](self._call(arguments))
        if name in EVALUATORS:
            return self._evaluate(name, arguments)
        return self._program(words)

    def _is_idle_alias(self, word: str) -> bool:
        """bash ignores aliases in a script. One that concerns the firewall suggests that the script is sourced."""
        alias = re.fullmatch(r"(\w++)=([\w ./=-]++)", word)
        return alias is not None and not self.knows(alias[1]) and not programs.TOOL_IN_TEXT.search(alias[2])

    def _function(self, body: tree.Command, arguments: list[str]) -> int:
        state = self.state
        outer = state.arguments, state.loop_depth
        state.arguments = None if any(MAY_SPLIT in word for word in arguments) else tuple(arguments)
        state.loop_depth = 0
        state.shadowed.append({})
        try:
            with self._scope(Leave.FUNCTION):
                self.execute(body)
        except Jump as jump:
            if jump.kind is not Leave.FUNCTION:
                raise
            state.status = jump.status
        finally:
            state.read_only -= state.shadowed[-1].keys()
            state.restore(state.shadowed.pop())
            state.arguments, state.loop_depth = outer
        return state.status

    def _evaluate(self, name: str, arguments: list[str]) -> int:
        match name, arguments:
            case "eval", _:
                return self._run_text([(self.run.line, " ".join(arguments))])
            case "command", ["-v", *names]:
                return self._program(["which", *names])
            case "command", [inner, *_] if inner != "command" and not inner.startswith("-"):
                return self._command(arguments, finds_functions=False)
            case "exec", [] if self.streams.stdin is None and self._depth <= 3:
                return Status.OK  # it only redirects the output of the whole script
            case "exec", [inner, *_] if not inner.startswith("-"):
                if is_known(inner):
                    raise Jump(Leave.SHELL, self._program(arguments))
                self.run.note("the program that replaces the script is assumed not to change the rules")
                raise Jump(Leave.SHELL, Status.UNKNOWN)
            case "." | "source", [path] if path in HARMLESS_LIBRARIES:
                return Status.PROBABLY_OK
            case "." | "source", [path] if "/" in path and (name == "." or self.state.is_bash):
                return self._run_text(self._script_file(path))
            case "." | "source", _:
                raise RuleSyntaxError("the command reads another script, which meshnet doesn't open")
        raise RuleSyntaxError(f"unsupported use of {name}")

    def _script_file(self, path: str) -> list[Line]:
        if posixpath.normpath(path) not in self.run.files:
            raise RuleSyntaxError(f"the command runs {_describe(path)}, which meshnet doesn't open")
        return self.run.read_file(path)

    def _program(self, words: list[str]) -> int:
        location = self.state.location
        keeps_variables = True
        for _ in range(MAX_WRAPPERS):
            name = program_name(words[0])
            arguments = words[1:]
            if name in WRAPPERS and (inner := programs.unwrap(name, arguments)) is not None:
                words = inner or ["true"]
            elif (start := programs.remote_command(name, arguments)) is not None:
                location += (name, *(word for word in arguments[:start] if word not in ("-i", "-it", "-ti")))
                words = ["bash", "-c", " ".join(arguments[start:])] if name == "ssh" else arguments[start:]
            else:
                break
            keeps_variables = False
        else:
            raise RuleSyntaxError("the command has too many wrappers")
        require_known(name)
        state = replace(self.state, location=location) if location != self.state.location else self.state
        call = Call(arguments, state, self.streams, self.run)
        if TOOL.fullmatch(name) or name == "update-alternatives":
            search_path = "".join(state.variables.get("PATH") or ("sbin",))
            if "/" not in words[0] and is_known(search_path) and "sbin" not in search_path:
                raise RuleSyntaxError(f"PATH has no sbin directory, so the shell may not find {name}")
            return self._tools.call(name, call)
        if name in SHELLS or ("/" in name and posixpath.normpath(name) in self.run.files):
            return self._shell(name, call, keeps_variables)
        if name in PRINTERS and (output := PRINTERS[name](call)) is not None:
            self._write(output)
            return Status.OK
        return BUILTINS[name](call) if name in ("true", "false", "test", "[") else self._other(name, call)

    def _write(self, output: list[Line]) -> None:
        self.run.spend(len(output) // 8)
        if self.state.doubt:
            output = [(self.run.line, unknown(f"output that depends on {self.state.doubt}") + unknown("it"))]
        self.streams.write(output)

    def _shell(self, name: str, call: Call, keeps_variables: bool) -> int:
        outer = call.state
        state = State(SHELLS.get(name, ""), location=outer.location, condition=outer.doubt)
        if keeps_variables:
            names = (outer.exported & outer.variables.keys()) - {"IFS"}
            state.variables |= {name: outer.variables[name][:1] for name in names}
            state.exported = frozenset(names)
        if name in SHELLS:
            lines = self._shell_input(state, call)
        else:
            if posixpath.normpath(name) not in self._executables and not self.is_at_prompt:
                raise RuleSyntaxError(f"{name[:80]} may not be executable")
            lines = self._script_file(name)
            state.arguments = tuple(call.arguments)
            start_script(state, lines[0][1] if lines else "")
        if any(MAY_SPLIT in word for word in state.arguments or ()):
            state.arguments = None
        return self._in_process(partial(self._run_text, lines), state)

    def _shell_input(self, state: State, call: Call) -> list[Line]:
        """Apply the command line of a new shell to its state, and return its script."""
        arguments = list(call.arguments)
        index = next((index for index, word in enumerate(arguments[:3]) if re.fullmatch("-[a-z]*c", word)), None)
        if index is not None:
            arguments[index] = arguments[index][:-1] + "x"  # the other letters are options
        operands = set_options(state, arguments)
        if not operands:
            state.arguments = ()
            return call.streams.read() or []
        state.arguments = tuple(operands[1:] if index is None else operands[2:])
        return self._script_file(operands[0]) if index is None else [(self.run.line, operands[0])]

    def _check_program(self, name: str, kind: Kind | None, call: Call) -> None:
        """Refuse a program that may change the rules."""
        changes = self._change_count()
        if kind is Kind.SAVER and not self.state.doubt:
            self._saved_changes = changes
        self.has_called_loader |= kind is Kind.LOADER
        is_harmless = {Kind.WRITER: False, Kind.STOPPER: not changes, Kind.LOADER: changes == self._saved_changes}
        if kind and not is_harmless.get(kind, True):
            raise RuleSyntaxError(LOADS_RULES)
        if kind is Kind.RUNNER and (not self.is_at_prompt or name.endswith(".sh")):
            raise RuleSyntaxError(f"the command runs {name[:80]}, which may change the rules")
        if kind in (None, Kind.RUNNER):
            texts = [*call.arguments, *(text for _, text in call.streams.stdin or ())]
            self.run.spend(len(texts))
            if any(TOOL_CALL.search(text) or self._is_script(text) for text in texts):
                raise RuleSyntaxError(f"cannot tell whether this command was run, or what {name[:40]} does with it")
            if self.state.shell or changes:
                self.run.note(f"{name[:40]} is assumed not to change the rules")

    def _other(self, name: str, call: Call) -> int:
        kind = programs.classify(name, call.arguments)
        self._check_program(name, kind, call)
        if name == "ip":
            self.run.ip_calls.append(IpCall(self.run.line, tuple(call.arguments), not self.state.doubt))
        if name == "chmod" and call.arguments and re.fullmatch(r"[ua]?\+x|0?[57][0-7]{2}", call.arguments[0]):
            self._executables |= set(map(posixpath.normpath, call.arguments[1:]))
        if name == "kill" and any(unknown("$$") in word or word == "0" for word in call.arguments):
            raise RuleSyntaxError("the command may end the script")
        if name not in KEEP_FILES:
            self.run.forget_files(call.arguments if is_known(*call.arguments) else self.run.files)
        if call.streams.stdin and kind is not Kind.RELIABLE and name not in ("ip", "sysctl", "modprobe"):
            call.streams.stdin.appendleft((self.run.line, unknown(f"the input that {name} leaves")))
        if kind is not Kind.RELIABLE or name not in ("sleep", "logger"):
            self.streams.write([(self.run.line, unknown(f"the output of {name}"))])
        return Status.UNKNOWN if kind is Kind.RUNNER else programs.STATUSES.get(kind, Status.PROBABLY_OK)

    def _is_script(self, word: str) -> bool:
        return word.endswith(".sh") or program_name(word) in SHELLS or word in self.run.files


def start_script(state: State, first_line: str) -> bool:
    """Apply a script's ``#!`` line, and return whether it names a shell."""
    shebang = SHEBANG.match(first_line)
    if shebang is None or not shebang[1].endswith("sh"):
        if shebang and not TOOL.fullmatch(shebang[1]):
            raise RuleSyntaxError(f"unsupported interpreter: {shebang[1][:40]}")
        return False
    if shebang[1] in dialects.DIALECTS:
        state.dialect = shebang[1]
    elif shebang[1] not in SHELLS:
        raise RuleSyntaxError(f"unsupported shell: {shebang[1][:40]}")
    state.shell = SHELLS.get(shebang[1], "sh")
    set_options(state, shebang[2].split())
    return True


def _may_be_tool(command: tree.Command) -> bool:
    words = [tree.literal(word) for word in command.words[:2]] if isinstance(command, tree.Simple) else []
    names = words[words[:1] == ["sudo"] :]
    return bool(names) and (not names[0] or bool(TOOL.fullmatch(program_name(names[0]))))


def _describe(word: str) -> str:
    return word.replace(MAY_SPLIT, "").replace("\0", "")[:80]
