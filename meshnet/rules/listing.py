"""What ``iptables -S`` and ``iptables -L`` print, as lines of iptables-save.

Neither says the name of its table, which is known by its built-in chains. ``-L`` has words of its own for what a rule
asks and does; a text that isn't known becomes a match that isn't known.
"""

from __future__ import annotations

import re

from meshnet.model.hooks import BUILT_IN_CHAINS
from meshnet.rules.extensions.tcp_flags import TCP_FLAGS

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    Line = tuple[int, str]

CHAIN = re.compile(r"Chain (\S+) \((?:policy (\w+).*|\d+ references\s*)\)")


def is_listing(text: str) -> bool:
    """Whether a text was printed by ``iptables -S`` or ``iptables -L``."""
    first = next((line for line in text.split("\n") if line.strip() and not line.startswith("#")), "")
    return first.startswith(("-P ", "-N ")) or CHAIN.match(first) is not None


def to_save_format(text: str) -> list[Line]:
    """The lines that iptables-save would print, each with the number of the line that it comes from."""
    lines = [(number, line.rstrip()) for number, line in enumerate(text.split("\n"), 1)]
    is_list = any(CHAIN.match(line) for _, line in lines)
    rules = _listed(lines) if is_list else _spelled(lines)
    found: list[Line] = []
    chains: dict[str, str] = {}
    body: list[Line] = []
    for number, verb, chain, rest in (*rules, (len(lines), "end", "", "")):
        # A table's built-in chains come first, so another one after a user's chain begins the next table.
        later = chain in chains or "-" in chains.values() or (body and not is_list)
        if verb == "end" or (verb == "policy" and later):
            if chains:
                found += [(number, f"*{_table(chains)}"), *((number, f":{name} {p}") for name, p in chains.items())]
                found += [*body, (number, "COMMIT")]
            chains, body = {}, []
        if verb in ("policy", "chain"):
            chains[chain] = rest
        elif verb == "rule":
            body.append((number, f"-A {chain} {rest}"))
    return found


def _table(chains: dict[str, str]) -> str:
    """The table that has these built-in chains; of one chain alone, the first that has it."""
    built_in = {name for name, policy in chains.items() if policy != "-"}
    exact = (table for table, hooks in BUILT_IN_CHAINS.items() if set(hooks) == built_in)
    return next(exact, next((table for table, hooks in BUILT_IN_CHAINS.items() if built_in <= set(hooks)), "filter"))


def _spelled(lines: list[Line]) -> Iterator[tuple[int, str, str, str]]:
    for number, line in lines:
        verb, chain, rest = [*line.split(None, 2), "", "", ""][:3]
        if verb == "-P":
            yield number, "policy", chain, rest.split()[0]
        elif verb == "-N":
            yield number, "chain", chain, "-"
        elif verb == "-A":
            yield number, "rule", chain, rest


def _listed(lines: list[Line]) -> Iterator[tuple[int, str, str, str]]:
    chain, wide = "", False
    for number, line in lines:
        if head := CHAIN.match(line):
            chain = head[1]
            yield number, "policy" if head[2] else "chain", chain, head[2] or "-"
        elif line.split()[-2:] == ["source", "destination"]:
            wide = " in " in line
        elif line.strip():
            yield number, "rule", chain, _rule(line, wide)


def _rule(line: str, wide: bool) -> str:
    words = line.split()
    if wide:
        del words[:2]  # packets and bytes
    target = "" if words[1] in ("--", "-f", "!f") else words.pop(0)  # a rule may have none
    protocol, fragment = words[0], words[1]
    incoming, outgoing, source, destination = words[2:6] if wide else ("*", "*", *words[2:4])
    extra = " ".join(words[6 if wide else 4 :])
    columns = (("-p", protocol, ("0", "all")), ("-i", incoming, ("*", "any")), ("-o", outgoing, ("*", "any")))
    columns += (("-s", source, ANYWHERE), ("-d", destination, ANYWHERE))  # type: ignore[assignment]
    options = [
        f"{'! ' if text[0] == '!' else ''}{name} {text.lstrip('!')}"
        for name, text, every in columns
        if text not in every
    ]
    options += {"-f": ["-f"], "!f": ["! -f"]}.get(fragment, [])
    matches, of_target, rest = _extra(extra, target)
    jump = "-g" if "[goto]" in extra else "-j"
    return " ".join(
        [
            *options,
            *matches,
            *([f"-m unknown --text {rest}"] if rest else []),
            *([f"{jump} {target}"] if target else []),
            *of_target,
        ]
    )


