"""Parse a list of domains, in any of the formats in ``domain_formats/``.

Most lines show their format, so a file may mix them. The first such line decides what the other lines mean.

Toward the limit on entries, a name with all names below it counts once, and so does an entry that is repeated in a
file.
"""

from __future__ import annotations

import base64
import binascii
import codecs
import contextlib
import io
import re
from collections.abc import Callable, Iterator
from functools import partial
from itertools import repeat

from meshnet.core.model.errors import InvalidValue, SpecError
from meshnet.core.model.host_spec import EMPTY_MARKER, ListFile
from meshnet.core.model.packed_domains import PackedDomains
from meshnet.core.model.text import printable
from meshnet.core.spec.host_fields import MAX_ENTRIES
from meshnet.host.domain_formats import adblock, clash, v2fly
from meshnet.host.domain_formats.entries import Entries
from meshnet.host.domain_formats.plain import DNSMASQ_OPTIONS as DNSMASQ_OPTIONS
from meshnet.host.domain_formats.plain import OWN_NAMES as OWN_NAMES
from meshnet.host.domain_formats.plain import PARENT_PREFIXES as PARENT_PREFIXES
from meshnet.host.domain_formats.plain import PlainLines
from meshnet.host.domain_formats.sing_box import add_rule_set

MAX_BAD_LINES = 10
MARKED_LINE = re.compile(
    rf"(?P<adblock>\||@@)|(?P<clash>{clash.START})|(?P<v2fly>{v2fly.START})"
    r"|(?P<gfwlist>\[AutoProxy)|(?P<browser>\[(?i:Adblock|uBlock|AdGuard))"
)
MARKS = (b"|", b"@", b"&", b"[", b",", b":", b"- ")
"""Every marked line has one of these, which are much quicker to search for."""

JSON_START = re.compile(rb'\s*+(?:\{|\[\s*+["{\[\]])')
BASE64_START = re.compile(rb"\s*+(?:W0F1dG9Qcm94|[A-Za-z0-9+/]{64})")  # "[AutoProx", or too long for a label
BARE_NAME = re.compile(r"[\w-][\w.-]*+\s*+(?:#.*)?")
NAME_AMONG_FILTERS = re.compile(r"(?:[*+]\.)?[^\W_][\w-]*+(?:\.[\w-]++)++(?:\s.*)?|[\da-f:]++\s.*|[a-z]++=/.*")


def parse_domain_list(text: str | bytes, path: str, name: str) -> ListFile:
    """Return the list that a spec calls ``path``. Raises SpecError with the bad lines of the file ``name``."""
    reader = _Reader()
    data = text.encode(errors="replace") if isinstance(text, str) else text
    if problems := [f"{name}:{problem}" for problem in reader.read(data.removeprefix(codecs.BOM_UTF8))]:
        raise SpecError(problems)
    entries = reader.entries
    has_names = entries.count > entries.exceptions
    omission = reader.plain.omission()
    notes = tuple(entries.notes())
    domains = PackedDomains.from_text(entries.text() if has_names else b"")
    if entries.count > MAX_ENTRIES:
        raise SpecError(f"{name}: {_too_many()}")
    count = entries.count if has_names else 0
    is_meant_empty = reader.has_empty_marker and not has_names
    return ListFile(
        path,
        count=count,
        is_meant_empty=is_meant_empty,
        domains=domains,
        notes=notes,
        omission=omission,
        is_mixed=entries.is_mixed,
    )


class _Reader:
    def __init__(self) -> None:
        self.entries = Entries()
        self.plain = PlainLines(self.entries)
        self.has_empty_marker = False
        self._format: str | None = None
        self._marked: dict[str | None, Callable[[str], None]] = {
            "adblock": partial(adblock.add_filter, self.entries),
            "clash": clash.ClashLines(self.entries).add,
            "v2fly": partial(v2fly.add_line, self.entries),
        }

    def read(self, data: bytes) -> Iterator[str]:
        """Fill ``entries``, and yield the problems, each after its line number."""
        try:
            if JSON_START.match(data):
                add_rule_set(self.entries, data)
            else:
                yield from self._read_lines(_decode_base64(data) if BASE64_START.match(data) else data)
        except InvalidValue as error:
            yield f" {error}"

    def _read_lines(self, data: bytes) -> Iterator[str]:
        self._format = _find_format(data)
        add = self._add if self._format else self.plain.add
        entries = self.entries
        bad_lines = 0
        limit = MAX_ENTRIES
        for entries.line_number, line in enumerate(_lines(data), 1):
            if not line or line[0] in "#;!":
                self._add_comment(line)
                continue
            try:
                add(line)
            except InvalidValue as error:
                bad_lines += 1
                if bad_lines > MAX_BAD_LINES:
                    yield f"{entries.line_number}: more invalid lines: the rest of the file was not checked"
                    return
                yield f"{entries.line_number}: {printable(error.message, 100)}: {error.hint}"
            if entries.count > limit:
                entries.text()  # which stops counting repeated entries
                if entries.count > MAX_ENTRIES:
                    yield f"{entries.line_number}: {_too_many()}"
                    return
                limit = entries.count + MAX_ENTRIES

    def _add_comment(self, line: str) -> None:
        if "".join(line.lower().split()) == EMPTY_MARKER.replace(" ", ""):
            self.has_empty_marker = True
        elif self._format in ("adblock", "browser") and line[:1] == "#" and adblock.COSMETIC.match(line):
            adblock.add_filter(self.entries, line)

    def _add(self, line: str) -> None:
        if mark := MARKED_LINE.match(line):
            if add := self._marked.get(mark.lastgroup):  # a header has none
                add(line)
            return
        match self._format:
            case "gfwlist":
                adblock.add_filter(self.entries, line, is_gfwlist=True)
            case "adblock" | "browser":
                self._add_among_filters(line)
            case "v2fly" if BARE_NAME.fullmatch(line):
                v2fly.add_line(self.entries, line)
            case "clash" if line in ("---", "...") or line.startswith("//"):
                pass
            case _:
                self.plain.add(line)

    def _add_among_filters(self, line: str) -> None:
        """Add a line without an anchor. DNS blockers take plain names and the lines of a hosts file there."""
        if NAME_AMONG_FILTERS.fullmatch(line):
            with contextlib.suppress(InvalidValue):
                self.plain.add(line)
                return
        adblock.add_filter(self.entries, line)


def _lines(data: bytes) -> Iterator[str]:
    stream = io.TextIOWrapper(io.BytesIO(data), "utf-8", "replace")  # comments may be in any encoding
    return map(str.strip, stream, repeat(" \t\n\xa0\ufeff"))


def _find_format(data: bytes) -> str | None:
    """Return the format of the first line that shows one. A web page has none, whatever its scripts look like."""
    if data[:100].lstrip().startswith(b"<"):
        return None
    blocks = iter(partial(_read_block, io.BytesIO(data)), b"")
    lines = (line for block in blocks if any(mark in block for mark in MARKS) for line in _lines(block))
    return next((mark.lastgroup for mark in map(MARKED_LINE.match, lines) if mark), None)


def _read_block(stream: io.BytesIO) -> bytes:
    return stream.read(1 << 16) + stream.readline()


def _decode_base64(data: bytes) -> bytes:
    try:
        return base64.b64decode(data.translate(None, b" \t\r\n"), validate=True)
    except binascii.Error:
        raise InvalidValue("the file starts like gfwlist, but is not valid base64", "download it again") from None


def _too_many() -> str:
    return f"more than {MAX_ENTRIES:,} entries: use a shorter list, or patterns such as *.example.org"
