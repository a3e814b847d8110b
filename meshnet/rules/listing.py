"""Convert a listing (the output of ``iptables -S`` or ``iptables -L``) to the iptables-save format.

A listing does not name its table, so the name is inferred from the built-in chains. ``-L`` describes matches and
targets in prose, which is translated back to options. Unrecognised text becomes an unknown match.
"""

from __future__ import annotations

import re

from meshnet.model.errors import RulesError
from meshnet.model.hooks import BUILT_IN_CHAINS
from meshnet.rules.extensions.tcp_flags import TCP_FLAGS

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    Line = tuple[int, str]  # line number in the input, text
    Record = tuple[int, str, str, str]  # line number, kind ("policy", "chain" or "rule"), chain, policy or rule text

CHAIN_HEADER = re.compile(r"Chain (\S+) \((?:policy (\w+).*|\d+ references\s*)\)")
OPT_VALUES = ("--", "-f", "!f")


def is_listing(text: str) -> bool:
    """Return whether the text is the output of ``iptables -S`` or ``iptables -L``."""
    first = next((line for line in text.split("\n") if line.strip() and not line.startswith("#")), "")
    return first.startswith(("-P ", "-N ")) or CHAIN_HEADER.match(first) is not None


def to_save_format(text: str, input_name: str = "rules") -> list[Line]:
    """Return the equivalent iptables-save lines as ``(line number in the input, text)`` pairs."""
    lines = [(number, line.rstrip()) for number, line in enumerate(text.split("\n"), 1)]
    is_columnar = any(CHAIN_HEADER.match(line) for _, line in lines)
    records = _parse_columns(lines, input_name) if is_columnar else _parse_commands(lines)
    output: list[Line] = []
    policies: dict[str, str] = {}  # chain name -> policy, or "-" for a user-defined chain
    rule_lines: list[Line] = []
    for number, kind, chain, rest in (*records, (len(lines), "end", "", "")):
        # A table lists its built-in chains first, so a policy that comes after them starts the next table.
        past_built_ins = chain in policies or "-" in policies.values() or (rule_lines and not is_columnar)
        if kind == "end" or (kind == "policy" and past_built_ins):
            if policies:
                output += [
                    (number, f"*{_infer_table(policies)}"),
                    *((number, f":{name} {policy}") for name, policy in policies.items()),
                ]
                output += [*rule_lines, (number, "COMMIT")]
            policies, rule_lines = {}, []
        if kind in ("policy", "chain"):
            policies[chain] = rest
        elif kind == "rule":
            rule_lines.append((number, f"-A {chain} {rest}"))
    return output


def _infer_table(chains: dict[str, str]) -> str:
    """Infer the table name from a mapping of chain names to policies ("-" for user-defined chains).

    Prefer the table with exactly these built-in chains, then the first one that includes them, then "filter".
    """
    built_in = {name for name, policy in chains.items() if policy != "-"}
    exact = (table for table, hooks in BUILT_IN_CHAINS.items() if set(hooks) == built_in)
    return next(exact, next((table for table, hooks in BUILT_IN_CHAINS.items() if built_in <= set(hooks)), "filter"))


def _parse_commands(lines: list[Line]) -> Iterator[Record]:
    """Yield ``(line number, kind, chain, policy or rule text)`` for each line of ``iptables -S`` output."""
    for number, line in lines:
        verb, chain, rest = [*line.split(None, 2), "", "", ""][:3]
        if verb == "-P":
            yield number, "policy", chain, rest.split()[0] if rest else ""
        elif verb == "-N":
            yield number, "chain", chain, "-"
        elif verb == "-A":
            yield number, "rule", chain, rest


def _parse_columns(lines: list[Line], input_name: str) -> Iterator[Record]:
    """Yield ``(line number, kind, chain, policy or rule text)`` for each chain and rule of ``iptables -L``."""
    chain, verbose = "", False
    for number, line in lines:
        if header := CHAIN_HEADER.match(line):
            chain, policy = header.groups()
            yield number, "policy" if policy else "chain", chain, policy or "-"
        elif line.split()[-2:] == ["source", "destination"]:  # the column headings
            verbose = " in " in line  # only -v prints the interface columns
        elif line.strip() and not line.startswith("#"):
            try:
                rule_text = _convert_row(line, verbose)
            except (IndexError, ValueError):
                raise RulesError(
                    f"{input_name}:{number}: missing or unexpected columns in the output of iptables -L",
                    hint="use the output of iptables-save or ip6tables-save instead",
                ) from None
            yield number, "rule", chain, rule_text


