"""The text of one rule of nftables, read as matches and a target.

Read from left to right, as the kernel runs it. The reading ends at the first phrase that isn't known, since its end
isn't known either; the rest of the rule is kept as unknown. What stands before it still says which packets come that
far.
"""

from __future__ import annotations

from meshnet.model.value import replace
from meshnet.rules import registry as registry  # which makes the extensions known
from meshnet.rules.extensions.log import Log, PassiveTarget
from meshnet.rules.extensions.mark import SetMark
from meshnet.rules.extensions.tproxy import Tproxy
from meshnet.rules.extensions.unknown import UnknownMatch, UnknownTarget
from meshnet.rules.extensions.verdicts import Accept, Continue, Drop, Jump, Return
from meshnet.rules.nft_tokens import NftTokens
from meshnet.rules.parsing import NFT_MATCHES, NFT_STATEMENTS, UnknownSyntax
from meshnet.rules.ruleset import Rule

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from typing import TypeVar

    from meshnet.model.cidr import Family
    from meshnet.model.nft import NftSet
    from meshnet.rules.match import Match, Target

    R = TypeVar("R")

VERDICTS: dict[str, Target] = {"accept": Accept(), "drop": Drop(), "return": Return(), "continue": Continue()}
JUMPS = ("jump", "goto")


def parse_rule(text: str, sets: Mapping[str, NftSet], line: int = 0) -> tuple[tuple[Family, ...], Rule]:
    """The families whose packets can fit, and the rule. Never fails: what isn't known is in it as unknown."""
    tokens = list(tokenise(text))
    comment = ""
    if len(tokens) > 1 and tokens[-2] == "comment":
        comment = tokens[-1].strip('"')
        del tokens[-2:]
    reader = _Reader(NftTokens(tokens, sets))
    target = reader.read()
    return reader.tokens.families, Rule(tuple(reader.matches), target, comment, line, text)


def tokenise(text: str) -> Iterator[str]:
    """The words of a rule; a text in quotes is one, and braces, brackets and commas stand for themselves."""
    for place, part in enumerate(text.split('"')):
        if place % 2:
            yield f'"{part}"'
            continue
        for sign in "{}(),":
            part = part.replace(sign, f" {sign} ")
        yield from part.split()


def without_comment(text: str) -> str:
    """The text of a rule without its comment and counters."""
    words = (
        text.rpartition(' comment "')[0].split(" ") if text.endswith('"') and ' comment "' in text else text.split(" ")
    )
    if "counter" in words:
        place = words.index("counter")
        del words[place : place + (5 if words[place + 1 : place + 2] == ["packets"] else 1)]
    return " ".join(words)


class _Reader:
    def __init__(self, words: NftTokens) -> None:
        self.tokens = words
        self.matches: list[Match] = []
        self._targets: list[Target] = []
        self._acts_from = 0
        """The place of the first word that changes the packet."""

    def read(self) -> Target:
        words = self.tokens
        while words.remaining:
            start = words.position
            try:
                self._phrase()
            except (UnknownSyntax, IndexError):
                words.position = start
                return self._unknown()
        return self._target()

    @property
    def _changes(self) -> list[Target]:
        return [item for item in self._targets if not isinstance(item, (Log, PassiveTarget))]

    def _phrase(self) -> None:
        words = self.tokens
        if words.consume("counter"):
            if words.consume("packets"):
                words.position += 3
            return
        start = words.position
        done = self._verdict() or self._statement()
        if done is not None:
            if not self._changes:
                self._acts_from = start
            self._targets.append(done)
            return
        if self._changes:
            raise UnknownSyntax  # a question after the packet was changed
        words.consume("meta")
        reader = self._reader(NFT_MATCHES, 2) or self._reader(NFT_MATCHES, 1)
        if reader is None:
            raise UnknownSyntax
        self.matches += [item for item in reader(words) if item not in self.matches]

    def _reader(self, readers: dict[str, R], size: int) -> R | None:
        words = self.tokens
        key = tuple(words.tokens[words.position : words.position + size])
        reader = readers.get(" ".join(key))
        if reader is not None:
            words.keywords = key
            words.position += len(key)
        return reader

    def _verdict(self) -> Target | None:
        words = self.tokens
        word = words.peek()
        if word not in VERDICTS and word not in JUMPS:
            return None
        words.position += 1
        found = VERDICTS[word] if word in VERDICTS else Jump(words.next(), goto=word == "goto")
        if words.remaining:
            raise UnknownSyntax
        return found

    def _statement(self) -> Target | None:
        reader = self._reader(NFT_STATEMENTS, 3) or self._reader(NFT_STATEMENTS, 1)
        return reader(self.tokens) if reader is not None else None

    def _target(self) -> Target:
        """The one target that says it all. A packet that TPROXY took is marked and accepted; for other combinations
        there is none."""
        match self._changes:
            case []:
                return self._targets[0] if self._targets else Continue()
            case [Tproxy() as one, Accept()]:
                return one
            case [Tproxy() as one, SetMark(number, mask), Accept()]:
                return replace(one, mark=number, mask=mask)
            case [one] if not isinstance(one, Tproxy):
                return one
        return UnknownTarget(tuple(self.tokens.tokens[self._acts_from :]))

    def _unknown(self) -> Target:
        """The rest of the rule: a match if only a verdict follows it, else a target that may do anything."""
        tokens = self.tokens.tokens
        rest = tokens[self.tokens.position :]
        if self._changes:
            return UnknownTarget(tuple(tokens[self._acts_from :]))
        if len(rest) > 1 and rest[-1] in VERDICTS and rest[-1] != "continue":
            self.matches.append(UnknownMatch(tuple(rest[:-1])))
            return VERDICTS[rest[-1]]
        if len(rest) > 2 and rest[-2] in JUMPS:
            self.matches.append(UnknownMatch(tuple(rest[:-2])))
            return Jump(rest[-1], goto=rest[-2] == "goto")
        return UnknownTarget(tuple(rest))
