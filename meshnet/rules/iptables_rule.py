"""The words of one rule of iptables, cut into options and read as matches and a target."""

from __future__ import annotations

from meshnet.model.text import split_tokens
from meshnet.model.value import value
from meshnet.rules import registry as registry  # which makes the extensions known
from meshnet.rules.extensions.log import PASSIVE_TARGETS, PassiveTarget
from meshnet.rules.extensions.unknown import UnknownMatch, UnknownTarget
from meshnet.rules.extensions.verdicts import Accept, Continue, Drop, Jump, Return
from meshnet.rules.parsing import IPTABLES_MATCHES, IPTABLES_TARGETS, Option, RuleSyntaxError, UnknownSyntax
from meshnet.rules.ruleset import Rule

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from meshnet.model.cidr import Family
    from meshnet.rules.match import Match, Target

SHORT = {
    "--protocol": "-p", "--proto": "-p", "--source": "-s", "--src": "-s", "--destination": "-d", "--dst": "-d",
    "--in-interface": "-i", "--out-interface": "-o", "--match": "-m", "--jump": "-j", "--goto": "-g",
    "--fragment": "-f", "--set-counters": "-c", "--ipv4": "-4", "--ipv6": "-6",
}  # fmt: skip
VALUES = {"-p": 1, "-s": 1, "-d": 1, "-i": 1, "-o": 1, "-m": 1, "-j": 1, "-g": 1, "-f": 0, "-c": 2, "-4": 0, "-6": 0}
"""How many values the options have that belong to no match."""

TAKES_ANY_WORD = ("--comment", "--log-prefix", "--nflog-prefix", "--string", "--ulog-prefix")
"""Options whose value may begin with a dash."""

PORTED = ("tcp", "udp", "sctp", "dccp", "udplite")
OWNED = {
    **dict.fromkeys(("--sport", "--source-port", "--dport", "--destination-port"), PORTED),
    **dict.fromkeys(("--tcp-flags", "--syn"), ("tcp",)),
    "--icmp-type": ("icmp",),
    "--icmpv6-type": ("icmp6", "icmpv6", "ipv6-icmp"),
}
"""Options that a rule written by hand may have after another match than their own."""

OF_PROTOCOL = (*PORTED, "6", "17", "icmp", "1", "icmp6", "icmpv6", "ipv6-icmp", "58")
"""Protocols whose own match comes with ``-p``."""

UNKNOWN_TARGETS = frozenset(
    (
        "CLUSTERIP", "DNPT", "HL", "HMARK", "NETMAP", "NFQUEUE", "QUEUE", "SET", "SNPT", "SYNPROXY", "TEE", "TTL",
    )
)  # fmt: skip
"""The other targets of iptables 1.8. Any other word after ``-j`` is the name of a chain."""

VERDICTS: dict[str, Target] = {"ACCEPT": Accept(), "DROP": Drop(), "RETURN": Return()}


@value
class Clause:
    """A match or a target. ``flag`` is ``-m``, ``-j``, ``-g``, or ``-p`` for the match that comes with a protocol."""

    flag: str
    name: str
    options: list[Option]

    def tokens(self) -> tuple[str, ...]:
        """The words without the flag."""
        return (self.name, *(word for option in self.options for word in option.tokens()))


def parse_rules(words: str, family: Family, line: int = 0) -> list[Rule]:
    """The rule in the text that stands after ``-A CHAIN``, or one for each address where several are listed with
    commas. RuleSyntaxError if it is no rule of iptables; a match or target that isn't known keeps its words."""
    own, parts = group_options(split_tokens(words))
    target: Target | None = None
    matches: list[Match] = []
    comment = ""
    for part in parts:
        if part.flag in ("-j", "-g"):
            if target is not None:
                raise RuleSyntaxError("one target and not two")
            target = _target(part, family)
        elif part.name == "comment" and [option.name for option in part.options] == ["--comment"]:
            comment = comment or part.options[0].value
        else:
            matches += _matches(part, family)
    return [
        Rule((*front, *matches), target or Continue(), comment, line, words) for front in _alternatives(own, family)
    ]


def parse_rule(words: str, family: Family) -> Rule:
    """A rule as iptables-save prints it."""
    (rule,) = parse_rules(words, family)
    return rule


def without_comment(words: str) -> str:
    """The text of a rule without its comment."""
    if "--comment" not in words:
        return words
    parts = split_tokens(words)
    place = parts.index("--comment") if "--comment" in parts else 0
    if parts[place - 1 : place] == ["comment"]:
        del parts[place - 2 : place + 2]
    return " ".join(map(quote, parts))


def quote(word: str) -> str:
    """In quotes if the word has anything but plain letters. What isn't printable could be a blank, as U+2028 is."""
    if word.isprintable() and word and not set(" \t\"'\\") & set(word):
        return word
    return '"' + "".join(f"\\{letter}" if letter in "\"'\\" else letter for letter in word) + '"'


