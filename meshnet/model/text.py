"""Text helpers: escape untrusted text, split rules into tokens, and format tables."""

from __future__ import annotations

UNRECOGNISED_MARKER = "(not written by meshnet:"
"""Prefix of the placeholder that replaces unrecognised parts of a managed rule."""

MAX_DISPLAY_LENGTH = 400
"""Maximum number of characters to display from a foreign rule or name."""


def printable(text: str, max_length: int = 60) -> str:
    """Truncate ``text`` to ``max_length`` characters and escape any that are unprintable."""
    truncated = text if len(text) <= max_length else text[: max_length - 1] + "…"
    return (
        truncated if truncated.isprintable() else "".join(c if c.isprintable() else ascii(c)[1:-1] for c in truncated)
    )


def split_tokens(line: str) -> list[str]:
    """Split a rule into tokens the way iptables-restore does.

    Whitespace separates tokens, except inside double quotes. Inside quotes, a backslash escapes the next character. An
    unterminated quote runs to the end of the line.
    """
    if '"' not in line:
        return line.split()
    head, _, rest = line.partition('"')
    quoted_text, _, tail = rest.partition('"')
    # Fast path for the common case: one quoted comment and no escapes.
    if rest.count('"') == 1 and "\\" not in line and head.endswith(" ") and quoted_text and tail[:1] in ("", " "):
        return [*head.split(), quoted_text, *tail.split()]
    tokens: list[str] = []
    token, in_token, in_quotes, escaped = "", False, False, False
    for char in line:
        if escaped:
            token, escaped = token + char, False
        elif char == "\\" and in_quotes:
            escaped = True
        elif char == '"':
            in_quotes, in_token = not in_quotes, True
        elif char.isspace() and not in_quotes:
            tokens += [token] if in_token else []
            token, in_token = "", False
        else:
            token, in_token = token + char, True
    return [*tokens, token] if in_token else tokens
