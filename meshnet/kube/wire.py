"""The lines that a Job prints for the kubectl plugin. Pods influence what is in them, so the reader trusts nothing."""

from __future__ import annotations

import base64
import json
import zlib
from collections.abc import Mapping
from dataclasses import dataclass

from meshnet.core.model.text import printable
from meshnet.diagnosis.observe.saved.fields import MESSAGE, record, text
from meshnet.host.user_files import MAX_FILE_BYTES
from meshnet.kube.checkup import CHECKUP, Checkup

PREFIX = "meshnet-scan/1 "
NODE = "node"
"""Names the node's own namespace, where a pod is named by its UID."""
MAX_LOG_BYTES = 9 << 20
"""The kubelet rotates a log at 10 MiB, and serves only the last part."""
MAX_OTHER_LINES = 3
MAX_ARGUMENT_BYTES = 100_000
"""Linux refuses an argument of 128 KiB."""


@dataclass(frozen=True, slots=True)
class Entry:
    """A Job's result for one subject. ``snapshot`` is a compressed snapshot file, if one was asked for."""

    subject: str
    checkup: Checkup
    snapshot: str = ""


ENTRY = record(Entry, subject=MESSAGE, checkup=CHECKUP, snapshot=text(MAX_LOG_BYTES))


def format_entry(entry: Entry) -> str:
    return PREFIX + json.dumps(ENTRY.write(entry, None), separators=(",", ":"))


def parse_entry(line: str) -> Entry:
    """Raises ValueError if the line is invalid."""
    try:
        entry: Entry = ENTRY.read(json.loads(line.removeprefix(PREFIX)), None)
    except RecursionError:
        raise ValueError("nested too deeply") from None
    return entry


def parse_log(log: str) -> tuple[dict[str, Entry], str]:
    """Return the entries by subject, and the end of any other output, which explains missing entries."""
    entries = {}
    other_lines = []
    for line in log.split("\n"):
        if line.startswith(PREFIX):
            try:
                entry = parse_entry(line)
                entries[entry.subject] = entry
            except ValueError as error:
                other_lines.append(f"invalid result ({error})")
        elif line.startswith(PREFIX.partition("/")[0]):
            other_lines.append("the image has another version of meshnet")
        elif line.strip():
            other_lines.append(line)
    return entries, "; ".join(dict.fromkeys(printable(line.strip(), 200) for line in other_lines[-MAX_OTHER_LINES:]))


def pack_specs(specs: Mapping[str, str]) -> str:
    """Return the pods' specs as one argument. If they don't fit, the longest are left to be read from the rules."""
    shortest_first = sorted(specs.items(), key=lambda item: len(item[1]))
    while True:
        text = json.dumps(dict(shortest_first))
        packed = compress(text)
        if len(packed) <= MAX_ARGUMENT_BYTES and len(text) < MAX_FILE_BYTES:
            return packed
        shortest_first.pop()


def unpack_specs(packed: str) -> dict[str, str]:
    """Return the specs by pod UID. Raises ValueError if the argument is invalid."""
    specs = json.loads(decompress(packed))
    if not isinstance(specs, dict):
        raise ValueError("expected an object")
    return {uid: str(spec) for uid, spec in specs.items()}


def compress(snapshot: str) -> str:
    return base64.b64encode(zlib.compress(snapshot.encode())).decode()


def decompress(packed: str) -> str:
    """Raises ValueError if the data is invalid or too large."""
    inflater = zlib.decompressobj()
    try:
        data = inflater.decompress(base64.b64decode(packed, validate=True), MAX_FILE_BYTES)
    except zlib.error as error:
        raise ValueError(str(error)) from None
    if not inflater.eof:
        raise ValueError("the snapshot is incomplete or too large")
    return data.decode()
