"""Tell prose and the output of programs from shell commands."""

from __future__ import annotations

import re

from meshnet.simulate.readers.shell.interpreter import Interpreter
from meshnet.simulate.readers.shell.parser import CLOSERS, OPENERS
from meshnet.simulate.readers.shell.programs import TOOL, WRAPPERS, find_tool, program_name

CHANGE = re.compile(
    r"tables[\w-]*+ (?:.{0,40} )?(?:-[AIDRNXEPF]|--(?:append|insert|delete|flush|policy|new))\b"
    r"|\bnft ['\"]?(?:add|insert|create|delete|replace|flush|rule)\b"
)
WORD_END = re.compile(r"[\s;&|<>()]")
PLAIN_TEXT = re.compile(r"\(?[A-Za-z][\w\s,.:?!()/'-]*+")
ENGLISH = re.compile(r"[a-z][:?!]$| (?:the|a|an|is|are|was|it|this|that|of|to|with|and|my|I|you|not|works)(?=[ .,]|$)")
PREDICATE = re.compile(r"\S++ (?:is|isn't|are|was|has|does|doesn't|and|or|rules|shows|says|output|version|too)\b")
SYNTAX = re.compile(r"""[;&|<>=`\\{}]| -| [$"']|\(\)""")
SHELL_START = re.compile(
    r"""\w++(?:\[[^\]]*+\])?\+?=|[\w:.-]++ *+\(\)|["']?\$[\w{(]|[(`\\]|\.{0,2}/|~/|["']\S+["'](?: |$)|\S+\.sh\b"""
)
CONTROL_OPERATOR = re.compile(r"""&&|\|\||<<|[|\\]$|\| *+(?:sudo|xargs|while|\w*sh)\b| -\w++ ["'][^"']*+$""")
ALWAYS_COMMANDS = ("unset", "export", "readonly", "eval", "exec", "sudo", "echo", "printf", ":")


def first_word(line: str) -> str:
    return WORD_END.split(line, maxsplit=1)[0]


def is_command(line: str, shell: Interpreter) -> bool:
    """A line that may affect the rules or later commands counts as a command, unless it reads like a sentence."""
    word = first_word(line)
    state = shell.state
    name = program_name(word)
    if word in state.functions or word in OPENERS or word in ALWAYS_COMMANDS:
        return True
    if TOOL.fullmatch(name):
        return not PREDICATE.match(line) or bool(CHANGE.search(line))
    if name in (*WRAPPERS, "command") and find_tool(line.split()[:8])[0]:
        return True
    if state.shell:
        return shell.knows(word) or not (_is_sentence(line) and (word[:1].isupper() or "'" in word))
    if _is_sentence(line) or word.endswith(":") or word in (*CLOSERS, "local", "return"):
        return False
    may_end_script = "errexit" in state.options and word[:1].islower()
    if shell.knows(word) or SHELL_START.match(line) or may_end_script:
        return True
    later_commands = (part.lstrip() for part in line.split(";", 20)[1:])
    has_later_command = any(shell.knows(first_word(part)) or SHELL_START.match(part) for part in later_commands)
    return bool(word) and (has_later_command or bool(CONTROL_OPERATOR.search(line)))


def _is_sentence(line: str) -> bool:
    if SYNTAX.search(line) or CHANGE.search(line):
        return False
    is_long = line.count(" ") >= 2 or line.endswith((":", "?", "!"))
    return bool(ENGLISH.search(line)) and is_long if line.lstrip("(")[:1].isalpha() else bool(PREDICATE.match(line))
