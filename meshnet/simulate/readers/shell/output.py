"""The output of echo, printf and the few other programs that scripts use to build lists and rule files."""

from __future__ import annotations

import re
from collections.abc import Callable

from meshnet.core.model.value import value
from meshnet.simulate.readers.lines import Line
from meshnet.simulate.readers.shell.conditions import INTEGER
from meshnet.simulate.readers.shell.expansion import MAY_SPLIT
from meshnet.simulate.readers.shell.programs import TOOL
from meshnet.simulate.readers.shell.state import Run, State, Streams, is_known, unknown

ESCAPES = {"n": "\n", "t": "\t", "\\": "\\"}
FORMAT_PIECE = re.compile(r"%.?|\\.?|[^%\\]++", re.DOTALL)


@value
class Call:
    arguments: list[str]
    state: State
    streams: Streams
    run: Run

    def text(self, text: str) -> list[Line]:
        self.run.count_expansion(len(text))
        return [(self.run.line, text)]


def _echo(call: Call) -> list[Line]:
    words = call.arguments[::-1]
    flags = ""
    while words and re.fullmatch("-[neE]+", words[-1]):
        flags += words.pop()
    text = " ".join(reversed(words))
    if "e" in flags and "E" not in flags and call.state.is_bash:
        text = re.sub(r"\\(.?)", lambda escape: ESCAPES.get(escape[1]) or unknown(escape[0]), text)
    elif ("\\" in text and call.state.shell != "bash") or "e" in flags or "E" in flags:
        text = unknown("this echo, which differs between shells,") + text
    return call.text(text if "n" in flags else text + "\n")


def _printf(call: Call) -> list[Line]:
    template, *words = call.arguments[call.arguments[:1] == ["--"] :] or ["-"]
    is_option = template.startswith("-") and call.arguments[:1] != ["--"]
    if is_option or not is_known(template) or any(MAY_SPLIT in word for word in words):
        return call.text(unknown("this printf"))
    pieces = FORMAT_PIECE.findall(template)
    output = []
    words.reverse()
    while True:
        word_count = len(words)
        call.run.spend(len(pieces))
        output += call.text("".join(_format(piece, words) for piece in pieces))
        if len(words) in (0, word_count):
            return output


def _format(piece: str, words: list[str]) -> str:
    if piece in ("%s", "%d"):
        word = words.pop() if words else ""
        return word if piece == "%s" or INTEGER.fullmatch(word) else unknown(piece)
    if piece[0] == "%":
        return "%" if piece == "%%" else unknown(piece)
    return ESCAPES.get(piece[1:]) or unknown(piece) if piece[0] == "\\" else piece


def _cat(call: Call) -> list[Line] | None:
    lines: list[Line] = []
    for path in call.arguments or ["-"]:
        content = call.streams.read() if path == "-" else call.run.read_file(path)
        if content is None or (path != "-" and not is_known(*(text for _, text in content))):
            return None
        lines += content
    return lines


def _tee(call: Call) -> list[Line] | None:
    lines = call.streams.read()
    if lines is None:
        return None
    for path in call.arguments:
        if not path.startswith(("-", "/dev/", "/proc/")):
            appends = not {"-a", "--append"}.isdisjoint(call.arguments)
            call.run.spend(len(lines))
            call.run.write_file(path, appends=appends, is_certain=not call.state.doubt).extend(lines)
    return lines


def _seq(call: Call) -> list[Line] | None:
    if not 1 <= len(call.arguments) <= 3 or not all(map(INTEGER.fullmatch, call.arguments)):
        return None
    *start, last = map(int, call.arguments)
    first, step, *_ = *start, 1, 1
    if step == 0:
        return None
    numbers = range(first, last + (1 if step > 0 else -1), step)
    call.run.spend(len(numbers))
    return call.text("".join(f"{number}\n" for number in numbers))


def _tr(call: Call) -> list[Line] | None:
    characters = [word.replace("\\n", "\n") for word in call.arguments]
    if [len(word) for word in characters] != [1, 1] or (lines := call.streams.read()) is None:
        return None
    return [(number, text.replace(characters[0], characters[1])) for number, text in lines]


def _which(call: Call) -> list[Line] | None:
    is_tool = len(call.arguments) == 1 and TOOL.fullmatch(call.arguments[0])
    return call.text(f"/usr/sbin/{call.arguments[0]}\n") if is_tool else None


def _mktemp(call: Call) -> list[Line]:
    path = f"/tmp/tmp.{len(call.run.files)}"  # noqa: S108 (only a name in the model)
    call.run.files[path] = []
    return call.text(f"{path}\n")


def _id(call: Call) -> list[Line] | None:
    return call.text("0\n") if call.arguments == ["-u"] else None


PRINTERS: dict[str, Callable[[Call], list[Line] | None]] = {
    "echo": _echo,
    "printf": _printf,
    "cat": _cat,
    "tee": _tee,
    "seq": _seq,
    "tr": _tr,
    "which": _which,
    "mktemp": _mktemp,
    "id": _id,
    "whoami": lambda call: call.text("root\n"),
}
"""Each returns the output of a successful run, or None if it depends on the host."""
