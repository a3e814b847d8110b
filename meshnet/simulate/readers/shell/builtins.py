"""The built-in commands that change the state of the shell itself."""

from __future__ import annotations

import re
from collections.abc import Callable

from meshnet.core.model.errors import RuleSyntaxError
from meshnet.simulate.readers.shell.arithmetic import calculate
from meshnet.simulate.readers.shell.conditions import evaluate_test
from meshnet.simulate.readers.shell.output import Call
from meshnet.simulate.readers.shell.programs import TOOL
from meshnet.simulate.readers.shell.state import Jump, Leave, State, Status, is_known, require_known, to_status, unknown

OPTION_LETTERS = {"e": "errexit", "u": "nounset", "f": "noglob", "x": "xtrace", "v": "verbose", "E": "errtrace"}
OPTIONS = (*OPTION_LETTERS.values(), "pipefail")
BASH_OPTIONS = ("errtrace", "pipefail")
SHOPT_OPTIONS = frozenset(("nullglob", "dotglob", "globstar", "inherit_errexit"))
SHELL_TRAPS = ("EXIT", "ERR")
SIGNAL = re.compile(r"(?:SIG)?(?:HUP|INT|QUIT|ABRT|PIPE|ALRM|TERM|USR[12])|[1-9][0-9]?")
UNSUPPORTED = frozenset((
    "alias", "unalias", "mapfile", "readarray", "enable", "builtin", "pushd", "popd", "fc",
))  # fmt: skip
SPECIAL = frozenset((":", ".", "eval", "export", "readonly", "set", "shift", "trap", "unset"))
"""In sh, but not in bash, an assignment before one of these stays in effect."""


def set_options(state: State, words: list[str]) -> list[str]:
    """Apply the options of ``set`` or of a shell's command line, and return the words after them."""
    words = words[::-1]
    while words and re.fullmatch(r"[-+][A-Za-z]++", words[-1]):
        sign, *letters = list(words.pop())
        for letter in letters:
            option = words.pop() if letter == "o" and words else OPTION_LETTERS.get(letter, letter)
            if option not in OPTIONS or (option in BASH_OPTIONS and not state.is_bash):
                raise RuleSyntaxError(f"unsupported option for {state.shell or 'the shell'}: {option[:40]}")
            if option not in ("xtrace", "verbose"):
                if not state.is_on_every_path:
                    state.require_certain()
                state.options = state.options | {option} if sign == "-" else state.options - {option}
    return words[::-1]


def _set(call: Call) -> int:
    if words := set_options(call.state, call.arguments):
        if words[0] != "--":
            require_known(words[0])
            if words[0].startswith(("-", "+")):
                raise RuleSyntaxError(f"unsupported option for set: {words[0][:40]}")
        call.state.set_arguments(tuple(words[words[0] == "--" :]))
    return Status.OK


def _number(call: Call, default: int) -> int:
    if not call.arguments:
        return default
    if not is_known(*call.arguments):
        return Status.UNKNOWN
    if len(call.arguments) > 1 or not re.fullmatch("[0-9]{1,9}", call.arguments[0]):
        raise RuleSyntaxError(f"expected a number instead of {' '.join(call.arguments)[:40]}")
    return int(call.arguments[0])


def _shift(call: Call) -> int:
    count = _number(call, 1)
    arguments = call.state.arguments
    if arguments is None or count < 0:
        call.state.set_arguments(None)
        return Status.UNKNOWN
    if count <= len(arguments):
        call.state.set_arguments(arguments[count:])
    elif call.state.shell != "bash":
        raise RuleSyntaxError("there are too few arguments to shift, which ends some shells")
    return to_status(count <= len(arguments))


