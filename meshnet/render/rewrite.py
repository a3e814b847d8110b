"""Rules that were read from a namespace, in the words that meshnet itself writes.

Whoever may write rules in a pod can have any text printed there, and versions of the tools print one rule
differently. So what was read is never given to a tool again as it is: it is read as values, and these are written.
Two rules are the same if they come out the same.
"""

from __future__ import annotations

from meshnet.model.errors import UnsupportedError
from meshnet.model.names import CHAIN_PREFIX, ISTIO_PREFIX
from meshnet.model.nft import UNKNOWN, is_quotable
from meshnet.model.ranges import format_range, merge_ranges
from meshnet.model.text import printable, split_tokens
from meshnet.render.iptables import format_rules
from meshnet.rules.extensions.ipset import InSet
from meshnet.rules.extensions.protocol import Protocol
from meshnet.rules.extensions.verdicts import Jump
from meshnet.rules.iptables_rule import parse_rule, quote
from meshnet.rules.match import nft_negation
from meshnet.rules.nft_rule import parse_rule as read_nft_rule
from meshnet.rules.parsing import RuleSyntaxError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping

    from meshnet.model.cidr import Family
    from meshnet.model.nft import NftSet, SetType
    from meshnet.model.ranges import Ranges
    from meshnet.rules.match import Match


def normalise_iptables_rule(words: str, family: Family) -> str:
    """The rule as meshnet writes it; empty if meshnet doesn't know all of it, or if it needs others' chains or sets,
    which may be gone when it is written."""
    if not words.isprintable():  # to a tool, a line break is the end of a rule
        return ""
    try:
        rule = parse_rule(words, family)
        (text,) = format_rules(rule.matches, rule.target, rule.comment, family)
    except (RuleSyntaxError, UnsupportedError, ValueError):  # the last if it is none or several rules
        return ""
    foreign = isinstance(rule.target, Jump) and not rule.target.chain.startswith((CHAIN_PREFIX, ISTIO_PREFIX))
    foreign |= any(isinstance(match, InSet) and not match.name.startswith(CHAIN_PREFIX) for match in rule.matches)
    return "" if foreign or not is_quotable(rule.comment) else text


def requote_iptables_rule(words: str, family: Family) -> str:
    """The words of a rule as they were read, with its matches in their order: a tool deletes a rule only by the words
    that it was made with. Empty if ``normalise_iptables_rule`` doesn't know it."""
    parts = split_tokens(words) if normalise_iptables_rule(words, family) else []
    before = ["", *parts]
    return " ".join(
        f'"{part}"' if option == "--comment" else quote(part) for option, part in zip(before, parts, strict=False)
    )


def normalise_nft_rule(text: str, sets: Mapping[str, NftSet]) -> str:
    """The rule as meshnet writes it; a text that no plan has if meshnet doesn't know all of it."""
    families, rule = read_nft_rule(text, sets)
    words = _NftContext(families[0] if len(families) == 1 else None, rule.matches, sets)
    try:
        phrases = [match.to_nft(words) for match in sorted(rule.matches, key=lambda match: match.sort_order)]
        target = rule.target.to_nft(words)
    except UnsupportedError:
        return f"{UNKNOWN} {printable(text)})"
    if words.family and not any(phrase.startswith("ip") for phrase in phrases):
        phrases = [f"meta nfproto ipv{words.family}", *phrases]
    counter = ["counter"] if " counter " in f" {text}" else []
    comment = [f'comment "{rule.comment}"'] if rule.comment else []
    if not families or not is_quotable(rule.comment):
        return f"{UNKNOWN} {printable(text)})"
    return " ".join([*phrases, *counter, target, *comment])


class _NftContext:
    """What the matches and the target of one rule are told (``rules.match.NftRule``)."""

    def __init__(self, family: Family | None, matches: tuple[Match, ...], sets: Mapping[str, NftSet]) -> None:
        self.family = family
        self.matches = matches
        self.protocol = next((match.name for match in matches if isinstance(match, Protocol)), "")
        self._names = {(item.type, item.ranges): item.name for item in sets.values()}

    def format_comparison(self, field: str, kind: SetType, spans: Ranges, negated: bool) -> str:
        found = merge_ranges(spans)
        if len(found) == 1:
            return f"{field} {nft_negation(negated)}{format_range(kind, *found[0])}"
        if (kind, found) not in self._names:
            raise UnsupportedError(["meshnet gives a list of values a name"])
        return f"{field} {nft_negation(negated)}@{self._names[kind, found]}"

    def chain(self, name: str) -> str:
        return name
