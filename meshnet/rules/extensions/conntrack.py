"""What conntrack knows of a packet's connection: iptables `-m conntrack` and `-m state`, nft `ct state`, `ct status`
and `ct direction`."""

from __future__ import annotations

from meshnet.model.value import value
from meshnet.rules.match import Match, iptables_negation
from meshnet.rules.parsing import UnknownSyntax, parses_iptables_match, parses_nft_match

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Literal

    from meshnet.model.cidr import Family
    from meshnet.rules.match import IptablesContext, NftContext, PacketTest, Simulator
    from meshnet.rules.nft_tokens import NftTokens
    from meshnet.rules.parsing import Option

    Direction = Literal["", "ORIGINAL", "REPLY"]

STATES = ("INVALID", "NEW", "RELATED", "ESTABLISHED", "UNTRACKED", "SNAT", "DNAT")
"""In the order in which iptables-save prints them."""

NFT_STATES = ("invalid", "established", "related", "new", "untracked")
TRANSLATED = ("SNAT", "DNAT")


@value
class Conntrack(Match):
    """Packets in one of these states and of this direction.

    ``tracked``: without a connection none fits, as with nft's ``ct status``. In iptables such a packet fits a match
    about a state and a direction by its state alone (xt_conntrack.c), so the two are one match.
    """

    states: frozenset[str] = frozenset()
    negated: bool = False
    direction: Direction = ""
    tracked: bool = False

    def to_iptables(self, rule: IptablesContext) -> list[str]:
        del rule
        states = ",".join(name for name in STATES if name in self.states)
        words = [f"{iptables_negation(self.negated)}--ctstate {states}"] if states else []
        words += [f"--ctdir {self.direction}"] if self.direction else []
        return [f"-m conntrack {' '.join(words)}"]

    def to_nft(self, rule: NftContext) -> str:
        del rule
        names = [name for name in NFT_STATES if name.upper() in self.states]
        phrases = [self._nft_states(names)] if names else []
        phrases += [
            f"ct status & {end.lower()} == 0" if self.negated else f"ct status {end.lower()}"
            for end in TRANSLATED
            if end in self.states
        ]
        phrases += [f"ct direction {self.direction.lower()}"] if self.direction else []
        return " ".join(phrases)

    def _nft_states(self, names: list[str]) -> str:
        if not self.negated:
            return f"ct state {','.join(names)}"
        return f"ct state != {names[0]}" if len(names) == 1 else f"ct state & ({' | '.join(names)}) == 0"

    def build_test(self, world: Simulator) -> PacketTest:
        return world.field_test("state", _Fits(self))


@value
class _Fits:
    """The states, as (state, whether in reply direction, the ends that were translated), that fit a match."""

    asked: Conntrack

    @property
    def states(self) -> frozenset[str]:
        return self.asked.states

    def build_test(self) -> Callable[[tuple[str, bool, str]], bool]:
        asked = self.asked
        translations = [end for end in TRANSLATED if end in asked.states]

        def test(held: tuple[str, bool, str]) -> bool:
            state, reply, translated = held
            tracked = state not in ("INVALID", "UNTRACKED")
            if asked.tracked and not tracked:
                return False
            if asked.states:
                fits = state in asked.states or (tracked and any(end in translated for end in translations))
                if fits == asked.negated:
                    return False
            if not asked.direction:
                return True
            return reply == (asked.direction == "REPLY") if tracked else bool(asked.states)

        return test


def in_state(*states: str, negated: bool = False) -> Conntrack:
    return Conntrack(frozenset(states), negated)


def in_direction(direction: Literal["ORIGINAL", "REPLY"]) -> Conntrack:
    return Conntrack(direction=direction)


def _states(option: Option) -> frozenset[str]:
    states = frozenset(option.value.split(","))
    if not states <= set(STATES):
        raise UnknownSyntax
    return states


@parses_iptables_match("conntrack", "state")
def from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    del family
    states: frozenset[str] = frozenset()
    negated = False
    direction: Direction = ""
    for option in options:
        if option.name in ("--ctstate", "--state"):
            states, negated = _states(option), option.negated
        elif option.name == "--ctdir" and not option.negated and option.value in ("ORIGINAL", "REPLY"):
            direction = "REPLY" if option.value == "REPLY" else "ORIGINAL"
        else:
            raise UnknownSyntax
    return [Conntrack(states, negated, direction)]


@parses_nft_match("ct direction")
def direction_from_nft(words: NftTokens) -> Iterable[Match]:
    negated, word = words.negated(), words.next()
    if word not in ("original", "reply"):
        raise UnknownSyntax
    return [Conntrack(direction="REPLY" if (word == "reply") != negated else "ORIGINAL")]


@parses_nft_match("ct state")
def state_from_nft(words: NftTokens) -> Iterable[Match]:
    """A packet has one state, so "none of these bits" and "not this one" are the same.

    After ``==`` or ``!=`` nft compares the whole value, and no packet has two states at once.
    """
    names = {name: 1 << place for place, name in enumerate(NFT_STATES)}
    whole = False
    if words.consume("&"):
        bits = words.bits(names)
        negated = words.consume("==")
        if not negated:
            words.expect("!=")
        words.expect("0")
    elif words.consume("!"):
        bits, negated = words.bits(names), True
    else:
        compared = words.peek() in ("==", "!=")
        negated = words.negated()
        if words.peek() == "{":
            listed = words.values()
            if not set(listed) <= names.keys():
                raise UnknownSyntax
            bits = sum(names[word] for word in set(listed))
        else:
            start = words.position
            bits, whole = words.bits(names), compared
            if not compared and "|" in words.tokens[start : words.position]:
                raise UnknownSyntax  # nft reads this as "any of them", and prints it for "== established,related"
    if whole and bits.bit_count() > 1:
        from meshnet.rules.extensions.protocol import Protocol

        return [] if negated else [Protocol(())]  # which no packet fits
    return [Conntrack(frozenset(name.upper() for name in NFT_STATES if bits & names[name]), negated)]


@parses_nft_match("ct status")
def status_from_nft(words: NftTokens) -> Iterable[Match]:
    negated = words.consume("!")
    masked = not negated and words.consume("&")
    end = words.next().upper()
    if end not in TRANSLATED:
        raise UnknownSyntax
    if masked:
        words.expect("==")
        words.expect("0")
    return [Conntrack(frozenset((end,)), negated or masked, tracked=True)]
