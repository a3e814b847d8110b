"""Convert a listing (the output of ``iptables -S`` or ``iptables -L``) to the iptables-save format.

A listing does not name its table, so the name is inferred from the built-in chains. ``-L`` describes matches and
targets in prose, which ``prose.py`` translates back to options.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from meshnet.core.model.errors import RulesError
from meshnet.core.model.hooks import BUILT_IN_CHAINS
from meshnet.core.rules.iptables.prose import convert_prose

Line = tuple[int, str]  # line number in the input, text
Record = tuple[int, str, str, str]  # line number, kind ("policy", "chain", "rule" or "other"), chain, text

CHAIN_HEADER = re.compile(r"Chain (\S+) \((?:policy (\w+).*|\d+ references\s*)\)")
OPT_COLUMN_OPTIONS = {"--": "", "-f": "-f", "!f": "! -f"}
"""Maps each value of the opt column to the equivalent iptables option."""

GAP = "..."
"""A line that stands for omitted lines."""

HIDDEN_INTERFACES = "\0"
"""Ends a converted rule whose listing had no interface columns."""

TABLE_TARGETS = {"nat": "DNAT|SNAT|REDIRECT|MASQUERADE", "mangle": "TPROXY", "raw": "CT|NOTRACK", "filter": "REJECT"}
HOSTS = {"localhost": "127.0.0.1", "ip6-localhost": "::1", "base-address.mcast.net": "224.0.0.0"}
MAX_ROW_LENGTH = 4096
ANY_PROTOCOL = ("0", "all")
ANY_INTERFACE = ("*", "any")
ANY_ADDRESS = ("0.0.0.0/0", "::/0", "anywhere")


def is_listing(text: str) -> bool:
    """Return whether the text is the output of ``iptables -S`` or ``iptables -L``."""
    first = next((line for line in text.split("\n") if line.strip() and not line.startswith("#")), "")
    return first.startswith(("-P ", "-N ")) or CHAIN_HEADER.match(first) is not None


def to_save_format(text: str | list[Line], input_name: str = "rules", table: str = "") -> list[Line]:
    """Return the equivalent iptables-save lines as ``(line number in the input, text)`` pairs."""
    lines = list(enumerate(map(str.rstrip, text.split("\n")), 1)) if isinstance(text, str) else text
    is_columnar = any(CHAIN_HEADER.match(line) for _, line in lines)
    records = _parse_columns(lines, input_name) if is_columnar else _parse_commands(lines)
    output: list[Line] = []
    policies: dict[str, str] = {}  # chain name -> policy, or "-" for a user-defined chain
    rule_lines: list[Line] = []
    for number, kind, chain, rule_or_policy in records:
        # A table lists its built-in chains first, once each. A policy in any other position starts the next table.
        if kind == "policy" and (
            chain in policies  # this chain was already listed
            or "-" in policies.values()  # a user-defined chain was already listed
            or (rule_lines and not is_columnar)  # iptables -S prints all policies before the first rule
        ):
            output += _format_table(policies, rule_lines, number, table)
            policies = {}
            rule_lines = []
            table = ""
        if kind == "rule":
            rule_lines.append((number, f"-A {chain} {rule_or_policy}"))
        elif kind == "other":
            rule_lines.append((number, rule_or_policy))
        else:
            policies[chain] = rule_or_policy
    return output + _format_table(policies, rule_lines, lines[-1][0], table)


def _format_table(policies: dict[str, str], rule_lines: list[Line], line_number: int, table: str) -> list[Line]:
    """Add a table header, chain declarations and COMMIT to the rules. The added lines all get ``line_number``."""
    if not policies and not rule_lines:
        return []
    declarations = [(line_number, f":{chain} {policy}") for chain, policy in policies.items()]
    table = _infer_table(policies, rule_lines, table)
    return [(line_number, f"*{table}"), *declarations, *rule_lines, (line_number, "COMMIT")]


def _infer_table(policies: dict[str, str], rule_lines: list[Line], named_table: str) -> str:
    """Infer a table's name from its built-in chains. ``policies`` maps each chain to its policy, or "-" if none."""
    built_in = {chain for chain, policy in policies.items() if policy != "-"}
    exact_matches = [table for table, chains in BUILT_IN_CHAINS.items() if built_in == set(chains)]
    partial_matches = [table for table, chains in BUILT_IN_CHAINS.items() if built_in <= set(chains)]
    if named_table in partial_matches:
        return named_table
    for table in partial_matches:  # part of one table can have the same chains as the whole of another
        target = re.compile(rf" -j (?:{TABLE_TARGETS.get(table, 'SECMARK')})(?![\w-])")
        if any(target.search(line.rpartition('"')[2]) for _, line in rule_lines):
            return table
    partial_matches.sort(key=lambda table: table != "filter")  # the default of iptables
    return (exact_matches or partial_matches or ["filter"])[0]


