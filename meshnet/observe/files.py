"""Read the text files that users name."""

from __future__ import annotations

import json
import re
import sys
from os import PathLike
from pathlib import Path

from meshnet.model import arguments
from meshnet.model.errors import UsageError
from meshnet.model.spec import Spec
from meshnet.spec.load import load_text, validate

File = str | PathLike[str]
BPF_TERMINATOR = re.compile(rb"(match bpf [\d ,]*+)\0")  # iptables -L prints a NUL byte after a BPF program
MAX_FILE_BYTES = 64 * 1024 * 1024
SMALLER_LIMITS = {"scenario": 4 << 20, "entry": 4 << 20, "manifest": 16 << 20}
"""By file type. The readers of specs have their own limit."""


def read_text(file: File, file_type: str, *, errors: str = "strict") -> tuple[str, str]:
    """Read a Unicode file, or standard input for ``-``, and return (text, display name).

    ``file_type``, such as "spec", appears in error messages. ``errors`` is passed to ``bytes.decode``.
    Raises UsageError if the file is unreadable, too large or not text.
    """
    name = "<stdin>" if file == "-" else arguments.as_path(f"the {file_type} file", file)
    limit = SMALLER_LIMITS.get(file_type, MAX_FILE_BYTES)
    try:
        if file == "-":
            data = sys.stdin.buffer.read(limit + 1)
        else:
            with open(file, "rb") as stream:
                data = stream.read(limit + 1)
        if len(data) > limit:
            raise UsageError(
                f"{name} is larger than {limit >> 20} MiB", hint=f"check that it is the right {file_type} file"
            )
        data = _from_wide_encoding(data)
        data = BPF_TERMINATOR.sub(rb"\1", data) if b"\0" in data else data
        if b"\0" in data:
            raise UsageError(
                f"{name} is not text: NUL byte at offset {data.index(0)}",
                hint=f"check that it is the right {file_type} file",
            )
        if b"\n" not in data.rstrip():  # otherwise a carriage return may be part of a rule's comment
            data = data.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
        return data.decode("utf-8", errors), name
    except OSError as error:
        is_namespace = "/" not in name and Path("/run/netns", name).exists()
        hint = (
            f"if you meant the network namespace, use --netns {name}"
            if is_namespace
            else f"pass the path of the {file_type} file, or - for stdin"
        )
        raise UsageError(f"cannot read {name}: {error.strerror}", hint) from error
    except UnicodeDecodeError as error:
        raise UsageError(
            f"{name} is not UTF-8: invalid byte at offset {error.start}", f"save the {file_type} as UTF-8"
        ) from error


def _from_wide_encoding(data: bytes) -> bytes:
    """Convert UTF-16, which PowerShell's ``>`` writes, or UTF-32 to UTF-8. Other data is returned unchanged."""
    encoding = json.detect_encoding(data)  # by the byte order mark, or the NUL bytes of the first characters
    if encoding.startswith("utf-8"):
        return data
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError:
        return data
    return text.encode() if "\n" in text or text.isascii() else data


def reject_double_stdin(first: object, second: object) -> None:
    if first == second == "-":
        raise UsageError("only one of the two files can be standard input (-)", hint="pass a path for the other file")


def as_spec(spec: Spec | File) -> Spec:
    if not isinstance(spec, Spec):
        return load_text(*read_text(spec, "spec"))
    checked = validate(spec)  # a loaded spec may have been changed since
    return spec if spec.source.file else checked
