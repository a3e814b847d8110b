"""Read lines with several columns, as in a CSV file. An address is never ignored, unless it is in a comment."""

from __future__ import annotations

import csv
import re
from itertools import permutations, takewhile

from meshnet.core.model.cidr import ADDRESS_BITS, MULTICAST, parse_address
from meshnet.core.model.errors import InvalidValue
from meshnet.core.model.text import printable
from meshnet.host.list_formats.entries import ADDRESS, ENTRY, NETMASKS, Entries, not_an_entry

SEPARATOR = re.compile(r"[,;\t]")
SPACES = " \xa0\ufeff"
FIRST_WORDS = {"first", "start", "begin", "from"}
LAST_WORDS = {"last", "end", "to"}
ADDRESS_WORDS = {"ip", "ips", "ipv4", "ipv6", "address", "addresses", "cidr", "cidrs", "network", "networks", "prefix"}
COLUMN_WORDS = ADDRESS_WORDS | FIRST_WORDS | LAST_WORDS | {"range", "ranges", "subnet", "subnets", "netblock"}
COLUMN_NAME = re.compile(r"[\w ./()-]{0,40}")
COUNTRY = re.compile(r"[A-Z]{2}")
SHORTEST_NETMASK = 0xF0000000
MAX_COLUMNS = 32


class Rows:
    """Adds rows to ``entries``. Two addresses in a row are a range only if something in the file shows that."""

    def __init__(self, entries: Entries) -> None:
        self._entries = entries
        self._header: list[str] = []
        self._range_columns: tuple[int, ...] = ()
        self._has_ranges = False

    def add(self, line: str) -> None:
        """Raises InvalidValue if the line is invalid or ambiguous."""
        fields = _split(line)
        start = next((index for index, field in enumerate(fields) if ENTRY.match(field)), None)
        if start is None:
            self._add_without_address(line, fields)
            return
        if self._range_columns and all(ADDRESS.fullmatch("".join(fields[at : at + 1])) for at in self._range_columns):
            self._entries.add_range(*(fields[at] for at in self._range_columns))
            return
        cells = list(takewhile(ENTRY.match, fields[start:]))
        labels = fields[start + len(cells) :]
        is_pair = len(cells) == 2 and all(map(ADDRESS.fullmatch, cells))
        if any(fields[:start]) and not (self._header or is_pair):  # the first word may mean "except"
            raise InvalidValue(f"text before the address ({printable(line)})", "remove it, or add a header line")
        if other := next(filter(ENTRY.match, labels), None):
            raise InvalidValue(f"another address in a later column ({printable(other)})", "keep only one of them")
        if is_pair:
            self._add_pair(cells[0], cells[1], [*fields[:start], *labels])
        elif len(cells) == 1 and labels and _is_prefix_length(cells[0], labels[0]):
            self._add_with_prefix_length(cells[0], labels[0])
        else:
            for cell in cells:
                self._add_cell(cell)

    def _add_without_address(self, line: str, fields: list[str]) -> None:
        is_first = not (self._header or self._entries.count)
        if not any(fields) or fields == self._header or (is_first and line.lower().startswith("sep=")):
            return
        if not (is_first and _is_header(fields)):
            if len(fields) == 1 and re.fullmatch(r"[\d./]+|[\da-f]*:\S*", line):
                self._entries.add(line)  # says what is wrong with it
            raise not_an_entry(line)
        self._header = fields
        pairs = permutations(range(min(len(fields), MAX_COLUMNS)), 2)
        self._range_columns = next((pair for pair in pairs if names_range(*(fields[at] for at in pair))), ())

    def _add_cell(self, cell: str) -> None:
        words = cell.split()
        if ENTRY.fullmatch(cell):
            self._entries.add(cell)
        elif len(words) == 2 and all(map(ADDRESS.fullmatch, words)) and _is_netmask(*words):
            self._entries.add("/".join(words))
        elif all("/" in word and ENTRY.fullmatch(word) for word in words):
            for word in words:
                self._entries.add(word)
        else:
            raise not_an_entry(cell)

    def _add_with_prefix_length(self, address: str, length: str) -> None:
        try:
            self._entries.add(f"{address}/{length}")
        except InvalidValue:
            hint = "remove that column or put # before it, or write the network as a CIDR"
            raise InvalidValue(f"the number after {address} is not its prefix length ({length})", hint) from None

    def _add_pair(self, first: str, second: str, labels: list[str]) -> None:
        if not self._has_ranges and _is_netmask(first, second):
            self._entries.add(f"{first}/{second}")
            return
        is_range = self._has_ranges or any(map(COUNTRY.fullmatch, labels))
        if not (is_range or first == second or _is_block(first, second)):
            raise InvalidValue(
                f"two addresses, or a range ({first} and {second})",
                "put each on its own line, or for ranges write FIRST-LAST or add the header line first,last",
            )
        self._entries.add_range(first, second)
        self._has_ranges = is_range or first != second


def names_range(first: str, second: str) -> bool:
    """Return whether two names, such as ``start_ip`` and ``endAddress``, are those of a range's ends."""
    return bool(_words(first) & FIRST_WORDS and _words(second) & LAST_WORDS)


def _words(name: str) -> set[str]:
    return set(re.findall(r"[a-z0-9]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower()))


def _split(line: str) -> list[str]:
    """Return the fields of a line, without a comment after `` ;``."""
    for semicolon in re.finditer(r"\s;\s*+(?=([^,;\t]*+))", line):
        if not ENTRY.fullmatch(semicolon[1].strip(SPACES)):
            line = line[: semicolon.start()]
            break
    if '"' not in line:
        return [field.strip(SPACES) for field in SEPARATOR.split(line)]
    separator = SEPARATOR.search(re.sub(r'"[^"]*"', "", line))
    try:
        fields = next(csv.reader([line], delimiter=separator[0] if separator else ",", skipinitialspace=True))
    except csv.Error:
        raise not_an_entry(line) from None
    return [field.strip(SPACES) for field in fields]


def _is_header(fields: list[str]) -> bool:
    """An error page or message must not pass for the header of an empty list."""
    names = [_words(field) for field in fields if field]
    if len(names) == 1:
        return bool(names[0]) and names[0] <= COLUMN_WORDS
    return all(map(COLUMN_NAME.fullmatch, fields)) and any(name & COLUMN_WORDS for name in names)


def _is_prefix_length(address: str, label: str) -> bool:
    is_number = label.isascii() and label.isdigit() and len(label) <= 3
    return bool(is_number and ADDRESS.fullmatch(address)) and int(label) <= ADDRESS_BITS[6 if ":" in address else 4]


def _is_netmask(address: str, mask: str) -> bool:
    """The last row of a table of ranges often goes from 224.0.0.0 to 255.255.255.255."""
    family, number = parse_address(address)
    mask_family, mask_number = parse_address(mask)
    is_mask = mask_number in NETMASKS and mask_number >= SHORTEST_NETMASK
    return family == mask_family == 4 and is_mask and number < MULTICAST[4].network


def _is_block(first: str, last: str) -> bool:
    """Return whether two addresses start and end blocks of at least 16 addresses, as two hosts rarely do."""
    _, start = parse_address(first)
    _, end = parse_address(last)
    return start < end and start % 16 == 0 and end % 16 == 15