def _convert_row(line: str, verbose: bool) -> str:
    """Convert one row of ``iptables -L`` to iptables options.

    The columns are: target, prot, opt, source, destination and free text. ``verbose`` output (``-v``) also has two
    counters at the start, and the in and out interfaces after opt. Raises IndexError or ValueError for other layouts.
    """
    fields = line.split()
    if verbose:
        del fields[:2]  # packets and bytes
    target = "" if fields[1] in OPT_VALUES else fields.pop(0)  # the target column may be blank
    protocol, fragment = fields[0], fields[1]
    if fragment not in OPT_VALUES:
        raise ValueError(f"invalid value in the opt column: {fragment}")
    incoming, outgoing, source, destination = fields[2:6] if verbose else ("*", "*", *fields[2:4])
    details = " ".join(fields[6 if verbose else 4 :])
    columns = (("-p", protocol, ("0", "all")), ("-i", incoming, ("*", "any")), ("-o", outgoing, ("*", "any")))
    columns += (("-s", source, ANYWHERE), ("-d", destination, ANYWHERE))  # type: ignore[assignment]
    options = [
        f"{'! ' if text[0] == '!' else ''}{name} {text.lstrip('!')}"
        for name, text, wildcards in columns
        if text not in wildcards
    ]
    options += {"-f": ["-f"], "!f": ["! -f"]}.get(fragment, [])
    matches, target_options, unrecognised = _convert_details(details, target)
    jump = "-g" if "[goto]" in details else "-j"
    return " ".join(
        [
            *options,
            *matches,
            *([f"-m unknown --text {unrecognised}"] if unrecognised else []),
            *([f"{jump} {target}"] if target else []),
            *target_options,
        ]
    )


ANYWHERE = ("0.0.0.0/0", "::/0", "anywhere")


def _negation(captured_text: str | None) -> str:
    """Return "! " if a regex group captured a negation, otherwise ""."""
    return "! " if captured_text and "!" in captured_text else ""


def _flag_names(text: str) -> str:
    """Convert a hexadecimal TCP flag mask to comma-separated flag names."""
    bits = int(text, 16)
    return ",".join(name for name, bit in TCP_FLAGS.items() if bits & bit) or "NONE"


MATCH_PATTERNS: list[tuple[str, Callable[[re.Match[str]], str]]] = [
    (r"/\* (.*?) \*/", lambda m: f'-m comment --comment "{m[1]}"'),
    (r"\[goto\]", lambda _: ""),
    (r"(tcp|udp|sctp|dccp) ([sd])pts?:(!?)([\d:]+)", lambda m: f"-m {m[1]} {_negation(m[3])}--{m[2]}port {m[4]}"),
    (
        r"tcp flags:(!?)(0x\w+)/(0x\w+)",
        lambda m: f"-m tcp {_negation(m[1])}--tcp-flags {_flag_names(m[2])} {_flag_names(m[3])}",
    ),
    (r"\b(tcp|udp)\b(?! )", lambda _: ""),
    (r"multiport ([sd]?)ports\s+(!?)([\d:,]+)", lambda m: f"-m multiport {_negation(m[2])}--{m[1]}ports {m[3]}"),
    (
        r"(! )?owner ([UG])ID match ([\d-]+)( incl\. suppl\. groups)?",
        lambda m: f"-m owner {_negation(m[1])}--{m[2].lower()}id-owner {m[3]}{' --suppl-groups' if m[4] else ''}",
    ),
    (r"(! )?owner socket exists", lambda m: f"-m owner {_negation(m[1])}--socket-exists"),
    (r"\b(conn)?mark match\s+(! ?)?(0x\S+)", lambda m: f"-m {m[1] or ''}mark {_negation(m[2])}--mark {m[3]}"),
    (
        r"(! )?ctstate (\S+)(?: ctdir (\S+))?",
        lambda m: f"-m conntrack {_negation(m[1])}--ctstate {m[2]}{f' --ctdir {m[3]}' if m[3] else ''}",
    ),
    (r"ctdir (\S+)", lambda m: f"-m conntrack --ctdir {m[1]}"),
    (r"(! )?state (\S+)", lambda m: f"-m state {_negation(m[1])}--state {m[2]}"),
    (r"\bsocket((?: --[\w-]+)*)", lambda m: f"-m socket{m[1]}"),
    (
        r"ADDRTYPE match (src|dst)-type (!?)(\S+)(?: limit-(in|out))?",
        lambda m: f"-m addrtype {_negation(m[2])}--{m[1]}-type {m[3]}{f' --limit-iface-{m[4]}' if m[4] else ''}",
    ),
    (r"(! )?match-set (\S+) (\S+)", lambda m: f"-m set {_negation(m[1])}--match-set {m[2]} {m[3]}"),
    (
        r"(source|destination) IP range (! )?(\S+)",
        lambda m: f"-m iprange {_negation(m[2])}--{'src' if m[1] == 'source' else 'dst'}-range {m[3]}",
    ),
    (
        r"(ipv6-)?icmp ?(!?)type (\d+)(?: code (\d+))?",
        lambda m: (
            f"-m {'icmp6' if m[1] else 'icmp'} {_negation(m[2])}--icmp{'v6' if m[1] else ''}-type {m[3]}"
            f"{f'/{m[4]}' if m[4] else ''}"
        ),
    ),
]
"""Patterns for how ``-L`` describes a match, each with a function that returns the equivalent options."""

