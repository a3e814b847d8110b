"""Load and write specs of ``kind: Host``. The per-pod programs never import this module."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Protocol

from meshnet.core.model.errors import MAX_PROBLEMS, SpecError, UsageError
from meshnet.core.model.host_spec import HostSpec, ListFile, Targets
from meshnet.core.model.packed_domains import PackedDomains
from meshnet.core.model.ranges import Ranges
from meshnet.core.model.spec import Routing
from meshnet.core.model.value import replace
from meshnet.core.spec.decode import Decoder
from meshnet.core.spec.encode import dump_section
from meshnet.core.spec.fields import API_VERSION, HOST_KIND
from meshnet.core.spec.host_checks import find_conflicts, unknown_key_hint
from meshnet.core.spec.host_fields import HOST, MAX_ENTRIES, SUBDOMAINS
from meshnet.core.spec.nodes import Mapping, to_node
from meshnet.core.spec.problem import Problem

HOST_HEADER = {"apiVersion": API_VERSION, "kind": HOST_KIND}


class ListReader(Protocol):
    def __call__(self, path: str, /, *, of_domains: bool = False) -> ListFile:
        """Return a list of a spec. Raises UsageError if it is unreadable, and SpecError if it has bad lines."""


def decode_host(root: Mapping, file: str, read_list: ListReader) -> HostSpec:
    """Return the spec with the content of its lists. Raises SpecError listing every problem."""
    decoder = Decoder(file, unknown_key_hint)
    spec: HostSpec = decoder.decode_kind(HOST, root, HOST_KIND, HOST_KIND)
    decoder.report_conflicts(find_conflicts(spec))
    lists: dict[tuple[str, bool], ListFile] = {}
    bad_lines: list[str] = []
    entry_count = 0
    for path, entry in list_files(spec):
        is_hopeless = len(decoder.problems) + len(bad_lines) > MAX_PROBLEMS or entry_count > MAX_ENTRIES
        if entry.key in lists or is_hopeless:
            continue
        lists[entry.key] = entry
        line = spec.source.line_number(path)
        try:
            lists[entry.key] = _read(read_list, entry)
        except UsageError as error:
            decoder.problems.append(Problem(line, path, error.message, error.hint))
        except SpecError as error:
            bad_lines += error.problems
        entry_count += lists[entry.key].count
        if entry_count > MAX_ENTRIES:
            message = f"the lists have more than {MAX_ENTRIES:,} entries together"
            hint = "merge them into larger CIDRs" if entry.domains is None else "use fewer or shorter lists"
            decoder.problems.append(Problem(line, path, message, hint))
    if decoder.problems or bad_lines:
        problems = sorted(decoder.problems, key=lambda problem: problem.line)
        raise SpecError([*(problem.text(file) for problem in problems), *bad_lines])
    return map_lists(spec, lambda entry: entry.with_content(lists[entry.key]))


def _read(read_list: ListReader, entry: ListFile) -> ListFile:
    return read_list(entry.path) if entry.domains is None else read_list(entry.path, of_domains=True)


def list_files(spec: HostSpec) -> Iterator[tuple[str, ListFile]]:
    """Yield each use of a list file with its field path."""
    for rule_index, rule in enumerate(spec.rules):
        for index, entry in enumerate(rule.to.files):
            yield f"rules[{rule_index}].to.files[{index}]", entry
        for index, entry in enumerate(rule.to.domain_files):
            yield f"rules[{rule_index}].to.domainFiles[{index}]", entry


def map_lists(spec: HostSpec, change: Callable[[ListFile], ListFile]) -> HostSpec:
    """Replace each list file. Two names of one file in a rule may become equal, and only one is then kept."""

    def changed(files: tuple[ListFile, ...]) -> tuple[ListFile, ...]:
        return tuple({(entry.path, entry.subdomains): entry for entry in map(change, files)}.values())

    return _map_targets(spec, lambda to: replace(to, files=changed(to.files), domain_files=changed(to.domain_files)))


def _map_targets(spec: HostSpec, change: Callable[[Targets], Targets]) -> HostSpec:
    return replace(spec, rules=tuple(replace(rule, to=change(rule.to)) for rule in spec.rules))


def host_document(spec: HostSpec) -> dict[str, Any]:
    """Return the spec as JSON-compatible data, with only the keys that are set. A list file appears as its path."""
    with_paths = _map_targets(spec, lambda to: replace(to, files=[entry.path for entry in to.files]))
    return {**HOST_HEADER, **_without_unset(dump_section(HOST, with_paths))}


def _without_unset(data: Any) -> Any:
    if isinstance(data, list):
        return [_without_unset(entry) for entry in data]
    if not isinstance(data, dict) or data.get(SUBDOMAINS.key) is False:  # which turns a warning off
        return data
    entries = ((key, _without_unset(entry)) for key, entry in data.items())
    return {key: entry for key, entry in entries if entry is not False and entry not in (None, [], {})}


def validate_host(spec: HostSpec, read_list: ListReader | None = None) -> HostSpec:
    """Return a spec that was built in Python as it would be read from a file. Raises SpecError if it is invalid.

    ``read_list`` supplies the lists that have only a path.
    """
    try:
        root = to_node(host_document(spec))
        spec = _map_targets(spec, lambda to: replace(to, domain_files=tuple(map(_packed, to.domain_files))))
        problems = list(_find_unwritten_problems(spec))
    except (TypeError, AttributeError, ValueError) as error:
        raise SpecError(f"HostSpec: a field has the wrong type ({error})") from error
    if problems:
        raise SpecError([f"HostSpec.{problem}" for problem in problems])
    lists = {entry.key: entry for _, entry in list_files(spec)}

    def content(path: str, *, of_domains: bool = False) -> ListFile:
        entry = lists.get((path, of_domains)) or lists[path, not of_domains]
        entry = replace(entry, domains=entry.domains if of_domains else None)
        has_only_path = replace(entry, domains=entry.domains or None, subdomains=None) == ListFile(path)
        return _read(read_list, entry) if read_list and has_only_path else entry

    assert isinstance(root, Mapping)
    return replace(decode_host(root, "HostSpec", content), source=spec.source)


def _packed(entry: ListFile) -> ListFile:
    """Return a list of domains that a program may have given as a frozenset, or by its path alone."""
    is_packed = isinstance(entry.domains, PackedDomains)
    return entry if is_packed else replace(entry, domains=PackedDomains(entry.domains or ()))


def _find_unwritten_problems(spec: HostSpec) -> Iterator[str]:
    """Check the values that a document doesn't show."""
    if (spec.routing.table, spec.routing.reply_table) != (Routing().table, Routing().reply_table):
        yield "routing: only kind: Interception can choose routing tables: leave table and reply_table unset"
    lists: dict[tuple[str, bool], ListFile] = {}
    for path, entry in list_files(spec):
        if entry.key in lists:
            if entry.with_content(lists[entry.key]) != entry.with_content(entry):
                yield f"{path}: another list has the same path and other addresses: give each list its own path"
        elif not (is_normalised(entry.addresses.ipv4, 32) and is_normalised(entry.addresses.ipv6, 128)):
            yield f"{path}: the ranges are not sorted and merged: build them with Addresses.of"
        lists.setdefault(entry.key, entry)


def is_normalised(ranges: Ranges, bits: int) -> bool:
    """Return whether address ranges are valid, in order and apart from each other."""
    previous = -2
    for first, last in ranges:
        if not previous + 1 < first <= last:
            return False
        previous = last
    return previous < 1 << bits
