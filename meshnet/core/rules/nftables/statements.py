"""Parse any program's nftables rules for the simulator.

``nft_rule`` reads the subset that meshnet writes, and is loaded for each pod. This module adds the rest.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Literal

from meshnet.core.model.cidr import Family
from meshnet.core.model.value import replace
from meshnet.core.rules.compound import Steps
from meshnet.core.rules.extensions.history import Constant, History
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.log import PASSIVE_TARGETS, PassiveTarget, passive_target
from meshnet.core.rules.extensions.mark import SetMark
from meshnet.core.rules.extensions.nat import NFT_FLAGS
from meshnet.core.rules.extensions.protocol import TCP
from meshnet.core.rules.extensions.reject import RESET, Reject
from meshnet.core.rules.extensions.sockets import HasSocket
from meshnet.core.rules.extensions.tcpmss import ClampMss
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.extensions.unknown import HiddenMatch, UnknownMatch, UnknownTarget
from meshnet.core.rules.extensions.verdicts import Accept, Continue, Jump
from meshnet.core.rules.match import Match, Target
from meshnet.core.rules.nft_tokens import OPERATOR_TOKENS, NftTokens
from meshnet.core.rules.nftables.arithmetic import parse_assignment
from meshnet.core.rules.nftables.implied import implied_by_fields, implied_by_statement
from meshnet.core.rules.nftables.lookups import NamedSets, Operand
from meshnet.core.rules.nftables.nft_rule import JUMPS, VERDICTS, find_parser, split_comment
from meshnet.core.rules.nftables.numeric import name_constants
from meshnet.core.rules.nftables.plain import parse_plain_rule
from meshnet.core.rules.nftables.portless import cover_portless_packets
from meshnet.core.rules.nftables.selectors import NEVER, TRACKED, Selector
from meshnet.core.rules.nftables.set_updates import parse_masked_lookup, parse_set_update
from meshnet.core.rules.parsing import BIT_OPERATORS, NFT_MATCHES, NFT_STATEMENTS, UnknownSyntax
from meshnet.core.rules.ruleset import Rule
from meshnet.core.rules.unread import Unread, UnreadTarget

Items = Sequence[Match | Target]

MAX_STATEMENTS = 128  # NFT_RULE_MAXEXPRS
CONTINUATIONS = frozenset((*OPERATOR_TOKENS - {"("}, *BIT_OPERATORS, "-", "/", "==", "!="))
ENDPOINT_STATEMENTS = ("dnat", "snat", "redirect", "masquerade", "tproxy")
FINAL_WORDS = frozenset((*VERDICTS, *JUMPS, *ENDPOINT_STATEMENTS, "reject", "counter", "log", "notrack", "xt"))
SET_VERBS = ("add", "update", "delete", "meter")
EFFECT_WORDS = frozenset((*FINAL_WORDS, *SET_VERBS, "set", "vmap", "queue", "dup", "fwd", "synproxy", "reset", "flow"))
SIMPLE_MATCH = re.compile(
    r"(?:socket cgroupv2 level \d+"
    r"|(?:meta|ip|ip6|tcp|udp|icmp|icmpv6|igmp|ether|vlan|arp|ct|socket|rt) (?!original|reply|option|count)[\w-]+"
    r"|pkttype|iiftype|oiftype|iifgroup|oifgroup|skuid|skgid|iif|oif) (?:[!=<>]=? )?(?:\{[^{}]*\}|[^\s{]+)"
)
"""Unsupported comparisons whose end is certain, so that later matches can still rule out a packet."""

PASSIVE = re.compile(r"(?:flow (?:add|offload) @\S+|counter name (?!meta |ct |ip6? |tcp |udp )\S+) (?!map |\. )")
EDIT = re.compile(
    r"(?:tcp option maxseg size set (?:rt mtu|\d+)"
    r"|(?:ct (?:helper|timeout|event)|meta priority|ip6? (?:dscp|ecn)) set (?!meta |ct |ip6? |tcp |udp )\S+) "
)
"""Statements that change something that isn't simulated."""

MAY_FAIL = ("flow ", "ip6 ecn set ")
"""Statements that may end their rule: a flow is offloaded only once, and some kernels refuse to write that field."""

