"""A cache of bounded size, whose hits cost one lookup in a dict."""

from __future__ import annotations

from itertools import islice
from typing import Generic, TypeVar

Key = TypeVar("Key")
Value = TypeVar("Value")

ENTRY_BYTES = 600
"""About what Python needs for an entry, beside the DNS messages in it."""


class Cache(Generic[Key, Value]):
    """A cache of bounded size, which drops its oldest entries when it is full.

    The caller checks whether a value is still valid.
    """

    def __init__(self, max_bytes: int) -> None:
        self._values: dict[Key, Value] = {}
        self._sizes: dict[Key, int] = {}
        self._free_bytes = max_bytes
        self.get = self._values.get

    def put(self, key: Key, value: Value, size: int = 0) -> None:
        self._free_bytes += self._sizes.pop(key, 0) - size - ENTRY_BYTES
        self._values[key] = value
        self._sizes[key] = size + ENTRY_BYTES
        while self._free_bytes < 0:
            for oldest in list(islice(self._sizes, len(self._sizes) // 8 + 1)):
                self._free_bytes += self._sizes.pop(oldest)
                del self._values[oldest]

    def clear(self) -> None:
        self._free_bytes += sum(self._sizes.values())
        self._values.clear()
        self._sizes.clear()
