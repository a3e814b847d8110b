"""Read the files that users name: specs, their list files, and saved rules."""

from __future__ import annotations

import grp
import json
import os
import pwd
import re
import stat
import sys
from collections.abc import Mapping
from functools import partial
from os import PathLike
from pathlib import Path
from typing import Any

from meshnet.core.model import arguments
from meshnet.core.model.errors import SpecError, UsageError
from meshnet.core.model.host_spec import AnySpec, HostSpec, ListFile
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace
from meshnet.core.spec import nodes

File = str | PathLike[str]
Document = Mapping[str, Any]
"""The content of a spec file, as Python data."""
SpecInput = AnySpec | Document | File
BPF_TERMINATOR = re.compile(rb"(match bpf [\d ,]*+)\0")  # iptables -L prints a NUL byte after a BPF program
BINARY_RULE_SET = re.compile(rb"SRS[\x00-\x08]")  # sing-box's signature, and a version
STDIN_NAME = "<stdin>"
STREAMS = ("/dev/fd/", "/dev/stdin", "/proc/self/fd/")
MAX_FILE_BYTES = 64 * 1024 * 1024
LONG_LIST_BYTES = 1 << 16
SMALLER_LIMITS = {"scenario": 4 << 20, "case": 4 << 20, "entry": 4 << 20, "manifest": 16 << 20}
"""By file type. The readers of specs have their own limit."""


def read_text(file: File, file_type: str, *, errors: str = "strict") -> tuple[str, str]:
    """Read a Unicode file, or standard input for ``-``, and return (text, display name).

    ``file_type``, such as "spec", appears in error messages. ``errors`` is passed to ``bytes.decode``.
    Raises UsageError if the file is unreadable, too large or not text.
    """
    name = STDIN_NAME if file == "-" else arguments.as_path(f"the {file_type} file", file)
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


def parse_spec(text: str, name: str) -> AnySpec:
    """Load a spec of either kind from the result of ``read_text``. List files are relative to the file ``name``."""
    from meshnet.core.spec.load import load_any

    return load_any(text, name, partial(read_list, spec_directory(name)), find_id)


def decode_spec_fields(root: nodes.Mapping, name: str) -> AnySpec:
    """Like ``parse_spec``, for a parsed part of the file ``name``, which may omit ``apiVersion`` and ``kind``."""
    from meshnet.core.spec.load import decode_any, with_header

    return decode_any(with_header(root), name, partial(read_list, spec_directory(name)), find_id)


def load_spec(source: Document | File) -> AnySpec:
    """Load a spec of either kind from a file or a mapping. A mapping's paths are relative to the working directory."""
    from meshnet.core.spec.load import load_mapping

    if not isinstance(source, Mapping):
        return parse_spec(*read_text(source, "spec"))
    # With no file to be relative to, the paths must not depend on who reads them later, such as watch.
    return with_absolute_lists(load_mapping(source, "spec", partial(read_list, Path()), find_id))


def find_id(account: str, name: str) -> int | None:
    """Return the id of a "user" or a "group" on this machine, or None."""
    try:
        return pwd.getpwnam(name).pw_uid if account == "user" else grp.getgrnam(name).gr_gid
    except KeyError:
        return None


def spec_directory(name: str) -> Path:
    """Return the working directory for a spec from standard input, or from a pipe such as ``<(command)``."""
    return Path() if name.startswith(STREAMS) else Path(name).parent


def read_list(directory: Path, path: str, *, of_domains: bool = False) -> ListFile:
    """Read a list file of a spec in ``directory``. Raises UsageError if it is unreadable, SpecError if invalid."""
    from meshnet.core.spec.host_fields import MAX_DOMAIN_LIST_BYTES, MAX_LIST_BYTES
    from meshnet.host.address_list import parse_list
    from meshnet.host.domain_list import parse_domain_list

    file = str(directory / path)
    entry = "name" if of_domains else "CIDR"
    limit = MAX_DOMAIN_LIST_BYTES if of_domains else MAX_LIST_BYTES
    try:
        # Without O_NONBLOCK, opening a FIFO would wait for a writer.
        with open(file, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK | os.O_NOCTTY)) as stream:
            status = os.fstat(stream.fileno())
            if not stat.S_ISREG(status.st_mode):
                raise UsageError(f"{file} is not a regular file", "save the list in a file")
            data = stream.read(limit + 1)
    except OSError as error:
        raise UsageError(f"cannot read {file} ({error.strerror})", "use a path relative to the spec") from error
    if len(data) > limit:
        raise UsageError(f"{file} is larger than {limit >> 20} MiB", f"check that it is a list of {entry}s")
    if BINARY_RULE_SET.match(data):
        raise UsageError(f"{file} is a binary rule set", "convert it to JSON with `sing-box rule-set decompile`")
    data = _from_wide_encoding(data)
    if b"\0" in data:
        raise UsageError(f"{file} is not text", f"use a text file with one {entry} on each line")
    if of_domains:
        return replace(parse_domain_list(data, path, file), stamp=_stamp(status) if len(data) > LONG_LIST_BYTES else "")
    return parse_list(data.decode(errors="replace"), path, file)  # comments may be in any encoding


def is_unchanged(content: ListFile, file: str) -> bool:
    """Return whether a list's file is known to be as it was read, without reading it."""
    try:
        return content.stamp == _stamp(Path(file).stat())
    except OSError:
        return False


def _stamp(status: os.stat_result) -> str:
    return f"{status.st_dev}.{status.st_ino}.{status.st_size}.{status.st_ctime_ns}"


def with_absolute_lists(spec: AnySpec) -> AnySpec:
    """Return a spec that names the same list files wherever it is saved."""
    from meshnet.core.spec.host import map_lists

    if isinstance(spec, Spec):
        return spec
    directory = spec_directory(spec.source.file).absolute()
    upstreams = (
        replace(upstream, password_file=upstream.password_file and str(directory / upstream.password_file))
        for upstream in spec.upstreams
    )
    spec = replace(spec, upstreams=tuple(upstreams))
    return map_lists(spec, lambda entry: replace(entry, path=str(directory / entry.path)))


def as_spec(spec: SpecInput) -> AnySpec:
    """Return a valid spec. In a HostSpec built in Python, a ListFile with only a path is read from that path."""
    from meshnet.core.spec.host import validate_host
    from meshnet.core.spec.load import validate

    if isinstance(spec, Spec):
        checked = validate(spec)  # a loaded spec may have been changed since
        return spec if spec.source.file else checked
    if isinstance(spec, HostSpec):
        return validate_host(spec, None if spec.source.file else partial(read_list, Path()))
    return load_spec(spec)


def as_interception(spec: SpecInput) -> Spec:
    """Like ``as_spec``, for the commands that work only on a pod's spec."""
    loaded = as_spec(spec)
    if isinstance(loaded, HostSpec):
        place = loaded.source.location("kind") or "HostSpec"
        raise SpecError(f"{place}: kind: this command does not take kind: Host: use kind: Interception")
    return loaded
