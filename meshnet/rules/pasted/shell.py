"""Find the firewall commands in shell text. Nothing is ever run."""

from __future__ import annotations

import re
from collections.abc import Iterator

from meshnet.model.errors import RuleSyntaxError

TOOL = re.compile(r"ip6?tables(?:-legacy|-nft)?(?:-save|-restore)?|nft|ipset")
PROMPT = re.compile(
    r"(?:\([\w.-]+\) )?"
    r"(?:(?:\[[^\]]{1,200}\]|[\w.-]+[@:][^\s#$]*+(?: [~/\w][^\s#$]*+)? ?|[/~][^\s#$]*+ ?|\w*sh-[\d.]+|\w+)[#$%]"
    r"|[$%\u276f\u279c]|\++|\[#\]|PS [^>]{1,200}>)(?:\s+|$)"
)
TOKEN = re.compile(
    r"""\#.*|[\d&]?[<>]++[&-]?\s*+[^\s;|&]*|&&|\|\||[;|&]"""
    r"""|(?:\$\([^()]*+\)|`[^`]*+`|"(?:[^"\\]|\\.)*+"|'[^']*+'|\\.|[^\s;|&<>])++"""
)
PART = re.compile(r""""((?:[^"\\]|\\.)*+)"|'([^']*+)'|\\(.)|([^"'\\]+|.)""")
VARIABLE = re.compile(r"\$(?:(\w+)|\{(\w+)\})")
PROGRAM_PATH = re.compile(r"(?:\$\(|`)(?:which|command -v) ([\w-]+)[)`]")
ASSIGNMENT = re.compile(r"(\w+)=(.*)")
REDIRECTION = re.compile(r"[\d&]?[<>]")
OPERATORS = (";", "&&", "||", "|", "&")
BLOCK_STARTS, BLOCK_ENDS = ("then", "do", "{"), ("fi", "done", "esac", "}")
WRAPPERS = (
    "sudo", "doas", "env", "exec", "command", "time", "timeout", "busybox", "nsenter", "ip", "kubectl", "oc", "docker",
    "podman", "ssh", "RUN", "-", "*", "Running", "running", "Executing", "executing",
)  # fmt: skip
SCRIPT_RUNNER = re.compile(r"\b(?:(?:ba|da|a|z)?sh -[eux]{0,3}c|eval)$")
MAX_WRAPPER_WORDS = 32
MAX_EXPANSION = 4 << 20


class Variables:
    """Shell variables or nft's ``define``. A reference to an unknown name stays in the text."""

    def __init__(self) -> None:
        self.values: dict[str, str] = {}
        self._expanded_length = 0

    def expand(self, text: str) -> str:
        return VARIABLE.sub(self._look_up, text) if "$" in text else text

    def _look_up(self, reference: re.Match[str]) -> str:
        text = self.values.get(reference[1] or reference[2], reference[0])
        self._expanded_length += len(text)
        if self._expanded_length > MAX_EXPANSION:
            raise RuleSyntaxError(f"the variables expand to more than {MAX_EXPANSION >> 20} MiB")
        return text


