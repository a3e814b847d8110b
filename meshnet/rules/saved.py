"""The output of ``iptables-save -c``, of any version and variant, as chains and rules; nothing is interpreted.

The tools print names as they are, and whoever may write rules in a namespace may use any bytes in the names of chains,
interfaces and sets, and in comments. So a line is a rule only if it begins with counters, a comment is read to its
closing quote, and what is neither belongs to the rule before it. Such a rule is ``broken``. Nothing is ever refused.
"""

from __future__ import annotations

from meshnet.model.text import split_tokens
from meshnet.model.value import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

MAX_QUOTED_LENGTH = 600
"""Characters between two quotes: a comment has 255 bytes, each printed as two characters at most."""


MAX_CHAIN_NAME_LENGTH = 28
SAFE_NAME_CHARACTERS = frozenset("ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789_-.")


@value
class SavedChain:
    """``policy`` is ACCEPT, DROP or QUEUE for a built-in chain, ``-`` for any other."""

    name: str
    policy: str


@value
class SavedRule:
    """``words`` is what stands behind ``-A CHAIN``. ``broken``: a name or comment in it goes on in another line."""

    chain: str
    text: str
    packets: int = 0
    is_multiline: bool = False


@value
class SavedTable:
    name: str
    chains: tuple[SavedChain, ...]
    rules: tuple[SavedRule, ...]


def is_safe_chain_name(name: str) -> bool:
    """Whether a chain's name says nothing but itself in the text of a rule."""
    return 0 < len(name) <= MAX_CHAIN_NAME_LENGTH and name[0] != "-" and set(name) <= SAFE_NAME_CHARACTERS


def extract_comment(words: str) -> str:
    """The text of a rule's comment, or nothing."""
    return _after(words, "--comment") if "--comment" in words else ""


def extract_target(words: str) -> str:
    """The name of a rule's target, or nothing."""
    return _after(words, "-j", "-g")


def _after(words: str, *options: str) -> str:
    parts = split_tokens(words)
    return next((parts[parts.index(option) + 1] for option in options if option in parts[:-1]), "")


def parse(text: str) -> tuple[SavedTable, ...]:
    """Every table of a saved rule set, in order."""
    return tuple(_tables(text))


def _tables(text: str) -> Iterator[SavedTable]:
    name = ""
    chains: dict[str, str] = {}
    rules: list[SavedRule] = []
    other: list[str] = []  # lines since the last chain or rule
    for line in _lines(text):
        if (rule := _rule(line)) is not None:
            _continue_last(rules, other)
            rules.append(rule)
        elif (chain := _chain(line)) is not None:
            if other and other[-1][:1] == "*" and other[-1][1:].isalpha():  # a table always has chains
                yield from _finished(name, chains, rules, other)
                name, chains, rules = other[-1][1:], {}, []
            chains[chain.name] = chain.policy
        else:
            other.append(line)
            continue
        other = []
    yield from _finished(name, chains, rules, other)


def _finished(name: str, chains: dict[str, str], rules: list[SavedRule], other: list[str]) -> Iterator[SavedTable]:
    if name:
        _continue_last(rules, other[: other.index("COMMIT")] if "COMMIT" in other else other)
        yield SavedTable(name, tuple(SavedChain(*chain) for chain in chains.items()), tuple(rules))


def _continue_last(rules: list[SavedRule], lines: list[str]) -> None:
    """Lines that are neither chains nor rules belong to the last rule."""
    if rules and lines:
        last = rules[-1]
        rules[-1] = SavedRule(last.chain, "\n".join((last.text, *lines)), last.packets, is_multiline=True)


def _lines(text: str) -> Iterator[str]:
    """The lines of a text; a quoted comment with line breaks is part of one.

    splitlines() would also part a rule at a form feed or U+2028 in somebody's comment.
    """
    place, end = 0, len(text)
    while place < end:
        stop = text.find("\n", place)
        stop = end if stop < 0 else stop
        line = text[place:stop]
        if '"' in line and line[0] == "[":
            stop = _end_of_quotes(text, place, stop)
            line = text[place:stop]
        yield line
        place = stop + 1


def _end_of_quotes(text: str, place: int, stop: int) -> int:
    """Where the line ends that begins at ``place``, if line breaks between quotes don't count.

    The tools put a text in quotes after an option, as one word, with a backslash before each quote in it.
    """
    start = text.find(' "', place, stop)
    while start >= 0:
        close = start + 2
        while (close := text.find('"', close, start + MAX_QUOTED_LENGTH)) >= 0 and _is_escaped(text, close):
            close += 1
        if close < 0 or text[close + 1 : close + 2] not in (" ", "\n", ""):
            return stop  # not a quoted text, but a name with a quote in it
        if close > stop:
            stop = text.find("\n", close)
            stop = len(text) if stop < 0 else stop
        start = text.find(' "', close, stop)
    return stop


def _is_escaped(text: str, place: int) -> bool:
    count = 0
    while text[place - count - 1] == "\\":
        count += 1
    return count % 2 == 1


def _chain(line: str) -> SavedChain | None:
    """``:NAME POLICY [packets:bytes]``."""
    if line[:1] != ":":
        return None
    words = line[1:].split(" ")
    return SavedChain(words[0], words[1]) if len(words) == 3 and _are_counters(words[2]) else None


def _rule(line: str) -> SavedRule | None:
    """``[packets:bytes] -A CHAIN words``; None for anything else, such as the rest of a chain's name."""
    if line[:1] != "[":
        return None
    counters, _, rest = line.partition(" -A ")
    if not _are_counters(counters) or (line[-1] == "]" and _are_counters(line.rpartition(" ")[2])):
        return None
    chain, _, words = rest.partition(" ")
    return SavedRule(chain, words, int(counters[1:].partition(":")[0]), "\n" in line)


def _are_counters(word: str) -> bool:
    packets, _, size = word[1:-1].partition(":")
    return word[:1] == "[" and word[-1:] == "]" and all(it.isascii() and it.isdigit() for it in (packets, size))