ANYWHERE = ("0.0.0.0/0", "::/0", "anywhere")


def _negated(mark: str | None) -> str:
    return "! " if mark and "!" in mark else ""


def _flags(text: str) -> str:
    bits = int(text, 16)
    return ",".join(name for name, bit in TCP_FLAGS.items() if bits & bit) or "NONE"


MATCHES: list[tuple[str, Callable[[re.Match[str]], str]]] = [
    (r"/\* (.*?) \*/", lambda m: f'-m comment --comment "{m[1]}"'),
    (r"\[goto\]", lambda _: ""),
    (r"(tcp|udp|sctp|dccp) ([sd])pts?:(!?)([\d:]+)", lambda m: f"-m {m[1]} {_negated(m[3])}--{m[2]}port {m[4]}"),
    (r"tcp flags:(!?)(0x\w+)/(0x\w+)", lambda m: f"-m tcp {_negated(m[1])}--tcp-flags {_flags(m[2])} {_flags(m[3])}"),
    (r"\b(tcp|udp)\b(?! )", lambda _: ""),
    (r"multiport ([sd]?)ports\s+(!?)([\d:,]+)", lambda m: f"-m multiport {_negated(m[2])}--{m[1]}ports {m[3]}"),
    (
        r"(! )?owner ([UG])ID match ([\d-]+)( incl\. suppl\. groups)?",
        lambda m: f"-m owner {_negated(m[1])}--{m[2].lower()}id-owner {m[3]}{' --suppl-groups' if m[4] else ''}",
    ),
    (r"(! )?owner socket exists", lambda m: f"-m owner {_negated(m[1])}--socket-exists"),
    (r"\b(conn)?mark match\s+(! ?)?(0x\S+)", lambda m: f"-m {m[1] or ''}mark {_negated(m[2])}--mark {m[3]}"),
    (
        r"(! )?ctstate (\S+)(?: ctdir (\S+))?",
        lambda m: f"-m conntrack {_negated(m[1])}--ctstate {m[2]}{f' --ctdir {m[3]}' if m[3] else ''}",
    ),
    (r"ctdir (\S+)", lambda m: f"-m conntrack --ctdir {m[1]}"),
    (r"(! )?state (\S+)", lambda m: f"-m state {_negated(m[1])}--state {m[2]}"),
    (r"\bsocket((?: --[\w-]+)*)", lambda m: f"-m socket{m[1]}"),
    (
        r"ADDRTYPE match (src|dst)-type (!?)(\S+)(?: limit-(in|out))?",
        lambda m: f"-m addrtype {_negated(m[2])}--{m[1]}-type {m[3]}{f' --limit-iface-{m[4]}' if m[4] else ''}",
    ),
    (r"(! )?match-set (\S+) (\S+)", lambda m: f"-m set {_negated(m[1])}--match-set {m[2]} {m[3]}"),
    (
        r"(source|destination) IP range (! )?(\S+)",
        lambda m: f"-m iprange {_negated(m[2])}--{'src' if m[1] == 'source' else 'dst'}-range {m[3]}",
    ),
    (
        r"(ipv6-)?icmp ?(!?)type (\d+)(?: code (\d+))?",
        lambda m: (
            f"-m {'icmp6' if m[1] else 'icmp'} {_negated(m[2])}--icmp{'v6' if m[1] else ''}-type {m[3]}"
            f"{f'/{m[4]}' if m[4] else ''}"
        ),
    ),
]
"""What ``-L`` says of a match, and the options that mean it."""

TARGETS: list[tuple[str, Callable[[re.Match[str]], str]]] = [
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


def _extra(text: str, target: str) -> tuple[list[str], list[str], str]:
    """The matches and the target's options in the last column, and the words that aren't known."""
    matches: list[str] = []
    options: list[str] = []
    to = {"DNAT": "--to-destination", "SNAT": "--to-source"}.get(target)
    targets = [*TARGETS, *([(r"to:(\S+)", lambda m: f"{to} {m[1]}")] if to else [])]
    for found, known in ((matches, MATCHES[:1]), (options, targets), (matches, MATCHES[1:])):
        for pattern, words in known:
            for match in re.finditer(pattern, text):
                found.append(words(match))
            text = re.sub(pattern, " ", text)
    rest = " ".join(text.split())
    return list(filter(None, matches)), options, rest
