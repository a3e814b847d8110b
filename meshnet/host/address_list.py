"""Parse a list file, in any of the formats in ``list_formats/``."""

from __future__ import annotations

import io
from collections.abc import Iterator

from meshnet.core.model.errors import InvalidValue, SpecError
from meshnet.core.model.host_spec import EMPTY_MARKER, ListFile
from meshnet.core.spec.host_fields import MAX_ENTRIES, TARGET_KEYWORDS
from meshnet.host.list_formats.clash import ClashLines
from meshnet.host.list_formats.cloud_json import add_json
from meshnet.host.list_formats.entries import Entries
from meshnet.host.list_formats.ipset import IpsetLines
from meshnet.host.list_formats.rows import Rows

MAX_BAD_LINES = 10
BLANK = " \t\r\n\xa0\ufeff"
"""Files that were joined with cat have byte order marks in the middle."""

TOO_MANY = f"more than {MAX_ENTRIES:,} entries: merge them into larger CIDRs"


def parse_list(text: str, path: str, name: str) -> ListFile:
    """Return the list that a spec calls ``path``. Raises SpecError with the bad lines of the file ``name``."""
    entries = Entries()
    read = _read_json if text.lstrip(BLANK).startswith(("{", "[")) else _read_lines
    if problems := [f"{name}:{problem}" for problem in read(text, entries)]:
        raise SpecError(problems)
    is_meant_empty = not entries.count and any(map(_is_empty_marker, io.StringIO(text, newline=None)))
    any_families = tuple(sorted(entries.any_families))
    return ListFile(path, entries.addresses(), entries.count, is_meant_empty, any_families, is_mixed=entries.is_mixed)


def _read_json(text: str, entries: Entries) -> Iterator[str]:
    """Fill ``entries``, and yield the problems."""
    try:
        add_json(text.removeprefix("\ufeff"), entries)
    except InvalidValue as error:
        yield f" {error}"
    if entries.count > MAX_ENTRIES:
        yield f" {TOO_MANY}"


def _read_lines(text: str, entries: Entries) -> Iterator[str]:
    """Fill ``entries``, and yield the problems, each after its line number."""
    dialects = (ClashLines(entries), IpsetLines(entries))
    rows = Rows(entries)
    bad_lines = 0
    for number, raw_line in enumerate(io.StringIO(text, newline=None), 1):
        line = raw_line.partition("#")[0].strip(BLANK)
        if line and not entries.add_if_plain(line) and not line.startswith((";", "//")):
            try:
                if line in TARGET_KEYWORDS:
                    raise InvalidValue(f"not a CIDR ({line})", "put this keyword in to.cidrs")
                next((dialect for dialect in dialects if dialect.accepts(line)), rows).add(line)
            except InvalidValue as error:
                bad_lines += 1
                if bad_lines > MAX_BAD_LINES:
                    yield f"{number}: more invalid lines: the rest of the file was not checked"
                    return
                yield f"{number}: {error}"
        if entries.count > MAX_ENTRIES:
            yield f"{number}: {TOO_MANY}"
            return


def _is_empty_marker(line: str) -> bool:
    return "".join(line.lstrip("\ufeff").lower().split()) == EMPTY_MARKER.replace(" ", "")
