"""Validate and normalise host names."""

from __future__ import annotations

# In characters, excluding the trailing dot (RFC 1035 section 2.3.4).
MAX_NAME_LENGTH = 253
MAX_LABEL_LENGTH = 63

LABEL_CHARS = frozenset("abcdefghijklmnopqrstuvwxyz0123456789-_")

AMBIGUOUS_CHARS = frozenset("ßς\u200c\u200d")
"""Python's IDNA 2003 codec replaces or drops these. Browsers and curl keep them, and so reach a different host."""


def normalise_host_name(text: str) -> str | None:
    """Return the name in lower-case ASCII without a trailing dot, or None if it is not a valid host name.

    A name whose last label is a number, such as ``127.1`` or ``0x7f000001``, is invalid because most resolvers treat it
    as an IP address.
    """
    if len(text) > MAX_NAME_LENGTH + 1:  # allow for a trailing dot
        return None
    if not text.isascii():
        if not AMBIGUOUS_CHARS.isdisjoint(text):
            return None
        try:
            text = text.encode("idna").decode()
        except UnicodeError:
            return None
    name = text.lower().removesuffix(".")
    labels = name.split(".")
    if len(name) > MAX_NAME_LENGTH or _is_number(labels[-1]):
        return None
    has_valid_labels = all(0 < len(label) <= MAX_LABEL_LENGTH and LABEL_CHARS.issuperset(label) for label in labels)
    return name if has_valid_labels else None


def join_host_port(host: str, port: int) -> str:
    """Return ``host:port``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _is_number(label: str) -> bool:
    return label.isdigit() or (label.startswith("0x") and not label[2:].strip("0123456789abcdef"))
