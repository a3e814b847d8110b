"""Split the contents of nftables sets and maps into elements."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from meshnet.core.rules.parsing import UnknownSyntax

OPTIONS = frozenset(("comment", "timeout", "expires", "counter"))
ATTACHED_COLON = re.compile(r"[^:\"]*:[^:\"]*")  # an IPv6 address has at least two


class Element(NamedTuple):
    """One element of an nftables set or map.

    ``key`` has one token for each part of a concatenation. ``data`` is what follows the colon in a map.
    """

    key: tuple[str, ...]
    data: tuple[str, ...]


def split_elements(tokens: Sequence[str]) -> list[Element]:
    """Parse the tokens between the braces. A catch-all element comes last, and has an empty key."""
    return sorted(map(_parse_element, filter(None, _split_at_commas(tokens))), key=lambda element: not element.key)


def _split_at_commas(tokens: Sequence[str]) -> Iterator[list[str]]:
    words: list[str] = []
    for token in tokens:
        if token == ",":
            yield words
            words = []
        elif token == ":":
            words.append(token)
        elif ":" in token and ATTACHED_COLON.fullmatch(token):
            words += filter(None, token.partition(":"))
        elif words and (token == "-" or (words[-1].endswith("-") and ":" not in words)):
            words[-1] += token
        elif token not in ("{", "}"):  # a variable can put one set inside another
            words.append(token)
    yield words


def _parse_element(words: list[str]) -> Element:
    colon = words.index(":") if ":" in words else len(words)
    end = 1
    while end + 1 < colon and words[end] == ".":
        end += 2
    options = words[end:colon]
    if not colon or (options and (options[0] not in OPTIONS or {"limit", "quota", "ct"}.intersection(options))):
        raise UnknownSyntax
    key = tuple(words[:end:2])
    return Element(() if key == ("*",) else key, tuple(words[colon + 1 :]))