def _leave(kind: Leave) -> Callable[[Call], int]:
    def leave(call: Call) -> int:
        if kind in (Leave.LOOP, Leave.ITERATION):
            if not 1 <= (levels := _number(call, 1)) <= call.state.loop_depth:
                raise RuleSyntaxError(f"there is no loop for this {kind.value}")
            raise Jump(kind, levels=levels)
        if kind is Leave.FUNCTION and not call.state.shadowed:
            raise RuleSyntaxError("return is outside a function")
        status = _number(call, call.state.status)
        raise Jump(kind, status if status < 0 else status % 256)

    return leave


def _names(words: list[str]) -> list[str]:
    require_known(*words)
    for word in words:
        if not word.isidentifier():
            raise RuleSyntaxError(f"unsupported option or name: {word[:40]}")
    return words


def _unset(call: Call) -> int:
    if call.arguments[:1] == ["-f"]:
        call.state.require_certain()
        for name in _names(call.arguments[1:]):
            call.state.functions.pop(name, None)
        return Status.OK
    for name in _names(call.arguments[call.arguments[:1] == ["-v"] :]):
        if name in call.state.functions or any(name in saved for saved in call.state.shadowed[:-1]):
            raise RuleSyntaxError(f"the effect of unset {name} differs between shells")
        call.state.assign(name)
        call.state.exported -= {name}
    return Status.OK


def declare(state: State, keyword: str, words: list[str], assigned: list[str]) -> list[str]:
    """Prepare ``local``, ``export`` and the like for their assignments. Return the names to make read-only."""
    option = "-[rax]" if keyword in ("export", "readonly") else "-[raxi]++"
    options = [word for word in words if re.fullmatch(option, word)] if state.is_bash else []
    flags = {f"-{letter}" for word in options for letter in word[1:]}
    bare_names = _names([word for word in words if word not in options])
    names = [*bare_names, *assigned]
    if "-i" in flags:
        state.integers |= set(names)
    if keyword in ("declare", "typeset") and not state.is_bash:
        raise RuleSyntaxError(f"{keyword} works only in bash, but the script is for sh")
    if keyword == "local" and not state.shadowed:
        raise RuleSyntaxError("local is outside a function")
    if keyword in ("local", "declare", "typeset") and state.shadowed:
        for name in set(names) - state.shadowed[-1].keys():
            state.shadowed[-1][name] = state.variables.get(name) if state.is_on_every_path else None
            if name in bare_names:  # dash keeps the outer value
                state.assign(name, *(() if state.is_bash else (unknown(f"${name}"),)))
    if (keyword == "export" or "-x" in flags) and state.is_on_every_path:
        state.exported |= set(names)
    return names if keyword == "readonly" or "-r" in flags else []


def _read(call: Call) -> int:
    state = call.state
    stdin = call.streams.stdin
    flags = [word for word in call.arguments if word.startswith("-")]
    if stdin is None or not set(flags) <= {"-r", "-a", "-ra"} or (stdin and not _is_plain_line(stdin[0][1], flags)):
        for name in filter(str.isidentifier, ["REPLY", *call.arguments]):
            state.assign(name, unknown(f"${name}"))
        if stdin:
            stdin.appendleft((call.run.line, unknown("the input")))
        return Status.UNKNOWN
    names = _names(call.arguments[len(flags) :]) or ["REPLY"]
    line = stdin.popleft()[1] if stdin else ""
    if stdin and not state.is_on_every_path:
        stdin.appendleft((call.run.line, unknown("the input")))
    separators = (state.variables.get("IFS") or (" \t\n",))[0] if call.arguments[len(flags) :] else ""
    require_known(separators)
    is_array = "a" in "".join(flags)
    if not state.is_bash and (is_array or names == ["REPLY"]):
        raise RuleSyntaxError("this read works only in bash, but the script is for sh")
    fields = _split_line(line.removesuffix("\n"), separators, 0 if is_array else len(names))
    if is_array:
        state.assign(names[0], *fields)
    else:
        padding = [""] * len(names)
        for name, text in zip(names, [*fields, *padding], strict=False):
            state.assign(name, text)
    return to_status(line.endswith("\n"))