def _parse_commands(lines: list[Line]) -> Iterator[Record]:
    """Yield ``(line number, kind, chain, policy or rule text)`` for each line of ``iptables -S`` output."""
    for number, line in lines:
        command, chain, rest = [*line.split(None, 2), "", "", ""][:3]  # missing fields become ""
        if command == "-P":
            yield number, "policy", chain, rest.split()[0] if rest else ""
        elif command == "-N":
            yield number, "chain", chain, "-"  # iptables-save shows "-" as the policy of a user-defined chain
        elif command == "-A":
            yield number, "rule", chain, rest
        elif command and not command.startswith("#"):
            yield number, "other", "", line


def _parse_columns(lines: list[Line], input_name: str) -> Iterator[Record]:
    """Yield ``(line number, kind, chain, text)`` for each chain and rule of ``iptables -L``.

    ``kind`` is "policy" for a built-in chain, "chain" for a user-defined chain, or "rule".
    """
    chain = ""
    verbose = numbered = False
    for number, line in lines:
        if header := CHAIN_HEADER.match(line):
            chain, policy = header.groups()
            yield number, "policy" if policy else "chain", chain, policy or "-"
        elif line.split()[-2:] == ["source", "destination"]:  # the column headings
            verbose = "in" in line.split()  # only -v prints the interface columns
            numbered = line.split()[0] == "num"
        elif line == GAP:
            yield number, "other", chain, line
        elif line.strip() and not line.startswith("#"):
            try:
                rule_text = _convert_row(line.split(None, 1)[1] if numbered else line, verbose)
            except (IndexError, ValueError):
                raise RulesError(
                    f"{input_name}:{number}: missing or unexpected columns in the output of iptables -L",
                    hint="use the output of iptables-save or ip6tables-save instead",
                ) from None
            yield number, "rule", chain, rule_text if verbose else rule_text + HIDDEN_INTERFACES


def _convert_row(line: str, verbose: bool) -> str:
    """Convert one row of ``iptables -L`` to iptables options.

    The columns are: target, prot, opt, source, destination and free text. ``verbose`` output (``-v``) also has two
    counters at the start, and the in and out interfaces after opt. Raises IndexError or ValueError for other layouts.
    """
    fields = line.split()
    if len(line) > MAX_ROW_LENGTH:
        raise ValueError("the row is too long")
    if verbose:
        del fields[:2]  # packets and bytes
        if OPT_COLUMN_OPTIONS.keys().isdisjoint(fields[1:3]):  # ip6tables before 1.8.9 leaves opt blank
            fields.insert(1 if ":" in fields[3] or fields[3] == "anywhere" else 2, "--")
    is_target_blank = fields[1] in OPT_COLUMN_OPTIONS  # opt is then the second field instead of the third
    target = "" if is_target_blank else fields.pop(0)
    if verbose:
        protocol, opt, in_interface, out_interface, source, destination, *free_text = fields
    else:
        protocol, opt, source, destination, *free_text = fields
        in_interface = out_interface = "*"
    if opt not in OPT_COLUMN_OPTIONS:
        raise ValueError(f"invalid value in the opt column: {opt}")
    match_options, target_options = convert_prose(" ".join(free_text), target)
    jump = "-g" if free_text[:1] == ["[goto]"] else "-j"
    options = [
        _convert_column("-p", protocol, ANY_PROTOCOL),
        _convert_column("-i", in_interface, ANY_INTERFACE),
        _convert_column("-o", out_interface, ANY_INTERFACE),
        _convert_column("-s", _numeric_host(source), ANY_ADDRESS),
        _convert_column("-d", _numeric_host(destination), ANY_ADDRESS),
        OPT_COLUMN_OPTIONS[opt],
        *match_options,
        f"{jump} {target}" if target else "",
        *target_options,
    ]
    return " ".join(filter(None, options))


def _convert_column(option: str, text: str, wildcards: tuple[str, ...]) -> str:
    """Convert a column such as ``!lo`` to an option such as ``! -i lo``. Returns "" for a wildcard."""
    if text in wildcards:
        return ""
    return f"! {option} {text.lstrip('!')}" if text.startswith("!") else f"{option} {text}"


def _numeric_host(text: str) -> str:
    name = text.lstrip("!").partition("/")[0]
    return text.replace(name, HOSTS.get(name, name))