NAMED_OBJECT = re.compile(r'(?:limit|quota) name "[^"]*" ')
RATE = re.compile(
    r"(?:limit rate (?:over )?\d+ ?\w* ?/ ?\w+(?: burst \d+ \w+)?|ct count (?:over )?\d+"
    r"|quota (?:over |until )?\d+ \w+(?: used \d+ \w+)?) "
)
ATTACHED_OPERATOR = re.compile(r'("[^"]*")|[&|^]|[!=<>]=|(?<=to ):(?=[a-z])')
ABSENT_FEATURE = re.compile(r"(?:rt type \d+|tcp option mptcp (?:exists|1)|ip frag-off & (?:8191|0x1fff) != (?:0x)?0) ")


def parse_for_family(text: str, sets: NamedSets, family: Family, line: int = 0, handle: int = 0) -> Rule | None:
    """Return the rule as it applies to one IP family, or None if it is only for the other. This never fails."""
    if plain := parse_plain_rule(text, family):
        return Rule(*plain, "", line, text, handle)
    words, comment = split_comment(name_constants(_separate_operators(text)))
    parser = _Parser(NftTokens(words, sets.simple), sets, family)
    items = tuple(parser.items())
    if "th" in words:
        items = cover_portless_packets(items)
    matches: list[Match] = []
    steps: list[Match | Target] = []
    passive: Target | None = None
    for item in items:
        is_edit = isinstance(item, PassiveTarget) and item.edit
        if isinstance(item, Target) and item.is_passive and not is_edit:
            passive = passive or item
        elif item == TCP and item in matches:  # as in "tcp dport 1 ct mark set 1 reject with tcp reset"
            continue
        elif steps or isinstance(item, Target):
            steps.append(item)
        elif item.is_unpredictable or item not in matches:
            matches.append(item)
    if family not in parser.tokens.families:
        if not steps and not any(match.has_effect for match in matches):
            return None
        steps.append(NEVER)
    return Rule(
        tuple(matches), _combine(steps) if steps else passive or VERDICTS["continue"], comment, line, text, handle
    )


def _separate_operators(text: str) -> str:
    """Add spaces where nft needs none, as in ``syn|ack`` or ``redirect to :tcp dport map``."""
    if "&" not in text and "|" not in text and "=" not in text and "^" not in text and "to :" not in text:
        return text
    return ATTACHED_OPERATOR.sub(lambda match: match[1] or f" {match[0]} ", text)


def _combine(steps: Items) -> Target:
    match steps:
        case [Target() as target]:
            return target
        case [Tproxy() as tproxy, Accept()]:
            return replace(tproxy, accepts=True)
        case [Tproxy() as tproxy, SetMark(number, mask), *rest] if rest in ([], [Accept()]):
            return replace(tproxy, mark=number, mask=mask, accepts=bool(rest))
        case [SetMark(number, mask), Tproxy() as tproxy, *rest] if rest in ([], [Accept()]):
            return replace(tproxy, mark=number, mask=mask, accepts=bool(rest), marks_first=True)
    return Steps(tuple(steps))


def _parse_verdict(words: Sequence[str]) -> Target:
    if len(words) == 1 and words[0] in VERDICTS:
        return VERDICTS[words[0]]
    if len(words) == 2 and words[0] in JUMPS:
        return Jump(words[1].strip('"'), words[0] == "goto")
    raise UnknownSyntax