class Shell:
    def __init__(self, *, is_nested: bool = False) -> None:
        self._is_nested = is_nested
        self.variables = Variables()
        self._depth = 0  # of conditions, loops and functions
        self._has_exited = False

    def commands(self, line: str) -> Iterator[tuple[list[str], bool]]:
        """Yield the words of each command, and whether it certainly runs exactly once."""
        previous: list[str] = []
        for operator, tokens in _split_commands(PROGRAM_PATH.sub(r"\1", line)):
            self._track_blocks(tokens)
            is_certain = not self._depth and not self._has_exited and _always_runs(previous, operator)
            self._has_exited |= is_certain and tokens in (["exit"], ["exit", "0"])
            if tokens[0] in ("export", "readonly", "local", "declare", "else", *BLOCK_STARTS):
                del tokens[0]
            if tokens[:1] in (["for"], ["read"], ["unset"]):
                for name in tokens[1:]:
                    self.variables.values.pop(name, None)
            while tokens and (assignment := ASSIGNMENT.fullmatch(tokens[0])):
                name, text = assignment.groups()
                self.variables.values[name] = " ".join(self._expand(text)) if is_certain else f"${name}"
                del tokens[0]
            previous = [word for token in tokens for word in self._expand(token)]
            if previous:
                yield from self._unwrap(previous, is_certain)

    def _unwrap(self, words: list[str], is_certain: bool) -> Iterator[tuple[list[str], bool]]:
        """Yield the command, or those that it passes to ``sh -c`` or ``eval``."""
        runner = SCRIPT_RUNNER.search(" ".join(words[-3:-1]))
        if not runner or not TOOL.search(words[-1]):
            yield words, is_certain
            return
        if self._is_nested:
            raise RuleSyntaxError("the command is nested in several shells, and meshnet doesn't run scripts")
        wrapper = words[: -1 - len(runner[0].split())][:MAX_WRAPPER_WORDS]
        for inner, always_runs in Shell(is_nested=True).commands(words[-1]):
            yield wrapper + inner, is_certain and always_runs

    def _track_blocks(self, tokens: list[str]) -> None:
        first, last = tokens[0], tokens[-1]
        is_function = "{" in "".join(tokens[:3]) and ("()" in "".join(tokens[:2]) or first == "function")
        if first in BLOCK_STARTS or is_function or (first, last) == ("case", "in"):
            self._depth += 1
        elif first in (*BLOCK_ENDS, "elif"):
            self._depth = max(0, self._depth - 1)

    def _expand(self, token: str) -> list[str]:
        if not any(char in token for char in "\"'\\"):
            return self.variables.expand(token).split()
        parts = (
            single or escaped or self.variables.expand(double.replace('\\"', '"') or bare)
            for double, single, escaped, bare in PART.findall(token)
        )
        return ["".join(parts)]


def find_tool(words: list[str]) -> tuple[str, list[str]]:
    """Return the firewall program and its arguments, skipping wrappers such as sudo. The name is "" if there's none."""
    if words and words[0] not in ("echo", "printf", "logger"):
        for index, word in enumerate(words):
            if TOOL.fullmatch(name := word.rpartition("/")[2]):
                return name, words[index + 1 :]
    return "", []


def command_location(wrapper: list[str]) -> tuple[str, ...]:
    """Return the words before a program that select a host or namespace. Raises RuleSyntaxError for prose."""
    names = [word.rpartition("/")[2] for word in wrapper]
    if names and names[0] not in WRAPPERS:
        raise RuleSyntaxError(
            "cannot tell whether this command was run; remove the line or the words before the command"
        )
    is_elsewhere = not {"nsenter", "netns", "kubectl", "oc", "docker", "podman", "ssh"}.isdisjoint(names)
    return tuple(word for word in wrapper if word != "sudo") if is_elsewhere else ()


def _split_commands(line: str) -> Iterator[tuple[str, list[str]]]:
    """Yield each command's tokens with the operator before it."""
    operator = ";"
    tokens: list[str] = []
    for token in (*TOKEN.findall(line), ";"):
        if token in OPERATORS:
            if tokens:
                yield operator, tokens
            operator, tokens = token, []
        elif not token.startswith("#") and not REDIRECTION.match(token):
            tokens.append(token)


def _always_runs(previous: list[str], operator: str) -> bool:
    tool, arguments = find_tool(previous)
    is_check = not {"-C", "--check", "-L", "-nL", "-S", "list"}.isdisjoint(arguments)
    if operator == "||":  # "add it unless it exists", or "create it or else flush it"
        return is_check or "-N" in arguments
    if operator == "&&":
        return not is_check and (bool(tool) or previous[:1] in (["ip"], ["sysctl"], ["modprobe"], ["echo"]))
    return True
