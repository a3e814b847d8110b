"""Apply redirections to the streams of a command."""

from __future__ import annotations

import posixpath
from collections import deque

from meshnet.model.errors import RuleSyntaxError
from meshnet.rules.pasted.shell.expansion import Expander
from meshnet.rules.pasted.shell.programs import COMMON_SETTING
from meshnet.rules.pasted.shell.state import Run, State, Streams, is_known, split_lines
from meshnet.rules.pasted.shell.tree import Redirection

COMMON_DIRECTORIES = ("", ".", "/dev", "/tmp", "/var/tmp", "/var/log", "/run", "/var/run", "/etc", "/root")  # noqa: S108
DEVICES = {"/dev/stdout": "1", "/dev/stderr": "2", "/dev/null": "-"}


def redirect(redirection: Redirection, streams: Streams, expander: Expander, state: State, run: Run) -> str:
    """Change ``streams``. Return the path of a file that the shell may fail to open, or ""."""
    descriptor, operator = redirection.descriptor, redirection.operator
    if operator.startswith("<"):
        return _redirect_input(redirection, streams, expander, run)
    target = expander.text(redirection.target)
    if operator == ">&" and target not in ("1", "2", "-") and target not in streams.outputs:
        raise RuleSyntaxError(f"unsupported redirection: >&{target[:40]}")
    is_copy = operator == ">&" or target in DEVICES
    if is_copy:
        output = streams.outputs.get(DEVICES.get(target, target), [])
    else:
        output = run.write_file(target, appends=operator == ">>", is_certain=not state.doubt)
    streams.outputs |= dict.fromkeys(("1", "2") if descriptor == "&" else (descriptor,), output)
    directory = posixpath.dirname(target)
    is_writable = directory in COMMON_DIRECTORIES and bool(directory or (target and is_known(target)))
    if not is_writable and directory.startswith("/var/log/"):
        run.note("the directory of this log file is assumed to exist")
        is_writable = True
    is_setting = COMMON_SETTING.fullmatch(target.removeprefix("/proc/sys/"))
    return "" if is_copy or is_writable or is_setting else target or "''"


def _redirect_input(redirection: Redirection, streams: Streams, expander: Expander, run: Run) -> str:
    if redirection.descriptor != "0" or redirection.operator == "<&":
        raise RuleSyntaxError(f"unsupported redirection: {redirection.descriptor}{redirection.operator}")
    path = ""
    if redirection.operator == "<":
        path = expander.text(redirection.target)
        lines = run.read_file(path)
    elif redirection.operator == "<<<":
        lines = split_lines([(run.line, expander.text(redirection.target) + "\n")])
    else:
        lines = split_lines((number, expander.text(word) + "\n") for number, word in redirection.body)
    run.spend(len(lines) + sum(len(text) for _, text in lines) // 200)
    streams.stdin = deque(lines)
    return "" if path == "/dev/null" or posixpath.normpath(path) in run.files else path
