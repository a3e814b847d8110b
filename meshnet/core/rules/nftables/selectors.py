"""Selectors, such as ``tcp dport`` or ``fib daddr type``: the left side of a comparison, or part of a map's key."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Literal, NamedTuple

from meshnet.core.model.cidr import Family
from meshnet.core.model.marks import FULL_MASK
from meshnet.core.rules.compound import AnyOf, Key
from meshnet.core.rules.extensions.addrtype import AddressType
from meshnet.core.rules.extensions.connmark import HasConnectionMark
from meshnet.core.rules.extensions.conntrack import ConnectionField, in_state
from meshnet.core.rules.extensions.mark import HasMark
from meshnet.core.rules.extensions.owner import SocketExists
from meshnet.core.rules.extensions.ports import PROTOCOLS_WITH_PORTS
from meshnet.core.rules.extensions.protocol import PROTOCOLS, Protocol
from meshnet.core.rules.extensions.rpfilter import ReversePath
from meshnet.core.rules.nft_tokens import NftTokens, parse_element
from meshnet.core.rules.parsing import MAX_OWNER_ID, NFT_MATCHES, UnknownSyntax, parse_number, parse_range

NEVER = Protocol(())
TRACKED = in_state("INVALID", "UNTRACKED", negated=True)
FAMILY_WORDS: dict[str, Family] = {"ip": 4, "icmp": 4, "ip6": 6, "icmpv6": 6}
MAXIMUMS = {"sport": 65535, "dport": 65535, "skuid": MAX_OWNER_ID, "skgid": MAX_OWNER_ID, "mark": FULL_MASK}
TUPLE_POSITIONS = {"saddr": 1, "proto-src": 2, "daddr": 3, "proto-dst": 4}
PACKET_FIELDS: dict[tuple[str, ...], str] = {
    **{(header, "saddr"): "source" for header in ("ip", "ip6")},
    **{(header, "daddr"): "destination" for header in ("ip", "ip6")},
    **{(header, "sport"): "source_port" for header in PROTOCOLS_WITH_PORTS},
    **{(header, "dport"): "port" for header in PROTOCOLS_WITH_PORTS},
    **dict.fromkeys((("l4proto",), ("ip", "protocol"), ("ip6", "nexthdr")), "protocol"),
    ("iifname",): "in_interface",
    ("oifname",): "out_interface",
}


def packet_fields(selectors: Iterable[tuple[str, ...]]) -> tuple[str, ...]:
    """Return the attribute of a simulated packet for each selector, or nothing if one of them has none."""
    fields = tuple(PACKET_FIELDS.get(words, "") for words in selectors)
    return fields if all(fields) else ()


class Selector(NamedTuple):
    words: tuple[str, ...]
    mask: int = FULL_MASK

    @property
    def family(self) -> Family | None:
        return next((FAMILY_WORDS[word] for word in self.words if word in FAMILY_WORDS), None)

    def requirements(self) -> Key:
        """Return the matches for packets that have this field. Other packets fail even a negated comparison."""
        first = self.words[0]
        if first in PROTOCOLS:
            return (Protocol((PROTOCOLS[first],)),)
        if first in ("skuid", "skgid"):
            return (SocketExists(),)
        return (TRACKED,) if first == "ct" and self.words[1] != "state" else ()


FIB_LINKS: dict[str, Literal["", "in", "out"]] = {"": "", "iif": "in", "oif": "out"}


def parse_selectors(tokens: NftTokens) -> tuple[Selector, ...]:
    selectors = [_parse_selector(tokens)]
    while tokens.consume("."):
        selectors.append(_parse_selector(tokens))
    return tuple(selectors)


def _parse_selector(tokens: NftTokens) -> Selector:
    in_parentheses = tokens.consume("(")
    tokens.consume("meta")
    words = [tokens.next()]
    if words == ["fib"]:
        words.append(tokens.next())
        while tokens.consume("."):
            words.append(tokens.next())
        words.append(tokens.next())
    elif words == ["ct"] and tokens.peek() in ("original", "reply"):
        words += tokens.next(), tokens.next()
        if words[-1] in FAMILY_WORDS:
            words.append(tokens.next())
    elif words[0] not in NFT_MATCHES:
        words.append(tokens.next())
        # In a set, ct status is compared with all of its bits, and most of them aren't simulated.
        if " ".join(words) not in NFT_MATCHES or words == ["ct", "status"]:
            raise UnknownSyntax
    has_mask = words[-1] == "mark" and (tokens.consume("&") or tokens.consume("and"))
    mask = parse_number(tokens.next()) if has_mask else FULL_MASK
    if in_parentheses:
        tokens.expect(")")
    return Selector(tuple(words), mask)


@lru_cache(maxsize=1024)
def matches_for(selector: Selector, text: str, family: Family) -> Key:
    """Return the matches for packets in which the selector has this value, or is in this range."""
    words = selector.words
    if words[0] == "fib":
        return _fib_matches(set(words[1:-1]), words[-1], text, family)
    if words in (("mark",), ("ct", "mark")):
        return _mark_matches(selector, text)
    if len(words) > 2:
        if words[-1] not in TUPLE_POSITIONS:
            raise UnknownSyntax
        is_port = words[-1].startswith("proto")
        if is_port:
            bounds = parse_element("inet_service", text)
        else:
            bounds = parse_element("ipv4_addr" if family == 4 else "ipv6_addr", text)
        return (ConnectionField((*words, text), words[1] == "reply", TUPLE_POSITIONS[words[-1]], bounds),)
    tokens = NftTokens(["==", text], {})
    tokens.keywords = words
    matches = tuple(NFT_MATCHES[" ".join(words)](tokens))
    return matches if family in tokens.families else (NEVER,)


def _mark_matches(selector: Selector, text: str) -> Key:
    kind = HasMark if selector.words == ("mark",) else HasConnectionMark
    blocks = _aligned_blocks(*parse_range(text, "-", FULL_MASK))
    keys = tuple((kind((number,), mask & selector.mask),) for number, mask in blocks)
    return keys[0] if len(keys) == 1 else (AnyOf(keys),)


def _aligned_blocks(first: int, last: int) -> Iterator[tuple[int, int]]:
    """Yield the (number, mask) pairs that cover a range."""
    while first <= last:
        size = min(first & -first or FULL_MASK + 1, 1 << (last - first + 1).bit_length() - 1)
        yield first, FULL_MASK & -size
        first += size


def _fib_matches(inputs: set[str], result: str, text: str, family: Family) -> Key:
    if result in ("oif", "check") and inputs - {"iif", "mark"} == {"saddr"} and text in ("missing", "0", "exists"):
        return (ReversePath("iif" in inputs, "mark" in inputs, negated=text != "exists", is_nft=True),)
    links = inputs & {"iif", "oif"}
    if result != "type" or len(links) > 1 or inputs - links not in ({"saddr"}, {"daddr"}):
        raise UnknownSyntax
    if text not in ("unspec", "local", "unicast", "broadcast", "multicast", "anycast"):
        raise UnknownSyntax
    side: Literal["source", "destination"] = "source" if "saddr" in inputs else "destination"
    match = AddressType(side, (text.upper(),), limit_iface=FIB_LINKS[min(links, default="")])
    if family == 6 and text == "broadcast":
        return (NEVER,)
    if family == 6 and text == "unicast":  # unlike ip6tables, nft gives each address only one type
        if links:
            raise UnknownSyntax
        return match, AddressType(side, ("LOCAL", "UNREACHABLE"), negated=True)
    return (match,)