def group_options(words: Sequence[str]) -> tuple[list[Option], list[Clause]]:
    """The rule's own options, and its matches and target in order."""
    own: list[Option] = []
    parts: list[Clause] = []
    place, negated = 0, False
    while place < len(words):
        word = SHORT.get(words[place], words[place])
        place += 1
        if word == "!":
            if negated:
                raise RuleSyntaxError("one ! and not two")
            negated = True
            continue
        if not word.startswith("-") or len(word) < 2:
            raise RuleSyntaxError(f"an option such as -p or --dport, not {word}")
        values, inner, place = _values(word, words, place)
        option = Option(word, values, negated or inner)
        negated = False
        if word in ("-m", "-j", "-g"):
            if option.negated:
                raise RuleSyntaxError(f"no ! before {word}")
            parts.append(Clause(word, values[0], []))
        elif word.startswith("--"):
            _owner(parts, word).options.append(option)
        elif word in VALUES:
            own.append(option)
            if word == "-p":
                parts.append(Clause("-p", values[0], []))
        else:
            raise RuleSyntaxError(f"an option of iptables, not {word}")
    if negated:
        raise RuleSyntaxError("an option after !")
    return own, parts


def _values(word: str, words: Sequence[str], place: int) -> tuple[tuple[str, ...], bool, int]:
    """The values of an option, whether a ``!`` stood before them (the older way), and the place after them."""
    negated = False
    if words[place : place + 1] == ["!"] and place + 1 < len(words) and not _is_option(words[place + 1]):
        negated, place = True, place + 1
    if word in VALUES or word in TAKES_ANY_WORD:
        count = VALUES.get(word, 1)
        found = tuple(words[place : place + count])
        if len(found) < count:
            raise RuleSyntaxError(f"a value after {word}")
        return found, negated, place + count
    end = place
    while end < len(words) and words[end] != "!" and not _is_option(words[end]):
        end += 1
    return tuple(words[place:end]), negated, end


def _is_option(word: str) -> bool:
    return len(word) > 1 and word[0] == "-" and not word[1].isdigit()


def _owner(parts: list[Clause], option: str) -> Clause:
    """The match or target that an option belongs to: the last one, or the one that is known to have it."""
    if not parts:
        raise RuleSyntaxError(f"a match (-m) or a protocol (-p) before {option}")
    names = OWNED.get(option, ())
    if parts[-1].name in names or not names:
        return parts[-1]
    return next((part for part in reversed(parts) if part.name in names), parts[-1])


def _matches(part: Clause, family: Family) -> list[Match]:
    if part.flag == "-p" and not part.options:
        return []
    if part.flag == "-p" and part.name not in OF_PROTOCOL:
        raise RuleSyntaxError(f"a match (-m) before {part.options[0].name}")
    reader = IPTABLES_MATCHES.get(part.name)
    if reader is not None and part.name[:1] != "-":  # ``-s`` and its like are no matches by name
        try:
            return list(reader(part.options, family))
        except UnknownSyntax:
            pass
    return [UnknownMatch(("-m", *part.tokens()))]


def _target(part: Clause, family: Family) -> Target:
    name = part.name
    if part.flag == "-g":
        return Jump(name, goto=True)
    if name in VERDICTS and not part.options:
        return VERDICTS[name]
    if name in PASSIVE_TARGETS:
        return PassiveTarget(name)
    if name in IPTABLES_TARGETS:
        try:
            return IPTABLES_TARGETS[name](_by_name(part.options), family)
        except UnknownSyntax:
            return UnknownTarget(part.tokens())
    return UnknownTarget(part.tokens()) if name in UNKNOWN_TARGETS or part.options else Jump(name)


def _by_name(options: list[Option]) -> dict[str, str]:
    """Options by name with their one value; UnknownSyntax if one is there twice, is negated or has several values."""
    found = {option.name: option.values[0] if option.values else "" for option in options}
    if len(found) < len(options) or any(option.negated or len(option.values) > 1 for option in options):
        raise UnknownSyntax
    return found


def _alternatives(own: list[Option], family: Family) -> Iterator[tuple[Match, ...]]:
    """The matches of the rule's own options, once for each combination of listed addresses."""
    ways: list[tuple[Match, ...]] = [()]
    for option in own:
        several = option.values[0].split(",") if option.name in ("-s", "-d") else [""]
        if len(several) > 1 and option.negated:
            raise RuleSyntaxError("one address after ! and not several")
        each = [Option(option.name, (text,)) for text in several] if len(several) > 1 else [option]
        ways = [(*way, *_own(item, family)) for way in ways for item in each]
    yield from ways


def _own(option: Option, family: Family) -> list[Match]:
    reader = IPTABLES_MATCHES.get(option.name)
    if reader is None:  # -4, -6 and -c ask nothing of packets
        return []
    try:
        return list(reader([option], family))
    except UnknownSyntax:
        text = option.value
        if option.name in ("-s", "-d") and (":" in text if family == 4 else text[:1].isdigit() and ":" not in text):
            raise RuleSyntaxError(f"an address of IPv{family} after {option.name}") from None
        return [UnknownMatch(option.tokens())]
