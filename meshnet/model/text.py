"""Text from outside, made safe to print and cut into words, and tables for people."""

from __future__ import annotations

UNKNOWN = "(not meshnet's words:"
"""Begins what stands in a rule of ours for something that meshnet never writes."""

MAX_DISPLAY_LENGTH = 400
"""Characters that are shown of a rule or name that somebody else wrote."""


def printable(text: str, longest: int = 60) -> str:
    """Text without control characters, cut to ``longest`` characters."""
    cut = text if len(text) <= longest else text[: longest - 1] + "…"
    return cut if cut.isprintable() else "".join(c if c.isprintable() else ascii(c)[1:-1] for c in cut)


def split_tokens(line: str) -> list[str]:
    """The words of a rule as iptables-restore cuts them: blanks part, double quotes hold together, and a backslash in
    quotes takes the next character as it is. A quote that stays open ends with the line."""
    if '"' not in line:
        return line.split()
    head, _, rest = line.partition('"')
    quote, _, tail = rest.partition('"')
    # Nearly every rule has one comment, and no letter of it needs a look of its own.
    if rest.count('"') == 1 and "\\" not in line and head.endswith(" ") and quote and tail[:1] in ("", " "):
        return [*head.split(), quote, *tail.split()]
    found: list[str] = []
    word, begun, quoted, escaped = "", False, False, False
    for letter in line:
        if escaped:
            word, escaped = word + letter, False
        elif letter == "\\" and quoted:
            escaped = True
        elif letter == '"':
            quoted, begun = not quoted, True
        elif letter.isspace() and not quoted:
            found += [word] if begun else []
            word, begun = "", False
        else:
            word, begun = word + letter, True
    return [*found, word] if begun else found
