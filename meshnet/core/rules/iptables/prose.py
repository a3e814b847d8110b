"""Translate the prose at the end of a row of ``iptables -L`` back to options.

The text describes each match in turn, and then the target. It is read from left to right, so that nothing inside a
comment or a quoted string is taken for a match. Unrecognised text becomes an unknown match or target.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from functools import cache

from meshnet.core.rules.extensions.tcp_flags import TCP_FLAGS
from meshnet.core.rules.iptables.services import PORT_NUMBERS
from meshnet.core.rules.iptables.vocabulary import TARGETS
from meshnet.core.rules.ruleset import quote

Conversion = tuple[str, Callable[[re.Match[str]], str]]  # regex, function that returns the iptables options

WORD = re.compile(r'(?:"(?:\\.|[^"\\])*"|\S)+')
ABRIDGED = re.compile(r"quota:|OS fingerprint|limit: (?:up to|above)|rateest match|tos match\W*[A-Z]|TIME ")
"""Descriptions that leave out an option, a negation or a mask."""

TARGET_STARTS = {
    **dict.fromkeys(("DNAT", "SNAT", "NETMAP"), "to:"),
    "REDIRECT": "redir ports |random",
    "MASQUERADE": "masq ports: |random",
    "CT": r"CT(?!\S)|NOTRACK",
    "REJECT": "reject-with ",
    "NFLOG": "nflog-",
    "SET": "(?:add|del|map)-set ",
    "IDLETIMER": "timeout:",
    "RATEEST": "name ",
    "LED": "led-trigger-id:",
}
"""How a target's description begins, unless it begins with the target's name."""

RECENT_COMMANDS = {"SET": "--set", "CHECK": "--rcheck", "UPDATE": "--update", "REMOVE": "--remove"}


def _numeric_ports(text: str) -> str:
    return re.sub(r"[\w-]+", lambda m: str(PORT_NUMBERS.get(m[0], m[0])), text)


def _transport_options(match: re.Match[str]) -> str:
    """Convert text such as ``tcp spt:20 dpts:!1:1023 flags:0x17/0x02``."""
    options = []
    for field in match[2].split():
        key, _, text = field.partition(":")
        if key == "flags":
            option = "--tcp-flags " + " ".join(map(_flag_names, text.lstrip("!").split("/")))
        else:
            option = f"--{key[0]}port {_numeric_ports(text.lstrip('!'))}"
        options.append(_negation(text) + option)
    return f"-m {match[1]} {' '.join(options)}" if options else ""


def _negation(captured_text: str | None) -> str:
    """Return "! " if a regex group captured a negation, otherwise ""."""
    return "! " if captured_text and "!" in captured_text else ""


def _flag_names(text: str) -> str:
    """Convert a hexadecimal TCP flag mask to comma-separated flag names."""
    if not text.startswith("0x"):
        return text
    bits = int(text, 16)
    return ",".join(name for name, bit in TCP_FLAGS.items() if bits & bit) or "NONE"


def _as_options(text: str) -> str:
    """Put dashes before the names in text such as ``! proto 51 mode transport``."""
    return re.sub(r"(?<!\S)(?=(?:strict|reqid|spi|proto|mode|tunnel-|return-|update-|packets-|bytes-))", "--", text)


def _recent_options(match: re.Match[str]) -> str:
    settings = match[3].replace("seconds:", "--seconds").replace("hit_count:", "--hitcount")
    settings = settings.replace("reap", "--reap").replace("TTL-Match", "--rttl")
    mask = f" --mask {match[6]}" if match[6] else ""
    command = _negation(match[1]) + RECENT_COMMANDS[match[2]]
    return f"-m recent {command}{settings} --name {quote(match[4])}{mask} --r{match[5]}"


def _policy_options(match: re.Match[str]) -> str:
    elements = re.sub(r"\[\d\]", "--next", match[3].replace(" [0]", ""))
    elements = re.sub(r"(?<=proto )\d+", lambda m: {"50": "esp", "51": "ah", "108": "ipcomp"}.get(m[0], m[0]), elements)
    return f"-m policy --dir {match[1]} --pol {match[2]}{_as_options(elements)}"


def _address_type_options(match: re.Match[str]) -> str:
    types = re.sub(r"(\w+-type) (!?)", lambda m: f"{_negation(m[2])}--{m[1]} ", match[1])
    return f"-m addrtype{types}{f' --limit-iface-{match[2]}' if match[2] else ''}"


MATCH_PATTERNS: list[Conversion] = [
    (r"/\* (.*?) ?\*/", lambda m: f"-m comment --comment {quote(m[1])}"),
    (
        r"(! )?recent: (SET|CHECK|UPDATE|REMOVE)((?: seconds: \d+| reap| hit_count: \d+| TTL-Match)*) "
        r"name: (.*?) side: (source|dest)(?: mask: (\S+))?",
        _recent_options,
    ),
    (
        r"policy match dir (in|out) pol (none|ipsec)"
        r"((?: strict| \[\d\]| (?:! )?(?:reqid|spi|proto|mode|tunnel-src|tunnel-dst) \S+)*)",
        _policy_options,
    ),
    (
        r"statistic mode nth (! )?every (\d+)(?: packet (\d+))?",
        lambda m: f"-m statistic --mode nth {_negation(m[1])}--every {m[2]} --packet {m[3] or 0}",
    ),
    (r"\[goto\]", lambda _: ""),
    (r"(?<!\S)(tcp|udp|sctp|dccp)((?: (?:[sd]pts?|flags):\S+)*)(?!\S)", _transport_options),
    (
        r"multiport ([sd]?)ports\s+(! ?)?(\S+)",
        lambda m: f"-m multiport {_negation(m[2])}--{m[1]}ports {_numeric_ports(m[3])}",
    ),
    (r"limit: avg (\S+) burst (\d+)(?! mode)", lambda m: f"-m limit --limit {m[1]} --limit-burst {m[2]}"),
    (
        r"statistic mode random (! )?probability (\S+)",
        lambda m: f"-m statistic --mode random {_negation(m[1])}--probability {m[2]}",
    ),
    (r"rt type:(\d+)(?! segs| length| reserved| [0-9a-f]*:)", lambda m: f"-m rt --rt-type {m[1]}"),
    (r"\brpfilter((?: (?:loose|validmark|accept-local|invert))*)", lambda m: f"-m rpfilter{m[1].replace(' ', ' --')}"),
    (r"PKTTYPE (!?)= (\w+)", lambda m: f"-m pkttype {_negation(m[1])}--pkt-type {m[2]}"),
    (r"PHYSDEV match((?: +(?:! )?--physdev-(?:is-\w+|\w+ \S+))+)", lambda m: f"-m physdev{m[1]}"),
    (r"(! )?(ct(?:orig|repl)(?:src|dst)(?:port)?) (\S+)", lambda m: f"-m conntrack {_negation(m[1])}--{m[2]} {m[3]}"),
    (r"nfacct-name (\S+)", lambda m: f"-m nfacct --nfacct-name {m[1]}"),
    (r"icmp (!?)([a-z]+-[a-z-]+|any)", lambda m: f"-m icmp {_negation(m[1])}--icmp-type {m[2]}"),
    (r"ipv6-icmp (!?)([a-z]+-[a-z-]+)", lambda m: f"-m icmp6 {_negation(m[1])}--icmpv6-type {m[2]}"),
    (
        r"(! )?owner ([UG])ID match ([\d-]+|root)( incl\. suppl\. groups)?",
        lambda m: (
            f"-m owner {_negation(m[1])}--{m[2].lower()}id-owner {m[3].replace('root', '0')}"
            f"{' --suppl-groups' if m[4] else ''}"
        ),
    ),
    (r"MAC ?(! ?)?((?:[0-9a-fA-F]{2}:){5}[0-9a-fA-F]{2})", lambda m: f"-m mac {_negation(m[1])}--mac-source {m[2]}"),
    (r"cgroup (! )?([\w.@:+/-]*[a-zA-Z][\w.@:+/\\-]*)", lambda m: f"-m cgroup {_negation(m[1])}--path {m[2]}"),
    (r"(! )?owner socket exists", lambda m: f"-m owner {_negation(m[1])}--socket-exists"),
    (
        r"connlabel (! )?(\d+)( set)?",
        lambda m: f"-m connlabel {_negation(m[1])}--label {m[2]}{' --set' if m[3] else ''}",
    ),
    (r"\b(conn)?mark match\s+(! ?)?(0x\S+)", lambda m: f"-m {m[1] or ''}mark {_negation(m[2])}--mark {m[3]}"),
    (
        r"(! )?ctstate (\S+)(?: ctdir (\S+))?",
        lambda m: f"-m conntrack {_negation(m[1])}--ctstate {m[2]}{f' --ctdir {m[3]}' if m[3] else ''}",
    ),
    (r"! ctstatus ASSURED(?![,\w])", lambda _: "-m conntrack ! --ctstatus ASSURED"),
    (r"ctdir (\S+)", lambda m: f"-m conntrack --ctdir {m[1]}"),
    (r"(! )?state ([A-Z,]+)", lambda m: f"-m state {_negation(m[1])}--state {m[2]}"),
    (r"\bsocket((?: --[\w-]+)*)", lambda m: f"-m socket{m[1]}"),
    (r"ADDRTYPE match((?: (?:src|dst)-type \S+)+)(?: limit-(in|out))?", _address_type_options),
    (
        r"(! )?match-set (\S+) (\S+)((?: return-nomatch| ! update-\w+| (?:! )?(?:packets|bytes)-\w+ \d+)*)",
        lambda m: f"-m set {_negation(m[1])}--match-set {m[2]} {m[3]}{_as_options(m[4])}",
    ),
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

TARGET_PATTERNS: list[Conversion] = [
    (r'LOG (?:flags \d+ )?level [\w -]+?(?: prefix "(.*)")?$', lambda m: f"--log-prefix {quote(m[1])}" if m[1] else ""),
    (r"CT", lambda _: ""),
    (r"(helper|timeout|ctevents|expevents) (\S+)", lambda m: f"--{m[1]} {quote(m[2])}"),
    (r"redir ports (\S+)", lambda m: f"--to-ports {m[1]}"),
    (r"masq ports: (\S+)", lambda m: f"--to-ports {m[1]}"),
    (r"(?:CONN)?MARK (xset|set) (0x\S+)", lambda m: f"--set-xmark {m[2]}"),
    (r"(?:CONN)?MARK (and|or|xor) (0x\S+)", lambda m: f"--{m[1]}-mark {m[2]}"),
    (r"CONNMARK (save|restore) mask (0x\S+)", lambda m: f"--{m[1]}-mark --nfmask {m[2]} --ctmask {m[2]}"),
    (
        r"CONNMARK (save|restore) ctmask ~?(0x\S+) nfmask ~?(0x\S+)",
        lambda m: f"--{m[1]}-mark --nfmask {m[3]} --ctmask {m[2]}",
    ),
    (r"CONNMARK save nfmask (0x\S+) ctmask ~(0x\S+)", lambda m: f"--save-mark --nfmask {m[1]} --ctmask {m[2]}"),
    (r"CONNMARK (save|restore)", lambda m: f"--{m[1]}-mark"),
    (r"TCPMSS clamp to PMTU", lambda _: "--clamp-mss-to-pmtu"),
    (r"TCPMSS set (\d+)", lambda m: f"--set-mss {m[1]}"),
    (r"TPROXY redirect (\S+):(\d+) mark (\S+)", lambda m: f"--on-ip {m[1]} --on-port {m[2]} --tproxy-mark {m[3]}"),
    (r"zone(-orig|-reply)? (\d+)", lambda m: f"--zone{m[1] or ''} {m[2]}"),
    (r"notrack|NOTRACK", lambda _: "--notrack"),
    (r"reject-with (\S+)", lambda m: f"--reject-with {m[1]}"),
    (r"(random-fully|random|persistent)", lambda m: f"--{m[1]}"),
    (r'nflog-prefix ("(?:\\.|[^"\\])*"|\S+)', lambda m: f"--nflog-prefix {m[1]}"),
    (r"nflog-(group|size|threshold|range) (\d+)", lambda m: f"--nflog-{m[1]} {m[2]}"),
]


@cache
def _compiled(pattern: str) -> re.Pattern[str]:
    return re.compile(rf"(?:{pattern})(?!\S)")


def _convert_at(text: str, position: int, conversions: list[Conversion]) -> tuple[str, int] | None:
    """Return the options for the description that begins at ``position``, and the position of the next one."""
    for pattern, convert in conversions:
        if match := _compiled(pattern).match(text, position):
            return convert(match), match.end() + 1
    return None


def convert_prose(text: str, target: str) -> tuple[list[str], list[str]]:
    """Return ``(match options, target options)``. Words in ``text`` must be separated by single spaces."""
    # The matches DSCP, ECN, HL and TTL begin with the same word as the targets of those names.
    own_name = rf"{target}(?!\S| match| [<>=!])" if target in TARGETS else "(?!)"
    target_start = re.compile(TARGET_STARTS.get(target, own_name))
    options: list[str] = []
    unknown_words: list[str] = []
    position = 0
    while (word := WORD.match(text, position)) and not target_start.match(text, position):
        if converted := _convert_at(text, position, MATCH_PATTERNS):
            options += _unknown_match(unknown_words), converted[0]
            unknown_words = []
            position = converted[1]
        else:
            unknown_words.append(word[0])
            position = word.end() + 1
    return [*options, _unknown_match(unknown_words)], list(_convert_target(text[position:], target))


def _unknown_match(words: list[str]) -> str:
    text = " ".join(words)
    if not text:
        return ""
    module = "abridged" if ABRIDGED.search(text) else "unknown"
    return f"-m {module} --text {quote(text)}"


def _convert_target(text: str, target: str) -> Iterator[str]:
    if text == target:
        return
    conversions = list(TARGET_PATTERNS)
    if nat_option := {"DNAT": "--to-destination", "SNAT": "--to-source"}.get(target):
        conversions.append((r"to:(\S+)", lambda m: f"{nat_option} {m[1]}"))
    position = 0
    while converted := _convert_at(text, position, conversions):
        options, position = converted
        yield options
    if text[position:]:
        yield f"--text {quote(text[position:])}"