class _Parser:
    """A parser for the matches and statements of one rule.

    Each reader returns None or raises UnknownSyntax if the next expression is not of its kind.
    """

    def __init__(self, tokens: NftTokens, sets: NamedSets, family: Family) -> None:
        self.tokens = tokens
        self._sets = sets
        self._family = family

    def items(self) -> Iterator[Match | Target]:
        tokens = self.tokens
        for _ in range(MAX_STATEMENTS):
            if tokens.position >= len(tokens.items):
                return
            items = self._next_items()
            if self._family not in tokens.families:
                return
            yield from items
        yield self._unknown_target()

    def _next_items(self) -> Items:
        tokens = self.tokens
        start = tokens.position
        readers = (self._keyword, self._simple_match, self._statement, self._comparison, self._masked, self._phrase)
        applicable_readers = readers[2:] if tokens.items[start] in ("dnat", "numgen") else readers
        for read in applicable_readers:
            try:
                items = read()
            except (UnknownSyntax, IndexError):
                items = None
            if self._family not in tokens.families:
                return []
            if items is not None and tokens.peek() not in CONTINUATIONS:
                return items
            tokens.position = start
        return self._unknown()

    def _keyword(self) -> Items | None:
        tokens = self.tokens
        word = tokens.next()
        if word in VERDICTS or word in JUMPS:
            verdict = _parse_verdict([word, tokens.next()] if word in JUMPS else [word])
            self._skip_unreached()
            return [verdict]
        if word == "counter" and tokens.peek() != "name":
            if tokens.peek() == "packets":
                for _ in range(4):  # packets N bytes N
                    tokens.next()
            return []
        if word == "socket" and tokens.consume_all("wildcard", "0"):
            return [HasSocket()]
        if word == "meta" and tokens.peek() in ("iiftype", "oiftype"):
            direction: Literal["in", "out"] = "in" if tokens.next() == "iiftype" else "out"
            return [Interface(direction, ("lo",))] if tokens.consume("loopback") else None
        if word == "xt":
            return _hidden_extension(tokens.next(), tokens.next().strip('"'))
        if word in SET_VERBS:
            return parse_set_update(word, tokens, self._sets, self._family)
        return None

    def _skip_unreached(self) -> None:
        """Skip the statements after a verdict. nft refuses them, but the kernel accepts them over netlink."""
        tokens = self.tokens
        if tokens.remaining and tokens.peek() not in (*FINAL_WORDS, "meta", "ct", "queue"):
            raise UnknownSyntax  # it may be an option of the verdict
        tokens.position = len(tokens.items)

    def _masked(self) -> Items:
        return parse_masked_lookup(self.tokens, self._sets)

    def _simple_match(self) -> Items | None:
        tokens = self.tokens
        tokens.consume("meta")
        parser = find_parser(tokens, NFT_MATCHES, 2) or find_parser(tokens, NFT_MATCHES, 1)
        return list(parser(tokens)) if parser and tokens.peek() != "set" else None

    def _statement(self) -> Items | None:
        tokens = self.tokens
        start = tokens.position
        if "map" in tokens.items:
            with suppress(UnknownSyntax, IndexError):
                return self._mapped_statement()
            tokens.position = start
        if tokens.peek() in ("meta", "ct", "mark"):
            destination = "meta" if tokens.peek() == "mark" else tokens.next()
            if tokens.consume_all("mark", "set"):
                targets, reads_connection = parse_assignment(tokens, destination)
                # Reading the mark of an untracked packet's connection ends the rule.
                return [TRACKED, *targets] if reads_connection and (tokens.remaining or targets[1:]) else targets
            tokens.position = start
        parser = find_parser(tokens, NFT_STATEMENTS, 3) or find_parser(tokens, NFT_STATEMENTS, 1)
        if parser is None:
            return None
        target = parser(tokens)
        if isinstance(target, Tproxy):
            return [replace(target, accepts=False)]
        if target.ends_chain:
            self._skip_unreached()
        return [TCP, target] if target == Reject(RESET) or isinstance(target, ClampMss) else [target]

    def _mapped_statement(self) -> Items:
        """Parse a statement whose argument comes from a map, as one statement for each element."""
        tokens = self.tokens
        head = [tokens.next()]
        is_endpoint = head[0] in ENDPOINT_STATEMENTS
        if is_endpoint and tokens.peek() in ("ip", "ip6"):
            tokens.restrict_family(4 if tokens.next() == "ip" else 6)
        tokens.consume_all("addr", ".", "port")
        while head[-1] != ("to" if is_endpoint else "set"):
            head.append(tokens.next())
            if len(head) > 3:
                raise UnknownSyntax
        is_port = tokens.consume(":") or head[0] == "redirect"
        operand = Operand(tokens, self._sets, self._family)
        tokens.expect("map")
        flags = [word for word in tokens.items[tokens.position :][-5:] if word in NFT_FLAGS]

        def parse_data(words: Sequence[str]) -> Target:
            if len(words) == 3 and words[1] == ".":
                words = [f"[{words[0]}]:{words[2]}" if ":" in words[0] else f"{words[0]}:{words[2]}"]
            if len(words) != 1:
                raise UnknownSyntax
            inner = NftTokens([*head, f":{words[0]}" if is_port else words[0], *flags], {})
            items = _Parser(inner, self._sets, self._family)._statement()
            if not items or inner.remaining or self._family not in inner.families:
                raise UnknownSyntax
            return _combine(items)

        lookup = operand.lookup(parse_data)
        while tokens.peek() in (*flags, ","):
            tokens.next()
        if is_endpoint and head[0] != "tproxy":
            self._skip_unreached()
        return [*operand.requirements, lookup]

    def _comparison(self) -> Items | None:
        operand = Operand(self.tokens, self._sets, self._family)
        if self.tokens.consume("vmap"):
            return [*operand.requirements, operand.lookup(_parse_verdict)]
        return [*operand.requirements, *operand.comparison()]

    def _phrase(self) -> Items | None:
        tokens = self.tokens
        text = " ".join(tokens.items[tokens.position : tokens.position + MAX_STATEMENTS]) + " "
        for pattern in (PASSIVE, EDIT, NAMED_OBJECT, RATE, ABSENT_FEATURE, SIMPLE_MATCH):
            if match := pattern.match(text):
                return self._phrase_items(pattern, self._take(len(match[0].rstrip())))
        return None

    def _phrase_items(self, pattern: re.Pattern[str], words: tuple[str, ...]) -> Items | None:
        tokens = self.tokens
        text = " ".join(words)
        may_end_rule = [UnknownMatch(words)] if tokens.remaining and text.startswith(MAY_FAIL) else []
        if pattern is PASSIVE:
            return [*may_end_rule, PassiveTarget(text)]
        if pattern is EDIT:
            implied = implied_by_statement(words, words.index("set"), tokens)
            return [*implied, *may_end_rule, PassiveTarget(text, edit=text)]
        if pattern is NAMED_OBJECT:
            return [HiddenMatch(words[0], f"meshnet doesn't simulate {text}")]
        if pattern is RATE:
            return [History(words, when_idle="over" not in words)]
        if pattern is ABSENT_FEATURE:
            return [Constant(words, False)]
        if not EFFECT_WORDS.isdisjoint(words) or words[-1] in CONTINUATIONS - {"}"} or tokens.peek() == "set":
            return None
        owner = Selector(words).requirements() if words[0] in ("skuid", "skgid") else ()
        return [*implied_by_fields(words[:2], tokens), *owner, UnknownMatch(self._sets.identify(words))]

    def _take(self, characters: int) -> tuple[str, ...]:
        words = []
        while characters > 0:
            words.append(self.tokens.next())
            characters -= len(words[-1]) + 1
        return tuple(words)

    def _unknown(self) -> Items:
        """Skip to the next statement, unless the skipped words could themselves change the packet's path."""
        tokens = self.tokens
        rest = tokens.items[tokens.position :]
        end = next((index for index, word in enumerate(rest) if word in EFFECT_WORDS), len(rest))
        words = rest[:end]
        if not words or not _starts_statement(rest[end:]) or words.count("{") != words.count("}"):
            return [*implied_by_statement(rest, end, tokens), self._unknown_target()]
        tokens.position += end
        return [*implied_by_fields(words, tokens), UnknownMatch(self._sets.identify(words))]

    def _unknown_target(self) -> Target:
        tokens = self.tokens
        rest = tokens.items[tokens.position :]
        tokens.position = len(tokens.items)
        return UnknownTarget(self._sets.identify(rest)) if rest else Continue()


def _starts_statement(words: Sequence[str]) -> bool:
    match words:
        case [keyword, *rest] if keyword in ENDPOINT_STATEMENTS and keyword != "masquerade":
            return rest[:1] == ["to"]  # dnat and redirect are also values of ct status and icmp type
        case [keyword, *_]:
            return keyword in FINAL_WORDS or keyword in SET_VERBS
    return False


def _hidden_extension(kind: str, name: str) -> Items:
    """Return an iptables extension that nft lists without its options."""
    if kind == "match":
        return [] if name == "comment" else [HiddenMatch(name)]
    if name in (*PASSIVE_TARGETS, "NFLOG"):
        return [passive_target((name,))]
    if name == "REJECT":
        return [Reject()]
    return [UnreadTarget(Unread(f"nft doesn't show the options of {name}", "use the output of iptables-save"))]