TARGET_PATTERNS: list[tuple[str, Callable[[re.Match[str]], str]]] = [
    (r"redir ports (\S+)", lambda m: f"--to-ports {m[1]}"),
    (r"masq ports: (\S+)", lambda m: f"--to-ports {m[1]}"),
    (r"(?:CONN)?MARK (xset|set) (0x\S+)", lambda m: f"--set-xmark {m[2]}"),
    (r"(?:CONN)?MARK (and|or|xor) (0x\S+)", lambda m: f"--{m[1]}-mark {m[2]}"),
    (r"CONNMARK (save|restore) mask (0x\S+)", lambda m: f"--{m[1]}-mark --nfmask {m[2]} --ctmask {m[2]}"),
    (
        r"CONNMARK (save|restore) ctmask ~?(0x\S+) nfmask ~?(0x\S+)",
        lambda m: f"--{m[1]}-mark --nfmask {m[3]} --ctmask {m[2]}",
    ),
    (r"CONNMARK (save|restore)", lambda m: f"--{m[1]}-mark"),
    (r"TPROXY redirect (\S+):(\d+) mark (\S+)", lambda m: f"--on-ip {m[1]} --on-port {m[2]} --tproxy-mark {m[3]}"),
    (r"CT zone(-orig|-reply)? (\d+)", lambda m: f"--zone{m[1] or ''} {m[2]}"),
    (r"CT notrack", lambda _: "--notrack"),
    (r"reject-with (\S+)", lambda m: f"--reject-with {m[1]}"),
    (r"\b(random-fully|random|persistent)\b", lambda m: f"--{m[1]}"),
    (r"nflog-prefix\s+(\S+)", lambda m: f"--nflog-prefix {m[1]}"),
    (r"nflog-(group|size|threshold|range) (\d+)", lambda m: f"--nflog-{m[1]} {m[2]}"),
]


def _convert_details(text: str, target: str) -> tuple[list[str], list[str], str]:
    """Convert the free text at the end of an ``iptables -L`` row to options.

    Returns ``(match options, target options, unrecognised text)``.
    """
    match_options: list[str] = []
    target_options: list[str] = []
    nat_option = {"DNAT": "--to-destination", "SNAT": "--to-source"}.get(target)
    target_patterns = [*TARGET_PATTERNS, *([(r"to:(\S+)", lambda m: f"{nat_option} {m[1]}")] if nat_option else [])]
    # The first match pattern removes comments, so that no other pattern can match their text.
    for output, patterns in (
        (match_options, MATCH_PATTERNS[:1]),
        (target_options, target_patterns),
        (match_options, MATCH_PATTERNS[1:]),
    ):
        for pattern, convert in patterns:
            for match in re.finditer(pattern, text):
                output.append(convert(match))
            text = re.sub(pattern, " ", text)
    unrecognised = " ".join(text.split())
    return list(filter(None, match_options)), target_options, unrecognised