def _is_plain_line(line: str, flags: list[str]) -> bool:
    return is_known(line) and ("\\" not in line or "r" in "".join(flags))


def _split_line(line: str, separators: str, limit: int) -> list[str]:
    """Split as ``read`` does: the last of ``limit`` fields takes the rest of the line."""
    blanks = "".join(char for char in separators if char in " \t\n")
    blank = f"[{re.escape(blanks)}\\0]"
    other = f"[{re.escape(''.join(set(separators) - set(blanks)))}\\0]"
    delimiter = re.compile(f"{blank}*+{other}{blank}*+|{blank}++")
    line = line.strip(blanks)
    fields = delimiter.split(line)
    fields = fields if fields[-1] else fields[:-1]
    if not limit or len(fields) <= limit:
        return fields
    return delimiter.split(line, limit - 1) if limit > 1 else [line]


def _trap(call: Call) -> int:
    action, *signals = call.arguments[call.arguments[:1] == ["--"] :] or [""]
    for word in signals:
        signal = "EXIT" if word == "0" else word.upper()
        if signal not in SHELL_TRAPS and not SIGNAL.fullmatch(signal):
            raise RuleSyntaxError(f"unsupported trap: {signal[:40]}")
        if signal in SHELL_TRAPS:
            if signal in call.state.traps or (signal == "ERR" and not call.state.is_bash):
                call.state.require_certain()
            call.state.traps[signal] = call.run.line, "" if action == "-" else action
    return Status.OK


def _test(call: Call) -> int:
    return to_status(evaluate_test(call.arguments, is_bash=call.state.is_bash))


def _bracket(call: Call) -> int:
    if call.arguments[-1:] != ["]"]:
        raise RuleSyntaxError("missing ] at the end of the test")
    return to_status(evaluate_test(call.arguments[:-1], is_bash=call.state.is_bash))


def _locate(call: Call) -> int:
    call.streams.write(call.text(unknown("the location of a program")))
    return Status.OK if call.arguments and all(map(TOOL.fullmatch, call.arguments)) else Status.UNKNOWN


def _getopts(call: Call) -> int:
    for name in ("OPTARG", "OPTIND", *call.arguments[1:2]):
        call.state.assign(name, unknown(f"${name}"))
    return Status.UNKNOWN


def _let(call: Call) -> int:
    results = [calculate(word, call.state) for word in call.arguments] if call.state.is_bash else []
    if not results:
        raise RuleSyntaxError("let works only in bash, and needs an expression")
    return to_status(results[-1] != "0" if is_known(results[-1]) else None)


def _shopt(call: Call) -> int:
    if call.arguments[:1] != ["-s"] or not set(call.arguments[1:]) <= SHOPT_OPTIONS or not call.state.is_bash:
        raise RuleSyntaxError("unsupported use of shopt")
    call.state.require_certain()
    call.state.options |= set(call.arguments[1:])
    return Status.OK


def _cd(call: Call) -> int:
    call.run.forget_files(path for path in call.run.files if not path.startswith("/"))
    if not is_known(*call.arguments):  # typically the script's own directory
        return Status.PROBABLY_OK
    return Status.OK if call.arguments in (["/"], ["/etc"], ["/tmp"]) else Status.UNKNOWN  # noqa: S108


BUILTINS: dict[str, Callable[[Call], int]] = {
    ":": lambda _: Status.OK,
    "true": lambda _: Status.OK,
    "false": lambda _: Status.FALSE,
    "test": _test,
    "[": _bracket,
    "set": _set,
    "shift": _shift,
    "unset": _unset,
    "read": _read,
    "trap": _trap,
    "type": _locate,
    "hash": _locate,
    "cd": _cd,
    "getopts": _getopts,
    "let": _let,
    "shopt": _shopt,
    **{kind.value: _leave(kind) for kind in Leave},
}
