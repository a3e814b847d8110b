"""Encode and decode JSON without importing the ``json`` package.

The CNI plugin starts once for every pod, and importing ``json`` (with ``re`` and ``enum``) takes 12 ms, which
doubles the start-up time. The C module ``_json`` has the same scanner and encoder and loads much faster.
``json`` is only imported if ``_json`` is unavailable, or to describe a syntax error.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

WHITESPACE = " \t\r\n"
"""Whitespace as defined in RFC 8259, section 2."""


def decode(text: str) -> Any:
    """Parse JSON text. Raises ValueError if it is invalid.

    If a key is repeated, the last value wins. Unlike ``json.loads``, this rejects NaN and Infinity.
    """
    try:
        start = len(text) - len(text.lstrip(WHITESPACE))
        scan = _make_scanner()
        data, end = scan(text, start)
        if not text[end:].strip(WHITESPACE):
            return data
    except (StopIteration, SystemError):
        pass  # this is how the C scanner reports a syntax error
    except RecursionError:
        raise ValueError("nested too deeply") from None
    raise ValueError(_describe_syntax_error(text))


def encode(data: Any) -> str:
    """Return ``data`` as single-line, ASCII-only JSON."""
    encode_chunks = _make_encoder()
    indent_level = 0
    return "".join(encode_chunks(data, indent_level))


class _ScannerSettings:
    """The ``json.JSONDecoder`` attributes that ``_json.make_scanner`` requires."""

    strict = True
    object_hook = None
    object_pairs_hook = None
    parse_float = float
    parse_int = int
    memo: dict[str, str] = {}

    @staticmethod
    def parse_constant(name: str) -> None:
        """Reject NaN, Infinity and -Infinity."""
        raise ValueError(f"{name} is not valid JSON")


def _make_scanner() -> Callable[[str, int], tuple[Any, int]]:
    """Return a function that takes (text, start index) and returns (parsed value, end index)."""
    try:
        import _json
    except ImportError:
        decoder: Any = json.JSONDecoder(parse_constant=_ScannerSettings.parse_constant)
        return decoder.scan_once  # type: ignore[no-any-return]
    make_scanner: Any = _json.make_scanner
    return make_scanner(_ScannerSettings)  # type: ignore[no-any-return]


def _make_encoder() -> Callable[[Any, int], tuple[str, ...]]:
    """Return a function that takes (data, indent level) and returns chunks of JSON text."""
    try:
        import _json
    except ImportError:
        return lambda data, _: (json.dumps(data),)
    make_encoder: Any = _json.make_encoder
    return make_encoder(  # type: ignore[no-any-return]
        markers=None,
        default=None,
        encoder=_json.encode_basestring_ascii,
        indent=None,
        key_separator=": ",
        item_separator=", ",
        sort_keys=False,
        skipkeys=False,
        allow_nan=False,
    )


def _describe_syntax_error(text: str) -> str:
    """Parse invalid JSON again with the ``json`` package to get its error message."""
    try:
        json.loads(text)
    except RecursionError:
        return "nested too deeply"
    except ValueError as error:
        return str(error)
    return "invalid JSON"
